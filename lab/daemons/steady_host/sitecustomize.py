"""Gives agent and engine the committed calibration, and the sensors of an idle, cool machine.

Python runs this at its start, and it then runs the `sitecustomize` that it hides, if there is one.
Modules are patched when they are imported, so a process loads no more than it otherwise would.
"""

import importlib.util
import json
import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path

HERE = Path(__file__).parent
DISK_MB_PER_S, LINK_BYTES_PER_S = 500, 1e9


def patch(owner: object, **values: object) -> None:
    for name, value in values.items():
        getattr(owner, name)  # a renamed one must not go unnoticed
        setattr(owner, name, value)


def calibration(module) -> None:
    """Speeds that a test has put into the state directory take precedence, and stay."""

    def measure(conditions: dict):
        stored = json.loads((HERE / "calibration.json").read_text())
        return module.Kernels.from_json(stored | {"backend": conditions["backend"]}), 1.0

    patch(module, measure=measure, machine_is_quiet=lambda: False, allowed_mhz=lambda: 0)
    patch(module.KernelCalibration, remeasure_if_due=lambda *_: None)


def passes(module) -> None:
    """Real passes correct no speed."""
    patch(module, REPORT_NS=float("inf"))


def link_timer(module) -> None:
    """Nor do they correct a link."""
    patch(module.LinkTimer, add=lambda *_, **__: None)


def sensors(module) -> None:
    heat = module.HeatSensor(Path("/dev/null"))  # it finds no sensors there
    patch(module, HeatSensor=lambda _root: heat, read_battery=lambda _root: None)
    patch(module.psutil, cpu_percent=lambda: 0.0)
    patch(module.Sensors, _pace=lambda *_: module.Pace())


def memory(module) -> None:
    patch(module, _pressure_percent=lambda _root: 0)


def disk(module) -> None:
    """A speed that cannot be measured stays unknown."""
    measure = module.read_mb_per_s
    patch(module, read_mb_per_s=lambda store: measure(store) and DISK_MB_PER_S)


def links(module) -> None:
    measure = module.bandwidth
    patch(module, bandwidth=lambda *arguments: measure(*arguments) and LINK_BYTES_PER_S)


PATCHES = {"coeld.engine.serving.bench.calibrate": calibration, "coeld.host.memory": memory}
PATCHES["coeld.engine.model.work_speed"] = passes
PATCHES["coeld.engine.parallel.transport.link_timer"] = link_timer
if "LAB_REAL_SENSORS" not in os.environ:
    PATCHES["coeld.host.sensors"] = sensors
if "NETLAB_DEVICE" not in os.environ:  # a lab emulates these speeds
    PATCHES |= {"coeld.host.disk": disk, "coeld.agent.paths.probes": links}


class PatchingFinder:
    def find_spec(self, name: str, path, _target=None):
        spec = PathFinder.find_spec(name, path) if name in PATCHES else None
        if spec and Path(spec.origin).is_relative_to(HERE.parents[2] / "coeld"):  # no old release
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: (execute(module), PATCHES[name](module))
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, PatchingFinder())
    if hidden := PathFinder.find_spec(__name__, sys.path[sys.path.index(str(HERE)) + 1 :]):
        hidden.loader.exec_module(importlib.util.module_from_spec(hidden))
