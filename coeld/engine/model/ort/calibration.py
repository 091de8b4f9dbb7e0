"""Checks the GPU's results against the CPU's, and times both by the number of rows.

The probes are random weights in the model's shapes and formats, and go through the same operators
and callbacks as a batch does.
"""

import ctypes
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from coeld.compression.rows import Rows
from coeld.engine.model.graphs import Graph, linear_graph, some_experts
from coeld.engine.model.native import structs
from coeld.engine.model.ort.executor import INT8_ROWS_MIN, Executor
from coeld.engine.model.ort.speeds import Curve, GpuTiming, GpuWorkload, Kind
from coeld.engine.model.ort.units import ROW_MAJOR_BITS
from coeld.engine.model.weights import Weights
from coeld.errors import GpuError
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef, MatrixFormat, expert_matrices, matrix_form, trunk_matrices
from coeld.store.tile_formats import SUPER_BLOCK, TILE_FORMATS, Scales
from coeld.store.tiles import Tiled, dequantize

ROWS: Final = (1, INT8_ROWS_MIN, 16, 64, 256)
ERROR_MAX: Final = 0.05
"""A row may have this relative error. Each rounding of activations to int8 adds about a
hundredth."""
HOPELESS: Final = 20
HOPELESS_US: Final = 10_000
"""No more rows are tried after a run that takes so many times the CPU's time, and this long."""
REPEATS: Final = 5
REPEAT_S: Final = 0.1
"""Nothing is repeated for longer."""
EXPERTS: Final = 8
EXPERT_WEIGHTS_MAX: Final = 4 << 20
ROOM_BYTES: Final = 256 << 20
"""This is more than the probes take."""

Compute = Callable[[Rows, bool], Rows]
"""Takes activations and whether to use the GPU, and returns the result."""


class Probe(NamedTuple):
    compute: Compute
    columns: int


