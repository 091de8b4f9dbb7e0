"""What is sent to a GPU, and in which form; none of this needs one."""

import ctypes
import mmap
from types import SimpleNamespace

import numpy as np
import pytest

from coeld.engine.model.ggml_rows import SMALL_TYPES
from coeld.engine.model.ort import residency
from coeld.engine.model.ort.calibration import random_tiled
from coeld.engine.model.ort.client import Client
from coeld.engine.model.ort.executor import Executor, routing
from coeld.engine.model.ort.hooks import GpuLinear
from coeld.engine.model.ort.messages import MatMul
from coeld.engine.model.ort.providers import WEBGPU
from coeld.engine.model.ort.residency import GpuResidency
from coeld.engine.model.ort.speeds import Curve, GpuTiming, GpuWorkload
from coeld.engine.model.ort.units import Unit, linear_units, stage
from coeld.engine.model.weights import Weights
from coeld.store.shape import Activation
from coeld.store.tile_formats import TILE_FORMATS
from coeld.store.tiles import dequantize
from coeld.wire.ipc.gpu import GpuTraffic

MB = 1 << 20
# Half as fast as the CPU for one row, ten times as fast for 64; an upload takes 8 ms.
CURVE = Curve(8 * MB, (GpuTiming(1, 400, 800), GpuTiming(64, 12_000, 1200),
                       GpuTiming(256, 48_000, 4000)),
              call_us=500, upload_us=8000)  # fmt: skip
EXPERTS = [Unit(at, (MatMul(1024, 1024, 8, 128, False),), ()) for at in range(8)]
WORK = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_size_t)


@ctypes.CFUNCTYPE(None, ctypes.c_void_p, WORK, ctypes.c_size_t, ctypes.c_void_p)
def one_thread(_team, work, count, data) -> None:
    for task in range(count):
        work(data, task)


class Buffers(Client):
    """The shared memory without a worker."""

    def _start(self) -> None:
        self.memory = mmap.mmap(-1, MB)


@pytest.mark.parametrize("name", sorted(TILE_FORMATS))
def test_every_tiled_format_keeps_its_values_on_the_way_to_the_gpu(name: str) -> None:
    fmt, tiled = TILE_FORMATS[name], random_tiled(np.random.default_rng(1), 48, 512, name)
    weights, client = Weights.made({"m.w": tiled}), Buffers(WEBGPU, deadline_s=0)
    rows = np.array([*weights.matrix("m", 48, 512), 5, 40, 512])
    (unit,) = linear_units(GpuLinear(matrices=rows.ctypes.data, count=1))
    team = np.array([0, ctypes.cast(one_thread, ctypes.c_void_p).value, 0, 0])
    levels, scales = (a.view(client.memory) for a in stage(client, team.ctypes.data, [unit])[0])
    bits = unit.matrices[0].bits
    assert bits == (4 if name in ("Q4_0", "TQ1_0", "TQ2_0", *SMALL_TYPES) else 8)
    if bits == 4:
        levels = np.stack([levels & 15, levels >> 4], axis=-1).reshape(40, -1, 32)
    found = (levels - np.float32(1 << bits - 1)) * scales[..., None]
    expected = dequantize(tiled, np.arange(5, 45)).reshape(found.shape)
    exact = fmt.group == 32 and not fmt.minimums
    allowed = 0 if exact else np.abs(expected).max(axis=2, keepdims=True) / 127 * 0.501
    assert (np.abs(found - expected) <= allowed).all()


@pytest.mark.parametrize("seed", range(20))
def test_routing_gives_each_row_the_gated_outputs_of_its_experts(seed: int) -> None:
    rng = np.random.default_rng(seed)
    gates = rng.random((rng.integers(1, 9), 5), np.float32)
    gates[1:][rng.random(gates[1:].shape) < 0.7] = 0
    outputs = rng.random(gates.shape)
    inputs, rows = routing(gates)
    listed = outputs[inputs["which"], np.repeat(range(5), rows)]
    found = (inputs["gates"][:, 0] * listed[inputs["back"]]).sum(axis=1)
    assert np.allclose(found, (gates * outputs).sum(axis=1)), seed


def test_the_smallest_batch_that_wins_depends_on_uploads_and_sparsity() -> None:
    dense, routed = GpuWorkload(8 * MB), GpuWorkload(MB, 32, 8)
    assert [dense.tokens_min(CURVE, 512, streamed) for streamed in (False, True)] == [8, 64]
    assert [routed.tokens_min(CURVE, 512, streamed) for streamed in (False, True)] == [8, 256]
    assert GpuWorkload(MB, 128, 8).tokens_min(CURVE, 512, streamed=True) == 0
    assert GpuWorkload(MB // 32).tokens_min(CURVE, 512, streamed=False) == 0  # the call costs more


def chosen(executor: Executor, rows: int, kind: str = "experts") -> tuple[int, int]:
    """How many operands are taken, and uploaded."""
    taken = executor._choose(kind, EXPERTS, rows)
    return len(taken), sum(each.upload for each in taken)


def executor_with(room: float) -> Executor:
    executor = Executor(SimpleNamespace(), Activation(), GpuTraffic())
    executor.curves = {"experts": CURVE, "linear": CURVE}
    executor.residency.limit_bytes = int(room * EXPERTS[0].bytes)
    return executor


def test_weights_are_uploaded_once_if_they_fit_and_else_only_for_large_batches() -> None:
    roomy, half, full = (executor_with(room) for room in (8, 4, 0))
    assert [chosen(roomy, rows) for rows in (1, 16, 16)] == [(0, 0), (8, 8), (8, 0)]
    assert [chosen(half, rows) for rows in (16, 16, 256)] == [(4, 4), (4, 0), (8, 4)]
    assert [chosen(full, rows) for rows in (16, 256, 256)] == [(0, 0), (8, 8), (8, 8)]
    full.curves = {}
    assert chosen(full, 1) == (8, 8)


def test_a_matrix_is_not_split_between_cpu_and_gpu() -> None:
    half = executor_with(4)
    assert [chosen(half, rows, "linear") for rows in (16, 16, 256)] == [(4, 4), (0, 0), (8, 4)]


def test_a_cycle_through_too_many_weights_keeps_hitting_and_stale_ones_go(monkeypatch) -> None:
    monkeypatch.setattr(residency, "STALE_LOOKUPS", 25)
    kept = GpuResidency()
    kept.limit_bytes = 4

    def hits(keys) -> int:
        return sum(bool(kept.find(key) or kept.admit(key, 1) * 0) for key in keys)

    assert [hits(range(10)) for _ in range(5)] == [0, 4, 4, 4, 4]
    assert kept.take_dropped() == ()
    assert [hits(range(10, 20)) for _ in range(5)][-1] == 4
    assert (kept.take_dropped(), kept.bytes) == ((1, 2, 3, 4), 4)
