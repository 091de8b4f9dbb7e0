"""Measures how fast the kernels of this device run, on synthetic weights.

A decoded token reads weights that no cache holds, so the runs take turns on copies of the weights
that exceed the largest cache. The median run counts, because a device cannot sustain its best one.
What matters most is measured first, because nothing long begins after `LIMIT_S`.

A *cut* is an exchange of activations with another device. It costs more than the network takes,
because the processor's caches are full of weights. So a row is sent over loopback after weights
were read.
"""

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import product
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.graphs import STEP, Graph, attention, linear_graph, part_row, some_experts
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.native import read_memory, structs
from coeld.engine.model.native.sessions import CpuSession
from coeld.engine.model.ort.integer_experts import integer_expert
from coeld.engine.model.weights import Weights
from coeld.errors import OnnxRuntimeError
from coeld.host import memory
from coeld.host.cgroups import cpu_cores
from coeld.host.cpu.topology import largest_cache_bytes
from coeld.settings.engine import Backend
from coeld.store.onnx_blobs import expert_blob
from coeld.store.shape import (
    MatrixFormat,
    Rope,
    Shape,
    expert_matrices,
    tensor_bytes,
    trunk_matrices,
)
from coeld.store.tile_formats import TILE_FORMATS
from coeld.store.tiles import Tiled
from coeld.wire.ipc.kernels import KINDS, ROWS, Kernels, Kind, Timing

LIMIT_S: Final = 1.2
"""Only FORMATS are begun this long after the weights were made."""
REPEATS: Final = 5
RUN_S: Final = 0.08
"""One kernel with one number of rows runs REPEATS times, unless that takes longer than this. With
one row it always runs for this long."""
CACHE_FACTOR: Final = 3
"""The copies of the weights take this multiple of the largest cache."""
COPIES_BYTES_MAX: Final = 400_000_000
"""They take at most this much, and at most a quarter of the available memory."""

FORM: Final = MatrixFormat(8, 64)
FORMATS: Final = ("Q4_0", "Q4_K")
FORMAT_ROWS: Final = 4096
"""A small matrix is enough for FORMATS, because many rows do not wait for memory."""
WIDTH: Final = 1024
SHAPE: Final = Shape(
    family="none",
    layers=4,
    hidden=WIDTH,
    heads=16,
    kv_heads=8,
    head_dim=64,
    experts=16,
    top_k=8,
    expert_width=512,
    vocab=32768,
    context_max=512,
    norm_epsilon=1e-6,
    rope=Rope(()),
    attention_scale=1 / 8,
)
DENSE_WEIGHTS: Final = SHAPE.vocab * WIDTH
LAYER_WEIGHTS: Final = SHAPE.experts * 3 * SHAPE.expert_width * WIDTH

Levels = NDArray[np.uint8]

CUTS: Final = 24
COLD_BYTES: Final = 32 << 20
"""This much, more than most caches hold, is read before each cut."""
OVERHEAD: Final = 7
"""An engine's encrypted call takes this many times the best time of plain sockets (fitted)."""
WITHIN_S: Final = 5.0
REST_S: Final = 0.01
"""Under a quota of less than a core, each cut first rests this long, so that the quota refills."""


def measure(clock_mhz: int = 0, limit_s: float = LIMIT_S, backend: Backend = "native") -> Kernels:
    """Time experts and dense matrices with one row, then with many, and the rest while there is
    time."""
    timings = _timings(limit_s, backend)  # their weights are freed before the rest is measured
    formats = {fmt: _tiled_speed(fmt) for fmt in FORMATS if len(timings["dense"]) > 1}
    return Kernels(timings, clock_mhz, cut_us(), backend=backend, formats=formats)


def _timings(limit_s: float, backend: Backend) -> dict[Kind, tuple[Timing, ...]]:
    levels = _levels()  # experts and dense matrices read the same memory
    made: dict[Kind, Callable[[int], Timing]] = {"dense": _dense(levels)}
    if backend == "onnxruntime":
        with suppress(OnnxRuntimeError):  # then a model's experts stay native, too
            made["experts"] = _experts(levels, _as_session)
    if "experts" not in made:
        made["experts"] = _experts(levels)
    found: dict[Kind, list[Timing]] = {kind: [] for kind in KINDS}
    until = time.monotonic() + limit_s
    one, *_, many = ROWS
    basic: tuple[Kind, ...] = ("experts", "dense")
    order: list[tuple[Kind, int]] = [(kind, rows) for rows in (one, many) for kind in basic]
    order += [("attention", rows) for rows in (one, many)]
    order += [(kind, rows) for rows in ROWS[1:-1] for kind in KINDS]
    for kind, rows in order:
        if found["experts"] and found["dense"] and time.monotonic() >= until:
            break
        if kind not in made:
            made[kind] = MAKERS[kind]()
        found[kind].append(made[kind](rows))
    return {kind: tuple(sorted(ran, key=lambda t: t.rows)) for kind, ran in found.items()}


# ---- the kernels ----------------------------------------------------------------------------


