"""Sparse attention against plain numpy, and against itself to the bit."""

from functools import reduce

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.model import native
from coeld.engine.model.batch import ImageSpan
from coeld.store.qwen4 import INDEX_BLOCK, Indexer
from coeld.store.shape import Attention
from lab.models.attention_layers import AttentionLayers, Chunk, Pages
from lab.sizes import sized
from tests.harness.kernels import KERNELS, in_chunks

HIDDEN, TOKENS = 64, 700
WIDTHS = 32, 16, 8
SEEDS = sized((0, 1, 2, 4, 5, 6, 9), range(12))
"""The usual ones draw every size, and every width with and without images."""
IMAGES = ImageSpan(7, 5, 9, False, 2, 1), ImageSpan(330, 11, 6, False, 2, 1)


def drawn(seed: int, bits: int, tokens: int = TOKENS, budget: int = 0):
    """Return a layer of random sizes, and its input."""
    rng = np.random.default_rng(seed)
    choices = (1, 2), (1, 5, 8), (32, 48), (1, 3, 4), (16, 32), (4, 64, 256, 300)
    kv_heads, group, dim, heads, index_dim, some_budget = (int(rng.choice(c)) for c in choices)
    indexer = Indexer(heads, index_dim, budget or some_budget)
    mixer = Attention(group * kv_heads, kv_heads, dim, 0, indexer=indexer)
    x = rng.standard_normal((tokens, HIDDEN), np.float32)
    return AttentionLayers(mixer, HIDDEN, tokens, bits, seed=seed), x


def angles_of(layer: AttentionLayers, tokens: int, images):
    """Interleaved M-RoPE: some frequencies turn by an image token's row, and some by its column."""
    frequencies = np.array(layer.shape.rope.inverse_frequencies)
    positions = np.tile(np.arange(tokens)[:, None], len(frequencies))
    for image in images:
        inside = positions[image.start : image.stop]
        inside[:] = inside[0]
        rows, columns = np.divmod(np.arange(len(inside))[:, None], image.columns)
        inside[:, 1 : 3 * image.row_frequencies : 3] += rows
        inside[:, 2 : 3 * image.column_frequencies : 3] += columns
        positions[image.stop :] -= len(inside) - max(image.rows, image.columns)
    return positions * frequencies


def rotated(x, angles):
    a, b, rest = np.split(x, [angles.shape[1], 2 * angles.shape[1]], 1)
    cos, sin = np.cos(angles), np.sin(angles)
    return np.hstack([a * cos - b * sin, b * cos + a * sin, rest])


def normed(x, weight):
    return x / np.sqrt(np.square(x).mean(1, keepdims=True) + 1e-6) * weight


def cached(x, bits: int):
    """Return rows as the KV cache rounds them."""
    if bits != 8:
        return x.astype(f"float{bits}").astype(x.dtype)
    dim = x.shape[-1]
    hadamard = reduce(np.kron, [[[1, 1], [1, -1]]] * (dim.bit_length() - 1)) / dim**0.5
    step = np.abs(x @ hadamard).max(-1, keepdims=True) / 127
    return (np.rint(x @ hadamard / step) * step) @ hadamard


def selection(layer: AttentionLayers, x, angles):
    """Return which tokens each token sees, and the gap between its last selected block's score and
    the next one's. The gap is infinite if rounding cannot change the selection."""
    weights, indexer = layer.weights[0].tensors, layer.mixer.indexer
    raw = (x @ weights["index_k.w"].T)[: len(x) // INDEX_BLOCK * INDEX_BLOCK]
    blocks = raw.reshape(-1, INDEX_BLOCK, indexer.head_dim)
    pooled = (cached(blocks[:, :-1], layer.kv_bits).sum(1) + blocks[:, -1]) / INDEX_BLOCK
    keys = rotated(normed(pooled, weights["index_k_norm"]), angles[: len(raw) : INDEX_BLOCK])
    keys = cached(keys, layer.kv_bits)
    queries = np.split(x @ weights["index_q.w"].T, indexer.heads, 1)
    queries = [rotated(normed(q, weights["index_q_norm"]), angles) for q in queries]
    products = [(cached(q, 8) if layer.kv_bits == 8 else q) @ keys.T for q in queries]
    scores, largest = np.maximum(products, 0).sum(0), np.max(products, 0)
    seen, gaps = np.tri(len(x), dtype=bool), np.full(len(x), np.inf)
    best = indexer.budget // INDEX_BLOCK
    for token in range(indexer.budget + INDEX_BLOCK - 1, len(x)):
        complete = (token + 1) // INDEX_BLOCK
        order = np.argsort(-scores[token, :complete], kind="stable")
        seen[token, INDEX_BLOCK * order[best:, None] + np.arange(INDEX_BLOCK)] = False
        last, following = scores[token, order[best - 1 : best + 1]]
        gaps[token] = last - following if last else np.abs(largest[token, :complete]).min()
    return seen, gaps


def reference(layer: AttentionLayers, x, images=()):
    """Return what the layer adds to each token, and the gaps of `selection`."""
    x, mixer, weights = x.astype(np.float64), layer.mixer, layer.weights[0].tensors
    angles = angles_of(layer, len(x), images)
    seen, gaps = selection(layer, x, angles)
    heads = np.split(x @ weights["qkv.w"].T, mixer.heads + 2 * mixer.kv_heads, 1)
    keys, values, outputs = heads[mixer.heads :], heads[-mixer.kv_heads :], []
    for head, q in enumerate(heads[: mixer.heads]):
        own = head * mixer.kv_heads // mixer.heads
        scores = rotated(q, angles) @ rotated(keys[own], angles).T / mixer.head_dim**0.5
        p = np.exp(scores) * seen
        outputs.append(p @ values[own] / p.sum(1, keepdims=True))
    return np.hstack(outputs) @ weights["o.w"].T, gaps


def assert_as_reference(layer: AttentionLayers, x, images=()) -> None:
    """Rounding may swap two blocks of nearly equal scores, so tokens that have such are left
    out."""
    gap_min, error_max = {32: (1e-4, 2e-5), 16: (1e-2, 3e-3), 8: (1e-2, 4e-2)}[layer.kv_bits]
    expected, gaps = reference(layer, x, images)
    found = in_chunks(layer, x, images=images) - x
    errors = np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1)
    clear = gaps > gap_min
    assert clear[np.isfinite(gaps)].mean() > 0.5
    assert errors[clear].max() < error_max


