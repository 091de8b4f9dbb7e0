"""Manages the GPU of one open model: whether it is used, its memory, and recovery from failures.

The CPU holds all weights anyway, so it takes over in the middle of a layer and nothing is lost. The
worker is started again later, with half of the weights that it kept: the GPU may have been full.
"""

import ctypes
import logging
import threading
import time
from collections.abc import Callable
from typing import Any, Final, Literal

from msgspec.structs import replace

from coeld.engine.model.limits import EngineLimits
from coeld.engine.model.native import structs
from coeld.engine.model.ort.calibration import GpuCalibration, workloads
from coeld.engine.model.ort.client import Client
from coeld.engine.model.ort.executor import Executor
from coeld.engine.model.ort.hooks import CALLBACK, GpuExperts, GpuLinear
from coeld.engine.model.ort.providers import WEBGPU, gpu_providers
from coeld.engine.model.ort.speeds import Curve, Kind
from coeld.errors import CoeldError, GpuError
from coeld.host.gpu import GpuSensor
from coeld.host.memory import read_memory
from coeld.sizing.context import CACHE_SHARE
from coeld.sizing.facts import BATCH_TOKENS_MAX, buffer_bytes
from coeld.store.manifest import Manifest
from coeld.wire.ipc.gpu import GpuStatus, GpuTraffic, State

log = logging.getLogger(__name__)

RETRY_S: Final = (30.0, 3600.0)
"""These are the first and the longest pause after a failure; it doubles each time."""
DEDICATED_RESERVE_BYTES: Final = 750_000_000
"""This much of a GPU's own memory is left for activations, uploads and the desktop."""


