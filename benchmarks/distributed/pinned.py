"""Runs a swarm in real time on loopback, with each daemon on CPUs of its own."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, reduce
from pathlib import Path

from coeld.engine.serving.bench import calibrate
from coeld.store.store import Store
from coeld.wire.ipc.kernels import Kernels
from lab.daemons import driver
from lab.daemons.group import Chat
from lab.daemons.lab_swarm import MEASUREMENTS


@cache
def calibration(cores: int) -> str:
    """Return the best of a few measurements, as an engine has them after a while. Devices that
    measured side by side would differ by the host's noise, and get unequal shares."""
    here = calibrate.conditions(cores) | {"cores": cores}
    best = reduce(Kernels.or_better, (calibrate.measure(here)[0] for _ in range(MEASUREMENTS)))
    return json.dumps({"depends_on": here, "value": best.to_json()})


@contextmanager
def pinned_swarm(store: Store, model: str, budget_mb: int, *cpus: str) -> Iterator[driver.Device]:
    """Yield the coordinator of an encrypted group without drafts, after its first answer. There is
    a device for each list of CPUs, such as "0,1". Raises driver.Failed."""
    budgets, fields = [budget_mb] * len(cpus), {"model": model, "key": driver.new_key()}
    with (
        tempfile.TemporaryDirectory(prefix="coeld-") as folder,
        driver.configured(Path(folder), budgets, store, **fields) as devices,
    ):
        for device, own in zip(devices, cpus, strict=True):
            device.prefix = "taskset", "-c", own
            cores = len(own.split(","))
            (device.state / "calibration.json").write_text(calibration(cores))
            device.set(engine={"threads": cores, "speculation": "off"}, swarm={"spans": False})
            device.start()
        driver.drain(devices)
        if devices[1:] and not devices[0].wait()["node"]["routes"]["group"]:
            raise driver.Failed("the devices have not formed a group")
        coordinator = Chat(devices[0], [*range(300, 308)], 32).finish().details["coordinator"]
        yield next(device for device in devices if device.name == coordinator)