@pytest.mark.parametrize("seed", SEEDS)
def test_sparse_attention_equals_the_reference(seed: int) -> None:
    assert_as_reference(*drawn(seed, WIDTHS[seed % 3]), IMAGES if seed % 2 else ())


def test_it_equals_the_reference_beyond_the_budget_of_qwen4() -> None:
    mixer = Attention(2, 1, 32, 0, indexer=Indexer(4, 32, 2048))
    x = np.random.default_rng(0).standard_normal((2400, HIDDEN), np.float32)
    assert_as_reference(AttentionLayers(mixer, HIDDEN, len(x), 32), x)


def test_of_equal_scores_the_earlier_blocks_win() -> None:
    layer, x = drawn(0, 32, budget=64)
    layer.weights[0].tensors["index_q.w"][:] = 0
    expected, _gaps = reference(layer, x)
    assert np.abs(in_chunks(layer, x) - x - expected).max() < 1e-5


@pytest.mark.parametrize("bits", WIDTHS)
def test_it_has_the_bits_of_dense_attention_until_a_block_exceeds_the_budget(bits: int) -> None:
    layer, x = drawn(bits, bits, budget=512)
    dense = AttentionLayers(replace(layer.mixer, indexer=None), HIDDEN, TOKENS, bits, seed=bits)
    same = (in_chunks(layer, x) == in_chunks(dense, x)).all(axis=1)
    assert same.tolist() == [token < 512 + INDEX_BLOCK - 1 for token in range(TOKENS)]


@pytest.mark.parametrize("seed", SEEDS)
def test_chunks_and_kernels_change_no_bit(seed: int) -> None:
    layer, x = drawn(seed, WIDTHS[seed % 3])
    whole, budget = in_chunks(layer, x, images=IMAGES), layer.mixer.indexer.budget
    anywhere = np.random.default_rng(seed).integers(1, TOKENS, 9).tolist()
    cuts = sorted({*anywhere, *range(budget, budget + 9), *range(TOKENS - 9, TOKENS)})
    for name in KERNELS:
        native.use(name)
        assert np.array_equal(in_chunks(layer, x, cuts, IMAGES), whole), f"{name} {seed=}"


@pytest.mark.parametrize("bits", WIDTHS)
def test_other_sequences_in_the_batch_change_no_bit(bits: int) -> None:
    layer, x = drawn(bits, bits, budget=64)
    spans = (30, 31), (50, 200), (401, 402), (317, 322)
    inputs = [np.roll(x, first, axis=1)[:stop] for first, stop in spans]
    batch, expected = [], []
    for (first, _stop), rows in zip(spans, inputs, strict=True):
        layer.run(Chunk(pages := Pages(layer), 0, rows[:first]))
        batch.append(Chunk(pages, first, rows[first:]))
        expected.append(in_chunks(layer, rows)[first:])
    assert np.array_equal(layer.run(*batch), np.concatenate(expected))


@pytest.mark.parametrize("bits", WIDTHS)
def test_rejected_tokens_leave_no_trace(bits: int) -> None:
    """Drafts complete blocks and pages, and the sequence then resumes within a block."""
    layer, x = drawn(bits, bits, tokens=200, budget=16)
    pages, rng = Pages(layer), np.random.default_rng(0)
    found = [layer.run(Chunk(pages, 0, x[:50]))]
    for position in range(50, 190):
        draft = 10 * rng.standard_normal((rng.integers(7), HIDDEN), np.float32)
        found.append(layer.run(Chunk(pages, position, np.vstack([x[position], draft])))[:1])
    assert np.array_equal(np.concatenate(found), in_chunks(layer, x[:190]))