class Accelerator:
    """Starts, watches and restarts the GPU worker. Any thread may call it."""

    def __init__(self, manifest: Manifest, hooks: structs.GpuHooks, limits: EngineLimits) -> None:
        """Nothing happens until `start`. `hooks` is the struct that the model's passes point to."""
        self._manifest, self._hooks, self._limits = manifest, hooks, limits
        self.layers: int | None = None
        """A measurement may restrict the GPU to so many first layers, without the head."""
        self.providers = gpu_providers()
        """The first of these that computes right results is used."""
        self._provider = WEBGPU
        self.curves: dict[Kind, Curve] = {}
        self.traffic = GpuTraffic()
        self.executor: Executor | None = None
        self._status, self._forced = GpuStatus(), False
        self._sensor: GpuSensor | None = None
        self._cap_bytes, self._dedicated_bytes = float("inf"), 0
        self._short = False
        """Memory is so short that the resident weights must go."""
        self._starting: Client | None = None
        self._retry_s = 0.0
        self._pause_s = RETRY_S[0]
        self._idle_runs = -1
        self._lock = threading.Lock()
        self._callbacks = CALLBACK(self._linear), CALLBACK(self._experts)

    @property
    def status(self) -> GpuStatus:
        if self._status.state == "off":
            return self._status
        status, executor = replace(self._status, traffic=replace(self.traffic)), self.executor
        if executor is None:
            return status
        resident_bytes = executor.residency.bytes
        return replace(status, resident_bytes=resident_bytes, dedicated_bytes=self._dedicated_bytes)

    def start(self, mode: Literal["auto", "on"], memory_bytes: int = 0) -> None:
        """Calibrate the GPU, before the first pass. That takes seconds, and `status` shows the
        outcome. `memory_bytes` limits the resident weights, unless it is 0."""
        self._forced, self._cap_bytes = mode == "on", memory_bytes or float("inf")
        self._sensor = GpuSensor()
        self._hooks.linear, self._hooks.experts = (
            ctypes.cast(each, ctypes.c_void_p).value for each in self._callbacks
        )
        if not self._choose_provider():
            return
        if self._forced or any(self.tokens_min(kind, streamed=False) for kind in self.curves):
            self._activate()
        else:
            self._stop("declined", "the CPU is as fast or faster at every batch size")

    def tokens_min(self, kind: Kind, streamed: bool) -> int:
        """Return the smallest batch with which the GPU beats the CPU, or 0 for none."""
        workload = workloads(self._manifest)[kind]
        return workload.tokens_min(self.curves[kind], BATCH_TOKENS_MAX, streamed)

    def maintain(self) -> None:
        """Follow the free memory, and come back after a failure. Call it every few seconds. It
        does not wait for a pass."""
        if (executor := self.executor) is not None and self._status.state == "active":
            self._measure_memory(executor)
        if self._lock.acquire(blocking=False):
            try:
                self._maintain()
            except CoeldError as exc:
                self._fail(exc)
            finally:
                self._lock.release()

    def close(self) -> None:
        with self._lock:
            self._stop("off", "")

    def _choose_provider(self) -> bool:
        """Each gets a process of its own: one may open sessions, and crash in its first run."""
        reasons = []
        for provider in self.providers:
            self._provider = provider
            try:
                self._calibrate()
            except CoeldError as exc:
                reasons.append(f"{provider.name}: {exc}")
                self._stop("unavailable", "; ".join(reasons))
                self._status = replace(self._status, failures=0)
                self._pause_s = RETRY_S[0]
            else:
                if reasons:
                    log.warning("%s is used in place of %s", provider.name, "; ".join(reasons))
                return True
        return False

    def _calibrate(self) -> None:
        self._starting = Client(self._provider, self._limits.gpu_start_s)
        executor = self._connect(self._starting, GpuTraffic())
        hooks = structs.GpuHooks(self._hooks.linear, self._hooks.experts, 1, 1)
        self.curves = GpuCalibration(executor, hooks, self._check).measure(
            self._manifest, self._limits.gpu_calibration_s
        )
        executor.traffic, executor.client.deadline_s = self.traffic, self._limits.gpu_reply_s
        experts, least = workloads(self._manifest)["experts"], 0.0 if self._forced else 1.0
        decode, prefill, streamed = (
            round(max(least, experts.speedup(self.curves["experts"], *batch)), 4)
            for batch in ((1, False), (BATCH_TOKENS_MAX, False), (BATCH_TOKENS_MAX, True))
        )
        self._status = replace(
            self._status, decode_speedup=decode, prefill_speedup=prefill, streamed_speedup=streamed
        )

    def _connect(self, client: Client, traffic: GpuTraffic) -> Executor:
        client.receive()
        self._status = replace(self._status, provider=client.provider.name)
        self.executor = Executor(client, self._manifest.shape.activation, traffic)
        self._starting = None
        return self.executor

    def _check(self) -> None:
        if self.executor is None:
            raise GpuError(self._status.reason)

    def _activate(self) -> None:
        assert self.executor is not None
        self.executor.curves = {} if self._forced else self.curves
        self._measure_memory(self.executor)
        self._status = replace(self._status, state="active", reason="")
        self._offer(self.executor)

    def _offer(self, executor: Executor) -> None:
        """Spare the operators the callbacks for batches that would be declined."""
        streamed = executor.residency.limit_bytes <= 0
        self._hooks.linear_rows_min = self._forced or self.tokens_min("linear", streamed)
        self._hooks.experts_rows_min = self._forced or self.tokens_min("experts", streamed)

    def _measure_memory(self, executor: Executor) -> None:
        """Where memory is shared, resident weights get only what nothing else of coeld may need."""
        assert self._sensor is not None
        reported = [gpu.memory_free_bytes for gpu in self._sensor.read()]
        free = max((each for each in reported if each is not None), default=None)
        if free is None:
            memory = read_memory()
            reserve = memory.total_bytes * CACHE_SHARE + buffer_bytes(self._manifest.shape)
        else:
            reserve = DEDICATED_RESERVE_BYTES
        spare = (memory.available_bytes if free is None else free) - reserve
        limit = int(max(0, min(executor.residency.bytes + spare, self._cap_bytes)))
        executor.residency.limit_bytes = limit
        self._dedicated_bytes = 0 if free is None else max(1, limit)
        self._short = executor.residency.bytes > 0 and spare < -reserve / 2

    def _maintain(self) -> None:
        if self._status.state == "active" and (executor := self.executor):
            if executor.client.readable():
                executor.client.receive()  # nothing was asked: it has ended
            self._offer(executor)
            if self._idle_runs == self.traffic.runs:
                executor.client.release_buffers()
            self._idle_runs = self.traffic.runs
            self._free_if_short()
        elif self._status.state in ("failed", "restarting") and time.monotonic() >= self._retry_s:
            self._starting = self._starting or Client(self._provider, self._limits.gpu_reply_s)
            if self._starting.readable():
                self._connect(self._starting, self.traffic)
                self._activate()

    def _free_if_short(self) -> None:
        """Drivers keep the memory of dropped weights until their process ends."""
        if self._short and self.executor is not None:
            self._stop("restarting", "its memory was needed for something else")

    def _linear(self, address: int) -> None:
        job = GpuLinear.from_address(address)
        layer = job.table_row // self._manifest.shards
        if self.layers is None or (job.shard_mask and layer < self.layers):
            self._attempt(Executor.linear, job)

    def _experts(self, address: int) -> None:
        job = GpuExperts.from_address(address)
        layer = job.table_row // (job.count + self._manifest.shared_slices)
        if self.layers is None or layer < self.layers:
            self._attempt(Executor.experts, job)

    def _attempt(self, compute: Callable[[Executor, Any], None], job: Any) -> None:
        with self._lock:
            try:
                self._free_if_short()
                if self.executor is not None:
                    compute(self.executor, job)
            except CoeldError as exc:
                self._fail(exc)
            except BaseException as exc:  # the worker may be a reply ahead, or lack weights
                self._fail(GpuError(f"a run was interrupted by {exc!r}"))
                raise

    def _fail(self, error: CoeldError) -> None:
        if self.executor is not None and self._status.state == "active":
            self._cap_bytes = self.executor.residency.bytes // 2 or self._cap_bytes
        self._retry_s = time.monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, RETRY_S[1])
        self._status = replace(self._status, failures=self._status.failures + 1)
        self._stop("failed", str(error))

    def _stop(self, state: State, why: str) -> None:
        self._hooks.linear_rows_min = self._hooks.experts_rows_min = 0
        if client := self.executor.client if self.executor else self._starting:
            client.close()
        self.executor = self._starting = None
        self._status = replace(self._status, state=state, reason=why)
