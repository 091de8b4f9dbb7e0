"""Checks that this processor's kernels compute correctly, and measures how fast they are.

A stored expert is an ONNX model by itself, and so the contract: on its first use each weight format
is run by ONNX Runtime's own operators and by our kernels. Where ONNX Runtime fails or differs,
numpy decides. Wrong kernels are replaced by plain C, which is checked in the same way, and the
experts then go to ONNX Runtime. The kernels are checked here, where they serve; ONNX Runtime and
all measurements run in a worker process, so that they leave nothing behind.

A device's first offer is its kernels' speed (coeld.engine.worker.timing). Checks and speeds are
remembered on disk under everything they depend on, so only the first engine on a machine takes that
time; a machine that was busy measured too little and is not remembered.

Whatever is in the way makes kernels look slower than they are, never quicker. So they are measured
again while the device has nothing to do, ever more seldom, and under the same conditions the best
measurement counts. Where a quota has changed they are measured at once, and only that counts.
"""

import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from coeld.compression.rows import Rows
from coeld.engine.model.experts import ExpertSet
from coeld.engine.model.native import check_preference, library, use
from coeld.engine.model.native.sessions import library_path
from coeld.engine.model.verification import ROUNDING, KernelCheck, Reference
from coeld.engine.model.work_speed import Calibrated, WorkSpeed
from coeld.engine.model.worker_client import CallStopped, OnDemandWorker, WorkerProcess
from coeld.engine.model.worker_messages import KernelSetup, PackedArray, RunReference, TimeKernels
from coeld.errors import CoeldError, FrameError, ModelError
from coeld.host.cgroups import cpu_cores
from coeld.host.cpu.clock import allowed_mhz
from coeld.host.heap import give_memory_back
from coeld.host.memory import read_memory
from coeld.host.small_files import read_cached, write_cached
from coeld.settings.engine import Backend
from coeld.wire.ipc.kernels import Kernels

log = logging.getLogger(__name__)

BUSY: Final = 0.5
"""From this 1-minute load per core on, measurements are not remembered."""
AGAIN_S: Final = (30.0, 3600.0)
"""These are the first and the longest pause between two measurements."""
IDLE_S: Final = 0.05
"""The process is idle if it has used less CPU time since the last check; any answer takes more."""
SPARE_BYTES: Final = 160 << 20
"""This much memory must be available, since a measurement needs some 120 MB for two seconds."""
MOVED: Final = 0.1
"""A speed that changes by this fraction is published."""
HARDWARE: Final = "cpu", "kernels", "backend", "threads", "cores", "quota"
"""What real passes have shown holds as long as these `conditions` do."""


class KernelCalibration:
    """Keeps the kernels' measured speeds up to date. `kernels` may be read by any thread."""

    def __init__(
        self,
        file: Path,
        threads: int,
        notify: Callable[[Kernels], None],
        backend: Backend = "native",
    ) -> None:
        """This takes two seconds if nothing is remembered. `notify` gets later measurements. Raises
        CoeldError if the worker fails."""
        self._file, self._threads, self._notify = file, threads, notify
        self._backend, self.work_speed = backend, WorkSpeed()
        self._proof = file.with_stem(f"{file.stem}-kernels")
        """This file holds the warning, if any, and then the formats that were computed right."""
        known = read_cached(self._proof, _checked_under())
        self._warning, *checked = map(str, known if known and isinstance(known, list) else [""])
        self._checked, self._checking = {*checked}, threading.Lock()
        self._worker = OnDemandWorker("worker for the kernels' check", KernelSetup)
        if ignored := check_preference():
            log.warning(ignored)
        self._begin()

    def _begin(self) -> None:
        """Select the kernels, and recall or measure their speeds under the present conditions."""
        self._name = use("plain" if self._warning else None) or ""
        if self._warning:
            self._backend = "onnxruntime"
        self._conditions = conditions(self._threads, self._name, self._backend)
        self._pause_s = AGAIN_S[0]
        self._due_s = time.monotonic() + self._pause_s
        self._used_s = time.process_time()
        found = _known(self._file, self._conditions)
        self._adopt(found)

    def _adopt(self, found: Kernels) -> None:
        lasting = {name: self._conditions[name] for name in HARDWARE}
        hardware = sha256(repr(lasting).encode()).hexdigest()[:16]
        self.kernels = replace(found, name=self._name, warning=self._warning, hardware=hardware)
        decode, prefill = found.speeds(routed=True)
        self.work_speed.calibrated = Calibrated(found.cut_us, prefill / decode)

    def verify(self, experts: ExpertSet) -> None:
        """Check each format, once per processor. The loaders' threads call this. Raises ModelError
        if no kernels are right, and what a probe raises."""
        probes = experts.probes()
        with self._checking:
            try:
                while fmt := min(probes.keys() - self._checked, default=""):
                    check = probes[fmt]()
                    if not (error := _error(fmt, check, self._reference)) <= ROUNDING:  # or is NaN
                        self._fall_back(fmt, check, error)
                    self._checked.add(fmt)
                    proof = [self._warning, *sorted(self._checked)]
                    write_cached(self._proof, _checked_under(), proof)
                    give_memory_back()
            finally:
                self._worker.end()

    def _reference(self, request: RunReference) -> Rows:
        return self._worker.call(request, PackedArray).values

    def _fall_back(self, fmt: str, check: KernelCheck, error: float) -> None:
        """Change to the plain kernels, if they pass this check. All others are then due again."""
        wrong = f"wrong by {100 * error:.0f} % ({fmt})"
        use("plain")
        if not _error(fmt, check, self._reference) <= ROUNDING:
            use(self._name)
            raise ModelError(
                f"This device's results are {wrong}, even with the plain kernels, so it does not "
                "serve this model. Test its memory, undo any overclocking, and reinstall coeld."
            )
        self._warning = (
            f"The kernels for this processor ({self._name}) are {wrong}: ONNX Runtime computes the "
            "experts instead, and plain kernels the rest, several times slower. Please report it, "
            f"with the processor's name: {processor()['cpu']}"
        )
        self._checked.clear()
        self._begin()
        self._publish()

    def remeasure_if_due(self, busy: Callable[[], bool]) -> None:
        """Measure again if that is due and the device is idle. The watch's thread calls this every
        few seconds. `busy` is polled throughout, and ends the measurement."""
        used_s = self._used_s
        self._used_s = time.process_time()
        changed = any(self._conditions[name] != value for name, value in _limits().items())
        if not (changed or self.work_speed.is_stale) and time.monotonic() < self._due_s:
            return
        if self._used_s - used_s > IDLE_S or busy() or read_memory().available_bytes < SPARE_BYTES:
            return
        self._remeasure(busy, changed)

    def _remeasure(self, busy: Callable[[], bool], changed: bool) -> None:
        here = conditions(self._threads, self._name, self._backend)
        try:
            found, cpu_share = measure(here, busy)
        except CoeldError as exc:
            self.work_speed.correct(None)
            if not isinstance(exc, CallStopped):
                log.info("the kernels' speed cannot be measured again: %s", exc)
                self._due_s = time.monotonic() + self._pause_s
            return
        finally:
            self._used_s = time.process_time()
        self._pause_s = AGAIN_S[0] if changed else min(2 * self._pause_s, AGAIN_S[1])
        self._due_s = time.monotonic() + self._pause_s
        before = self.kernels
        self._conditions = here
        best = found if changed else found.or_better(before)
        self._adopt(best)
        if changed or self.kernels.moved(before, MOVED):
            _remember(self._file, here, self.kernels)
            self._publish()
        factor = found.speeds(routed=False)[0] / max(1, best.speeds(routed=False)[0])
        self.work_speed.correct(factor, cpu_share)

    def _publish(self) -> None:
        self._notify(self.kernels)


