"""The kernels against plain numpy, in every form of weights, and against each other to the bit."""

from itertools import pairwise, product

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.compression.weights import dequantize
from coeld.engine.model import native
from coeld.engine.model.graphs import STEP_FLOAT32, Graph, linear_graph, part_row, some_experts
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.native import structs
from coeld.engine.model.quantizer import quantize
from coeld.engine.model.weights import Weights
from coeld.engine.worker.timing import SHAPE
from coeld.store.shape import Activation, expert_matrices
from lab.sizes import sized
from tests.harness.kernels import KERNELS

FORMS = [*product((8, 4, 3, 2), (16, 32, 64, 128)), (32, 0)]


def made(rng, name: str, n: int, k: int, bits: int, block: int) -> tuple[dict, np.ndarray]:
    """A matrix (n, k) as it is stored, with a bias, and its values."""
    exact = rng.standard_normal((n, k)).astype(np.float32) / k**0.5
    bias = {f"{name}.b": rng.standard_normal(n).astype(np.float32)}
    if bits == 32:
        return {f"{name}.w": exact, **bias}, exact
    w, s = quantize(exact, bits, block)
    return {f"{name}.w": w, f"{name}.s": s, **bias}, dequantize(w, s, bits)


def rounded(x: np.ndarray, block: int) -> np.ndarray:
    """Activations as the kernels see them: int8 in blocks."""
    if block == 0:
        return x
    blocks = x.reshape(len(x), -1, block)
    scale = np.abs(blocks).max(axis=2, keepdims=True) / 127
    return (np.rint(blocks / np.where(scale > 0, scale, 1)) * scale).reshape(x.shape)


def off(found: np.ndarray, expected: np.ndarray) -> float:
    return float(np.abs(found - expected).max() / np.abs(expected).max())


@pytest.mark.parametrize(("bits", "block"), FORMS)
def test_a_matrix_gives_what_its_values_say_however_many_rows(bits: int, block: int) -> None:
    rng = np.random.default_rng(bits * block)
    n, k = 75, 3 * (block or 64)
    tensors, values = made(rng, "m", n, k, bits, block)
    boxed = {**tensors, "m.w": tensors["m.w"].reshape(n, 3, -1) if block else tensors["m.w"]}
    x = rng.standard_normal((9, k)).astype(np.float32)
    x[3] = 0
    expected = rounded(x.astype(np.float64), block) @ values.T.astype(np.float64) + tensors["m.b"]
    graph, results = linear_graph(Weights.made(boxed), "m", n, k), []
    for name in KERNELS:
        assert native.use(name) == name
        results.append(graph.run(x))
        alone = [graph.run(x[i : i + 1])[0] for i in range(len(x))]
        assert np.array_equal(alone, results[-1])
    assert off(results[0], expected) < 1e-5
    assert all(np.array_equal(result, results[0]) for result in results)


def test_a_graph_feeds_each_operator_with_the_last_and_keeps_its_weights() -> None:
    rng, graph = np.random.default_rng(0), Graph(64)
    x = rng.standard_normal((64, 5)).T  # neither float32 nor contiguous
    expected = x
    for k, n in pairwise((64, 48, 32, 100)):
        tensors, values = made(rng, "m", n, k, 32, 0)
        graph.add("Linear", matrix=graph.matrix(Weights.made(tensors), "m", n, k), columns=n)
        expected = expected @ values.T + tensors["m.b"]
    assert off(graph.run(x), expected) < 1e-5


def test_a_graph_refuses_operators_and_attributes_that_the_kernels_lack() -> None:
    with pytest.raises(TypeError, match="no operator Softmax"):
        Graph(64).add("Softmax")
    with pytest.raises(TypeError, match="Linear has no attribute heads"):
        Graph(64).add("Linear", heads=2)


def swiglu(pairs: np.ndarray, act: Activation) -> np.ndarray:
    gate, up = pairs[:, 0::2], pairs[:, 1::2]
    if act.limit:
        gate, up = np.minimum(gate, act.limit), np.clip(up, -act.limit, act.limit)
    return gate / (1 + np.exp(-act.alpha * gate)) * (up + act.beta)


@pytest.mark.parametrize("act", [Activation(), Activation(1.702, 1.0, 1.5)])
@pytest.mark.parametrize("rows", [1, 2, 70, 200])
def test_experts_of_any_widths_give_the_sum_by_gates(rows: int, act: Activation) -> None:
    rng = np.random.default_rng(rows)
    shape = replace(SHAPE, hidden=256, expert_width=192, activation=act)
    forms = [(8, 64), (4, 32), (8, 32), (32, 0), (3, 64), (2, 64), (8, 16)]
    experts, exact = [], []
    for bits, block in forms:
        both = [made(rng, *matrix, bits, block) for matrix in expert_matrices(shape)]
        tensors = {name: value[None] for each, _ in both for name, value in each.items()}
        experts.append(Weights.made(tensors))
        exact.append([(values, each[f"fc{i}.b"]) for i, (each, values) in enumerate(both, 1)])
    x = rng.standard_normal((rows, shape.hidden)).astype(np.float32)
    gates = rng.uniform(0, 1, (rows, len(forms))).astype(np.float32)
    gates[rng.uniform(size=gates.shape) < 0.5] = 0
    expected = np.zeros((rows, shape.hidden))
    for e, ((_bits, block), ((w1, b1), (w2, b2))) in enumerate(zip(forms, exact, strict=True)):
        hidden = swiglu(rounded(x.astype(np.float64), block) @ w1.T + b1, act)
        expected += gates[:, e : e + 1] * (rounded(hidden, block) @ w2.T + b2)
    run = some_experts(shape, experts)
    results = []
    for name in KERNELS:
        native.use(name)
        results.append(run(x, gates))
    assert off(results[0], expected) < 0.02  # a rounding that falls the other way
    assert np.median(np.abs(results[0] - expected)) < 1e-3 * np.abs(expected).max()
    assert np.array_equal(run(x[-1:], gates[-1:])[0], results[-1][-1])
    assert all(np.array_equal(result, results[0]) for result in results)
    backwards = some_experts(shape, experts[::-1])
    assert np.array_equal(backwards(x, gates[:, ::-1].copy()), results[0])