def _levels() -> Levels:
    """Make the levels of all copies of the dense matrix. One suffices for a layer of experts."""
    return np.full(copies_of(DENSE_WEIGHTS) * DENSE_WEIGHTS, 129, np.uint8)


def _copies(levels: Levels, weights: int) -> Levels:
    """Return as many rows of `weights` levels as there are."""
    return levels[: len(levels) // weights * weights].reshape(-1, weights)


def _scales(n: int, k: int) -> NDArray[np.float32]:
    return np.full((n, k // FORM.block), 1e-3, np.float32)


def _matrix(name: str, n: int, k: int) -> dict[str, NDArray[Any]]:
    """Make the tensors of a matrix (n, k)."""
    return {f"{name}.w": np.full((n, k), 129, np.uint8), f"{name}.s": _scales(n, k)}


def _layer(levels: Levels) -> list[Weights]:
    """Make the experts of one layer of SHAPE, from consecutive parts of `levels`."""
    unused, experts = levels, []
    for _ in range(SHAPE.experts):
        tensors: dict[str, NDArray[Any]] = {}
        for name, n, k in expert_matrices(SHAPE):
            w, unused = unused[: n * k], unused[n * k :]
            tensors |= {f"{name}.w": w.reshape(1, n, k), f"{name}.s": _scales(n, k)[None]}
        experts.append(Weights.made(tensors))
    return experts


def _as_session(expert: Weights) -> Weights:
    row = part_row(expert, expert_matrices(SHAPE))
    if in_integers := integer_expert(row, SHAPE.expert_width, WIDTH):
        return Weights(expert.ref, {}, [in_integers])
    session = CpuSession(b"".join(expert_blob(expert.tensors, SHAPE).pieces), gated=True)
    session.run(np.ones((1, WIDTH), np.float32), WIDTH)
    return Weights(expert.ref, {}, [session])


def _boxed(*matrices: tuple[str, int, int]) -> dict[str, NDArray[Any]]:
    """Make the tensors of matrices that are not experts'."""
    return {
        name: value.reshape(len(value), -1, FORM.block) if name.endswith(".w") else value
        for each in matrices
        for name, value in _matrix(*each).items()
    }


def copies_of(size_bytes: int) -> int:
    """Count the copies of some weights that together exceed the caches."""
    room_bytes = min(COPIES_BYTES_MAX, memory.read_memory().available_bytes // 4)
    wanted = -(-CACHE_FACTOR * largest_cache_bytes() // size_bytes)
    return max(1, min(wanted, room_bytes // size_bytes))


def _dense(levels: Levels) -> Callable[[int], Timing]:
    def make(copy: Levels) -> Weights:
        w = copy.reshape(SHAPE.vocab, -1, FORM.block)
        return Weights.made({"m.w": w, "m.s": _scales(SHAPE.vocab, WIDTH)})

    copies = [*map(make, _copies(levels, DENSE_WEIGHTS))]
    size = tensor_bytes(copies[0].ref)
    graphs = [linear_graph(each, "m", SHAPE.vocab, WIDTH) for each in copies]

    def run(rows: int) -> Timing:
        x = np.ones((rows, WIDTH), np.float32)
        us = _median_us(lambda turn: graphs[turn % len(graphs)].run(x), is_sustained=rows == 1)
        return Timing(rows, us, size, size * rows)

    return run


def _tiled_speed(fmt: str) -> int:
    """Return the multiply-adds per microsecond of a dense matrix with many rows."""
    data = np.full(TILE_FORMATS[fmt].shape(FORMAT_ROWS, WIDTH), 17, np.uint8)
    weights, x = Weights.made({"m.w": Tiled(data, fmt)}), np.ones((ROWS[-1], WIDTH), np.float32)
    graph = linear_graph(weights, "m", FORMAT_ROWS, WIDTH)
    return max(1, FORMAT_ROWS * x.size // _median_us(lambda turn: graph.run(x)))


def _experts(
    levels: Levels, prepare: Callable[[Weights], Weights] = lambda expert: expert
) -> Callable[[int], Timing]:
    """Time a layer of experts as coeld.engine.model.experts runs it. Runs take the layers and
    their experts in turn, so that none finds its weights in a cache."""
    copies = [[*map(prepare, _layer(each))] for each in _copies(levels, LAYER_WEIGHTS)]
    size = tensor_bytes(copies[0][0].ref)
    layers = [some_experts(SHAPE, each) for each in copies]

    def run(rows: int) -> Timing:
        x, feeds = np.ones((rows, WIDTH), np.float32), []
        for turn in range(SHAPE.experts // SHAPE.top_k):
            first = (np.arange(rows)[:, None] + turn) * SHAPE.top_k
            chosen = (first + np.arange(SHAPE.top_k)) % SHAPE.experts
            gates = np.zeros((rows, SHAPE.experts), np.float32)
            np.put_along_axis(gates, chosen, 1 / SHAPE.top_k, axis=1)
            feeds.append(gates)
        read = min(SHAPE.experts, rows * SHAPE.top_k) * size
        turns = [*product(feeds, layers)]

        def one(turn: int) -> None:
            gates, compute = turns[turn % len(turns)]
            compute(x, gates)

        us = _median_us(one, is_sustained=rows == 1)
        return Timing(rows, us, read, rows * SHAPE.top_k * size)

    return run


def _attention() -> Callable[[int], Timing]:
    """Time the projections, rotary embedding and attention of a few layers, one after the other."""
    matrices, norm = trunk_matrices(SHAPE), {"attention_norm": np.ones(WIDTH, np.float32)}
    balance = {"balance": np.ones((SHAPE.kv_heads, SHAPE.head_dim), np.float32)}
    layers = [Weights.made(_boxed(*matrices) | norm | balance) for _ in range(SHAPE.layers)]
    graph = Graph(WIDTH)
    cached = SHAPE.context_max
    room = cached + ROWS[-1]
    for layer, weights in enumerate(layers):
        attention(graph, SHAPE, 1, layer, weights)
    turns = np.ones((room, SHAPE.head_dim // 2), np.float32)
    table = np.stack([graph.struct(each, part_row(each, matrices)) for each in layers])
    blocks = np.ones((SHAPE.layers, SHAPE.kv_heads, 2, PAGE_TOKENS, SHAPE.head_dim), np.float16)
    pages = np.tile(np.append(np.zeros(32, np.float16), blocks), (-(-room // PAGE_TOKENS), 1))
    offsets = blocks.strides[0] * np.arange(SHAPE.layers)
    read = sum(tensor_bytes(w.ref) for w in layers) + blocks.nbytes * cached // PAGE_TOKENS

    def run(rows: int) -> Timing:
        addresses = np.array([(page.ctypes.data, offsets.ctypes.data) for page in pages])
        segment = np.array(structs.KernelSegment(addresses.ctypes.data, cached, rows), np.int64)
        arguments = structs.Pass(
            0, table.ctypes.data, page=(16, pages.strides[0] - blocks.nbytes), step=STEP
        )
        arguments.cosine = arguments.sine = turns.ctypes.data
        arguments.segments, arguments.segment_count = segment.ctypes.data, 1
        x = np.ones((rows, WIDTH), np.float32)
        us = _median_us(lambda turn: graph.run(x, arguments))
        return Timing(rows, us, read, rows * read)

    return run


MAKERS: Final[dict[Kind, Callable[[], Callable[[int], Timing]]]] = {
    "dense": lambda: _dense(_levels()),
    "experts": lambda: _experts(_levels()),
    "attention": _attention,
}


def _median_us(run: Callable[[int], object], is_sustained: bool = False) -> int:
    """Return the microseconds of the median of some runs, each of which gets its number.

    Where a quota allows fewer cores than that uses, it is one of many in a row that counts: what
    fits into a quota's grant says nothing of these, which pause, and begin again with cold caches.
    """
    until, allowed = time.perf_counter() + RUN_S, cpu_cores()
    found = [_timed(run, range(1))]
    while time.perf_counter() < until and (is_sustained or len(found) < REPEATS):
        found.append(_timed(run, range(len(found), len(found) + 1)))
    took_s, used_s = sorted(found)[(len(found) - 1) // 2]
    if allowed and used_s > allowed * min(found)[0]:
        turns = range(max(2, round(RUN_S * allowed / used_s)))
        all_s, used_s = _timed(run, turns)
        took_s = max(all_s, used_s / allowed) / len(turns)
    return max(1, round(took_s * 1e6))


def _timed(run: Callable[[int], object], turns: range) -> tuple[float, float]:
    """Return the wall time and the CPU time of these runs, in seconds."""
    started, started_cpu = time.perf_counter(), time.process_time()
    for turn in turns:
        run(turn)
    return time.perf_counter() - started, time.process_time() - started_cpu


# ---- a cut ----------------------------------------------------------------------------------


def cut_us() -> int:
    """Return the microseconds that a cut costs a device for one row, or 0 if it cannot be
    measured."""
    try:
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname(), WITHIN_S) as near,
            server.accept()[0] as far,
        ):
            row_us = _there_and_back_us(near, far)
    except OSError:  # no loopback, or nothing comes through it in time
        return 0
    return max(1, round(OVERHEAD * row_us / min(1.0, cpu_cores() or 1.0)))


def _there_and_back_us(near: socket.socket, far: socket.socket) -> float:
    """Return the shortest of a few round trips of a row, to a thread that echoes it."""
    row, weights, found = bytes(4 * WIDTH), np.ones(COLD_BYTES // 4, np.float32), []
    for end in near, far:
        end.settimeout(WITHIN_S)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def echo() -> None:
        with suppress(OSError):  # the other end then times out too, and reports it
            while rows := far.recv(len(row), socket.MSG_WAITALL):
                far.sendall(rows)

    thread = threading.Thread(target=echo, name="timing.echo")
    thread.start()
    try:
        for _ in range(CUTS):
            read_memory(weights)
            if 0 < cpu_cores() < 1:
                time.sleep(REST_S)
            began_s = time.perf_counter()
            near.sendall(row)
            near.recv(len(row), socket.MSG_WAITALL)
            found.append(time.perf_counter() - began_s)
    finally:
        near.shutdown(socket.SHUT_RDWR)
        thread.join()
    return min(found) * 1e6