def _error(fmt: str, check: KernelCheck, reference: Reference) -> float:
    """Return the error of the kernels that are in use."""
    try:
        if (error := check.error(reference)) <= ROUNDING:
            return error
        why = f"differs from them by {100 * error:.0f} %"
    except CoeldError as exc:
        why = f"has failed: {exc}"
    log.warning("the kernels are checked against numpy (%s), since ONNX Runtime %s", fmt, why)
    return check.error(None)


def _checked_under() -> dict[str, Any]:
    return processor() | {"preferred": os.environ.get("COELD_KERNELS", "")}


def _known(file: Path, depends_on: dict[str, Any]) -> Kernels:
    """Return the remembered speeds, or measure them, which takes less than two seconds."""
    try:
        return replace(Kernels.from_json(read_cached(file, depends_on)), remembered=True)
    except FrameError:
        kernels, _cpu_share = measure(depends_on)
    _remember(file, depends_on, kernels)
    return kernels


def measure(
    here: dict[str, Any], stop: Callable[[], bool] = lambda: False
) -> tuple[Kernels, float]:
    """Time the kernels under these `conditions`; see TimeKernels. Raises CoeldError if the worker
    fails, and CallStopped as soon as `stop` returns true."""
    with closing(WorkerProcess(KernelSetup(here["threads"], here["kernels"]))) as worker:
        worker.should_stop = stop
        return worker.call(TimeKernels(here["clock_mhz"], here["backend"]), tuple[Kernels, float])


def _remember(file: Path, depends_on: dict[str, Any], kernels: Kernels) -> None:
    if machine_is_quiet():
        write_cached(file, depends_on, kernels.to_json())


def machine_is_quiet() -> bool:
    return os.getloadavg()[0] < BUSY * len(os.sched_getaffinity(0))


def conditions(
    threads: int, kernels: str | None = None, backend: Backend = "native"
) -> dict[str, Any]:
    """Return everything that a measurement depends on. `kernels` defaults to the best ones."""
    return {
        **processor(),
        "kernels": kernels or use(None),
        "backend": backend,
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
    version = library_path().name.removeprefix("libonnxruntime.so.")
    return {"cpu": _cpu_name(), "build": build, "onnxruntime": version}


def _cpu_name() -> str:
    """Return the processor's name in /proc/cpuinfo; on Arm, its part numbers."""
    names = ("model name", "Model", "Hardware", "CPU part", "CPU implementer")
    try:
        lines = Path("/proc/cpuinfo").read_text(errors="replace").splitlines()
    except OSError:
        return ""
    return "; ".join(sorted({line for line in lines if line.split("\t")[0].strip() in names}))
