"""Checks that this processor's kernels compute correctly, and measures how fast they are.

A stored expert is an ONNX model by itself, and so the contract: on its first use each weight layout
is run by ONNX Runtime's own operators and by our kernels, and if they do not agree, plain C
computes from then on. Bids are made of how fast the kernels run (coeld.engine.bench.timing). Both
are remembered on disk under everything they depend on, so only the first engine on a machine takes
that time; a machine that was busy measured too little and is not remembered.

Whatever is in the way makes kernels look slower than they are, never quicker. So they are measured
again while the device has nothing to do, ever more seldom, and under the same conditions the best
run counts. Where a quota has changed they are measured at once, and only that counts.
"""

import logging
import os
import time
from collections.abc import Callable
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import onnxruntime as ort
from msgspec.structs import replace
from onnxruntime.capi import onnxruntime_pybind11_state as state

from coeld.engine.bench.timing import measure
from coeld.engine.model.experts import ExpertSet
from coeld.engine.native import check_preference, library, use
from coeld.errors import FrameError
from coeld.host.cgroups import cpu_cores
from coeld.host.clock import allowed_mhz
from coeld.host.heap import give_memory_back
from coeld.host.memory import read_memory
from coeld.host.small_files import read_cached, write_cached
from coeld.wire.ipc.kernels import Kernels

log = logging.getLogger(__name__)

BUSY: Final = 0.5
"""From this 1-minute load per core on, measurements are not remembered."""
ROUNDING: Final = 0.03
"""Two results for an expert may differ by this fraction, where one rounds activations to int8 and
the other does not: each of two matrices adds about a hundredth."""
AGAIN_S: Final = (30.0, 3600.0)
"""These are the first and the longest pause between two measurements."""
IDLE_S: Final = 0.05
"""The process is idle if it has used less CPU time since the last check; any answer takes more."""
SPARE_BYTES: Final = 160 << 20
"""This much memory must be available, since a measurement needs some 80 MB for two seconds."""
MOVED: Final = 0.1
"""A speed that changes by this fraction is published."""
UNABLE: Final = state.Fail, state.InvalidGraph, state.NotImplemented, state.RuntimeException
"""ONNX Runtime raises these where its own operators cannot run an expert."""


class KernelCalibration:
    """Keeps the kernels' measured speeds up to date. `kernels` may be read by any thread."""

    def __init__(self, file: Path, threads: int, notify: Callable[[Kernels], None]) -> None:
        """This takes two seconds if nothing is remembered. `notify` gets later measurements."""
        self._file, self._threads, self._notify = file, threads, notify
        self._proof = file.with_stem(f"{file.stem}-kernels")
        """This file holds the warning about the kernels, or the layouts for which they are
        correct."""
        known = read_cached(self._proof, processor())
        self._checked = {*map(str, known)} if isinstance(known, list) else set()
        self._unable: set[str] = set()
        """ONNX Runtime could not run these layouts, so they are not tried again before the next
        start."""
        self._warning = known if isinstance(known, str) else ""
        if ignored := check_preference():
            log.warning(ignored)
        self._begin()

    def _begin(self) -> None:
        """Select the kernels, and recall or measure their speeds under the present conditions."""
        self._name = use("plain" if self._warning else None) or ""
        self._conditions = conditions(self._threads, self._name)
        self._pause_s = AGAIN_S[0]
        self._due_s = time.monotonic() + self._pause_s
        self._used_s = time.process_time()
        found = _known(self._file, self._conditions)
        self.kernels = replace(found, name=self._name, warning=self._warning)

    def verify(self, experts: ExpertSet) -> None:
        """Compare each layout with ONNX Runtime, once per processor. The loader's thread calls
        this."""
        for layout, probe in experts.probes().items():
            if not self._warning and layout not in self._checked | self._unable:
                try:
                    self._record_result(layout, probe())
                except UNABLE:
                    self._unable.add(layout)

    def _record_result(self, layout: str, error: float) -> None:
        self._checked.add(layout)
        if not error <= ROUNDING:  # nor if it is no number
            self._warning = (
                f"The kernels for this processor ({self._name}) differ from ONNX Runtime by "
                f"{100 * error:.0f} % ({layout}): plain ones compute instead, several times "
                f"slower. Please report it, with the processor's name: {processor()['cpu']}"
            )
        write_cached(self._proof, processor(), self._warning or sorted(self._checked))
        if self._warning:
            self._begin()
            self._publish()
        give_memory_back()

    def remeasure_if_due(self, busy: Callable[[], bool]) -> None:
        """Measure again if that is due and the device is idle. The watch's thread calls this every
        few seconds. `busy` is polled throughout, and ends the measurement."""
        used_s = self._used_s
        self._used_s = time.process_time()
        changed = any(self._conditions[name] != value for name, value in _limits().items())
        if not changed and time.monotonic() < self._due_s:
            return
        if self._used_s - used_s > IDLE_S or busy() or read_memory().available_bytes < SPARE_BYTES:
            return
        here = conditions(self._threads, self._name)
        found = measure(here["clock_mhz"], stop=busy)
        give_memory_back()
        self._used_s = time.process_time()
        if found is None:
            return
        self._pause_s = AGAIN_S[0] if changed else min(2 * self._pause_s, AGAIN_S[1])
        self._due_s = time.monotonic() + self._pause_s
        before = self.kernels
        self._conditions = here
        found = found if changed else found.or_better(before)
        self.kernels = replace(found, name=self._name, warning=self._warning)
        if self.kernels.moved(before, MOVED):
            _remember(self._file, here, self.kernels)
            self._publish()

    def _publish(self) -> None:
        self._notify(self.kernels)


def _known(file: Path, depends_on: dict[str, Any]) -> Kernels:
    """Return the remembered speeds, or measure them, which takes less than two seconds."""
    try:
        return replace(Kernels.from_json(read_cached(file, depends_on)), remembered=True)
    except FrameError:
        kernels = measure(depends_on["clock_mhz"])
    assert kernels is not None, "nothing stops it"
    _remember(file, depends_on, kernels)
    return kernels


def _remember(file: Path, depends_on: dict[str, Any], kernels: Kernels) -> None:
    if machine_is_quiet():
        write_cached(file, depends_on, kernels.to_json())


def machine_is_quiet() -> bool:
    return os.getloadavg()[0] < BUSY * len(os.sched_getaffinity(0))


def conditions(threads: int, kernels: str | None = None) -> dict[str, Any]:
    """Return everything that a measurement depends on. `kernels` defaults to the best ones."""
    return {
        **processor(),
        "kernels": kernels or use(None),
        **_limits(),
        "threads": threads,
        "clock_mhz": allowed_mhz(),
    }


def _limits() -> dict[str, float]:
    """Return the conditions whose change invalidates earlier speeds. The clock is not one, because
    readers scale the speeds by it."""
    return {"cores": len(os.sched_getaffinity(0)), "quota": cpu_cores()}


@cache
def processor() -> dict[str, Any]:
    """Return what the kernels' results depend on."""
    build = sha256(Path(library()).read_bytes()).hexdigest()[:16]
    return {"cpu": _cpu_name(), "build": build, "onnxruntime": ort.__version__}


def _cpu_name() -> str:
    """Return the processor's name in /proc/cpuinfo; on Arm, its part numbers."""
    names = ("model name", "Model", "Hardware", "CPU part", "CPU implementer")
    try:
        lines = Path("/proc/cpuinfo").read_text(errors="replace").splitlines()
    except OSError:
        return ""
    return "; ".join(sorted({line for line in lines if line.split("\t")[0].strip() in names}))