def workloads(manifest: Manifest) -> dict[Kind, GpuWorkload]:
    """Return the model's workloads, counting each weight as a byte or half a byte."""
    shape, expert = manifest.shape.of_layer(manifest.shape.layers - 1), manifest.experts[-1][0]
    bits = matrix_form(expert, *expert_matrices(shape, expert.tiled)[0]).bits
    size = 3 * shape.expert_width * shape.hidden * (4 if bits == 4 else 8) // 8
    if shape.routing is None:
        experts = GpuWorkload(size * shape.experts)
    else:
        experts = GpuWorkload(size * shape.slices, shape.routed, shape.top_k // shape.slices)
    return {"experts": experts, "linear": GpuWorkload(shape.vocab * shape.hidden)}


class GpuCalibration:
    """`gpu` must call back into `executor` for any number of rows, and `check` raise the GpuError
    that a callback has met."""

    def __init__(
        self, executor: Executor, gpu: structs.GpuHooks, check: Callable[[], None]
    ) -> None:
        self._executor, self._check = executor, check
        self._gpu, self._rng = ctypes.addressof(gpu), np.random.default_rng(0)
        self._hooks = gpu
        self._until_s = self._late_s = 0.0

    def measure(self, manifest: Manifest, limit_s: float) -> dict[Kind, Curve]:
        """No further sizes are begun after a third of `limit_s`. Raises GpuError."""
        self._until_s, self._late_s = time.monotonic() + limit_s, time.monotonic() + limit_s / 3
        smallest = self._linear(self._matrix("m", 32, 32, MatrixFormat(8, 32)), 32, 32)
        self._keep(ROOM_BYTES)
        call_us = self._timing(smallest, 1).gpu_us
        trunk = manifest.trunk[0]
        name, n, k = trunk_matrices(manifest.shape, trunk.tiled)[0]
        matrix = self._matrix("m", n, k, _like(trunk, name, n, k))
        linear = self._curve(self._linear(matrix, n, k), call_us)
        experts = self._experts(manifest, small=_hopeless(linear.timings[-1]))
        return {"experts": self._curve(experts, call_us), "linear": linear}

    def _curve(self, probe: Probe, call_us: int) -> Curve:
        self._keep(ROOM_BYTES)
        timings: list[GpuTiming] = []
        uploaded_bytes = self._executor.traffic.weight_bytes
        for rows in ROWS:
            timings.append(self._timing(probe, rows))
            if len(timings) > 1 and (_hopeless(timings[-1]) or time.monotonic() > self._late_s):
                break
        weight_bytes = self._executor.traffic.weight_bytes - uploaded_bytes
        self._keep(0)
        streamed_us = self._best_us(probe, self._activations(probe, 1), True)
        # A GPU whose clock rises meanwhile makes the difference too small, or even negative.
        upload_us = max(streamed_us - timings[0].gpu_us, self._conversion_us(probe))
        return Curve(weight_bytes, tuple(timings), call_us, upload_us)

    def _conversion_us(self, probe: Probe) -> int:
        """Time the CPU's part of an upload, which no GPU makes shorter."""
        before_s = self._executor.conversion_s
        self._compute(probe, self._activations(probe, 1), True)
        return max(1, round((self._executor.conversion_s - before_s) * 1e6))

    def _keep(self, limit_bytes: int) -> None:
        """Begin with no resident weights."""
        self._executor.residency.clear()
        self._executor.drop_evicted()
        self._executor.residency.limit_bytes = limit_bytes

    def _timing(self, probe: Probe, rows: int) -> GpuTiming:
        x = self._activations(probe, rows)
        expected, found = (self._compute(probe, x, on_gpu) for on_gpu in (False, True))
        errors = np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1)
        if not errors.max() <= ERROR_MAX:
            raise GpuError(
                f"its results differ from the CPU's by {errors.max():.0%}: update its driver"
            )
        return GpuTiming(rows, self._best_us(probe, x, False), self._best_us(probe, x, True))

    def _best_us(self, probe: Probe, x: Rows, on_gpu: bool) -> int:
        times_s: list[float] = []
        while len(times_s) < REPEATS and sum(times_s) < REPEAT_S:
            started_s = time.perf_counter()
            self._compute(probe, x, on_gpu)
            times_s.append(time.perf_counter() - started_s)
        return max(1, round(min(times_s) * 1e6))

    def _compute(self, probe: Probe, x: Rows, on_gpu: bool) -> Rows:
        self._executor.client.deadline_s = max(0.1, self._until_s - time.monotonic())
        calls = self._hooks.calls
        y = probe.compute(x, on_gpu)
        if time.monotonic() > self._until_s:
            raise GpuError("it is too slow to be checked against the CPU, or does not answer")
        self._check()
        if on_gpu and self._hooks.calls == calls:  # the CPU has computed it instead
            raise GpuError("it has returned values that are not finite")
        return y

    def _activations(self, probe: Probe, rows: int) -> Rows:
        return self._rng.standard_normal((rows, probe.columns), np.float32)

    def _linear(self, tensors: dict[str, Any], n: int, k: int) -> Probe:
        """Probe a matrix as a head, which its operator offers to the GPU."""
        weights, arguments = Weights.made(tensors), structs.Pass(gpu=self._gpu, logits=n)
        linear, head = linear_graph(weights, "m", n, k), Graph(k)
        head.add("Head", matrix=head.matrix(weights, "m", n, k))

        def compute(x: Rows, on_gpu: bool) -> Rows:
            return head.run(x, arguments) if on_gpu else linear.run(x)

        return Probe(compute, k)

    def _experts(self, manifest: Manifest, small: bool) -> Probe:
        """Probe whole experts, all chosen by every row. `small` is for a GPU that would take too
        long."""
        stored, ref = manifest.shape.of_layer(manifest.shape.layers - 1), manifest.experts[-1][0]
        count, weights = (2, 0) if small else (EXPERTS, EXPERT_WEIGHTS_MAX)
        widest = max(1, weights // (3 * stored.hidden * SUPER_BLOCK)) * SUPER_BLOCK
        width = min(stored.expert_width * stored.slices, widest)
        shape = replace(stored, expert_width=width, slices=1, stripes=1)
        tensors: dict[str, Any] = {}
        for matrix, (name, n, k) in zip(
            expert_matrices(stored, ref.tiled), expert_matrices(shape, ref.tiled), strict=True
        ):
            tensors |= self._matrix(name, n, k, _like(ref, *matrix))
        copies = ({name: _copied(value) for name, value in tensors.items()} for _ in range(count))
        experts = [Weights.made(each) for each in copies]
        run = [some_experts(shape, experts, gpu) for gpu in (0, self._gpu)]
        gates = self._rng.uniform(0.5, 1, (ROWS[-1], count)).astype(np.float32)
        return Probe(lambda x, on_gpu: run[on_gpu](x, gates[: len(x)]), shape.hidden)

    def _matrix(self, name: str, n: int, k: int, form: MatrixFormat | str) -> dict[str, Any]:
        """Make the tensors of a matrix that keeps the magnitude of its input. `form` may be a
        format."""
        if isinstance(form, str):
            return {f"{name}.w": random_tiled(self._rng, n, k, form)}
        lowest = 1 if form.bits == 8 else 0  # the kernels do not take the weight -128: see rows.h
        levels = self._rng.integers(lowest, 256, (n, k * form.bits // 8), np.uint8)
        scale = (12 / k) ** 0.5 / (1 << form.bits)
        scales = scale * self._rng.uniform(0.5, 1.5, (n, k // form.block)).astype(np.float32)
        if name in ("fc1", "fc2"):
            return {f"{name}.w": levels[None], f"{name}.s": scales[None]}
        return {f"{name}.w": levels.reshape(n, k // form.block, -1), f"{name}.s": scales}


def random_tiled(rng: "np.random.Generator", n: int, k: int, name: str) -> Tiled:
    fmt = TILE_FORMATS[name]
    data = rng.integers(0, 256, fmt.shape(n, k), np.uint8)
    for field in fmt.fields.keys() & {"d", "m"}:
        data[..., fmt.fields[field]].view(np.float16)[...] = 1 if field == "d" else -1
    if fmt.scales >= Scales.E8M0:
        data[..., fmt.fields["scales"]] = 120
    deviation = np.sqrt(np.square(dequantize(Tiled(data, name), np.arange(8))).mean())
    return Tiled(data, name, 2.0 ** -round(np.log2(deviation * k**0.5)))


def _hopeless(timing: GpuTiming) -> bool:
    return timing.gpu_us > max(HOPELESS * timing.cpu_us, HOPELESS_US)


def _like(ref: BlobRef, name: str, n: int, k: int) -> MatrixFormat | str:
    """Return the format of a stored matrix, or the nearest that the GPU reads."""
    bits, block = matrix_form(ref, name, n, k)
    return ref.tensors[f"{name}.w"].format or MatrixFormat(
        bits if bits in ROW_MAJOR_BITS else 8, block or 16
    )


def _copied(weight: Any) -> Any:
    """Copy a weight, so that reading one expert does not put another into the CPU's cache."""
    return weight._replace(data=weight.data.copy()) if isinstance(weight, Tiled) else weight.copy()