def test_cached_values_are_the_nearest_numbers_of_16_bits() -> None:
    rng = np.random.default_rng(0)
    values = rng.standard_normal((200, 16)).astype(np.float32) * 10.0 ** rng.integers(
        -9, 6, (200, 1)
    )
    ties = (
        (np.arange(1600, dtype=np.uint16).reshape(-1, 16) * 19).view(np.float16).astype(np.float32)
    )
    values = np.concatenate([values, ties, ties * np.float32(1 + 2**-11), ties * -1.00001])
    x = values.astype(np.float32)
    y, pages = attend(np.eye(48, 16, -32, np.float32), x, 16)  # its values are the rows themselves
    keys_and_values = pages[:, 64:].view(np.float16).reshape(-1, 2, PAGE_TOKENS, 16)
    cached = keys_and_values[:, 1].reshape(-1, 16)[: len(x)]
    assert np.array_equal(cached, np.clip(x, -65504, 65504).astype(np.float16))
    assert np.isfinite(y).all()


def attend(qkv, x, bits: int, chunks=(), window: int = 0, sinks=None):
    """One KV head as wide as `x`, whose query heads are summed. The outputs, and the pages."""
    dim = x.shape[1]
    graph, heads = Graph(dim), len(qkv) // dim - 2
    shape = {"slots": 1, "shards": 1, "heads": heads, "kv_heads": 1, "dim": dim, "window": window}
    rope = {"rope_half": dim // 2, "rope_all": dim // 2}
    graph.add("Attention", bits=32, scale=dim**-0.5, sinks=sinks, **shape, **rope)
    shard = Weights.made({"qkv.w": qkv, "o.w": np.tile(np.eye(dim, dtype=np.float32), heads)})
    table = np.array(part_row(shard, [("qkv", *qkv.shape), ("o", dim, heads * dim)]))
    size = 64 + 2 * PAGE_TOKENS * (dim * bits // 8 + 4 * (bits == 8))
    pages = np.zeros((len(x) // PAGE_TOKENS + 1, size), np.uint8)
    offsets, turns = np.zeros(1, np.int64), np.ones((2, len(x), dim // 2), np.float32)
    addresses = np.array([(page.ctypes.data, offsets.ctypes.data) for page in pages])
    turns[1], outputs = 0, []
    for first, stop in pairwise((0, *chunks, len(x))):
        segment = np.array(structs.KernelSegment(addresses.ctypes.data, first, stop - first))
        reported = structs.Pass(
            shards=table.ctypes.data, page=(bits, 64, 0, 0, 64), step=STEP_FLOAT32
        )
        reported.segments, reported.segment_count = segment.ctypes.data, 1
        reported.cosine, reported.sine = turns[0].ctypes.data, turns[1].ctypes.data
        outputs.append(graph.run(x[first:stop], reported))
    return np.concatenate(outputs) - x, pages


@pytest.mark.parametrize("seed", sized((0, 1, 2, 3, 4, 11), range(18)))
def test_tiled_attention_is_plain_attention_however_it_is_chunked(seed: int) -> None:
    """The usual seeds draw every size, and every width with and without sinks."""
    rng, bits = np.random.default_rng(seed), (32, 16, 8)[seed % 3]
    dim, heads, window = (
        int(rng.choice(some)) for some in ((16, 80, 128), (1, 3, 8), (0, 0, 5, 300))
    )
    x = rng.standard_normal((700, dim), np.float32)
    qkv = rng.standard_normal(((heads + 2) * dim, dim), np.float32) * np.float32(1.5 / dim**0.5)
    sinks = rng.standard_normal(heads, np.float32) * 5 if seed % 2 else None
    *queries, keys, values = np.split(x.astype(np.float64) @ qkv.T, heads + 2, 1)
    distance, expected = np.subtract.outer(range(len(x)), range(len(x))), 0
    for head, q in enumerate(queries):
        weights = np.exp(q @ keys.T / dim**0.5) * (
            (distance >= 0) & (distance < (window or len(x)))
        )
        total = weights.sum(1, keepdims=True) + (0 if sinks is None else np.exp(sinks[head]))
        expected = expected + weights @ values / total
    whole, _pages = attend(qkv, x, bits, (), window, sinks)
    error = np.linalg.norm(whole - expected) / np.linalg.norm(expected)
    assert error < {32: 2e-6, 16: 1e-3, 8: 2e-2}[bits], f"{seed=}"
    chunks = sorted({*rng.integers(1, 700, 9).tolist(), *range(250, 260), *range(690, 700)})
    assert np.array_equal(attend(qkv, x, bits, chunks, window, sinks)[0], whole), f"{seed=}"
