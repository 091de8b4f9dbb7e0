"""Pruned attention against a slow oracle, and against itself to the bit."""

from itertools import pairwise

import numpy as np
import pytest

from coeld.engine.model import native
from coeld.store.shape import Attention
from lab.models.attention_layers import AttentionLayers, Chunk, Pages
from tests.harness.kernels import KERNELS

HIDDEN, TOKENS, DIM = 64, 1100, 32
MIXER = Attention(6, 2, DIM, 0)
START, STOP = 500, 1090
WINDOWS = range(512, 1024, 128)


def inputs(seed: int) -> np.ndarray:
    """The tokens of a page resemble each other, so that pages get different weights."""
    rng = np.random.default_rng(seed)
    topics = rng.standard_normal((TOKENS // 64 + 1, HIDDEN)).repeat(64, 0)[:TOKENS]
    return (topics + rng.standard_normal(topics.shape) / 2).astype(np.float32)


def run(layer: AttentionLayers, x: np.ndarray, percent: int, cuts=(512, 1024)) -> np.ndarray:
    pages, pruned = Pages(layer), (START, STOP, percent)
    bounds = pairwise((0, *cuts, TOKENS))
    return np.vstack([layer.run(Chunk(pages, a, x[a:b], pruned)) for a, b in bounds])


def softmax(scores: np.ndarray) -> np.ndarray:
    weights = np.exp(scores - scores.max(-1, keepdims=True))
    return weights / weights.sum(-1, keepdims=True)


def oracle(layer: AttentionLayers, x: np.ndarray, percent: int) -> np.ndarray:
    qkv, output = (w for name, w in layer.weights[0].tensors.items() if name.endswith(".w"))
    heads = (x.astype(float) @ qkv.T).reshape(TOKENS, -1, DIM).swapaxes(0, 1)
    angles = np.outer(np.arange(TOKENS), layer.shape.rope.inverse_frequencies)
    turned = (heads[:8, :, :4] + 1j * heads[:8, :, 4:8]) * np.exp(1j * angles)
    heads[:8, :, :4], heads[:8, :, 4:8] = turned.real, turned.imag
    attended = []
    for head in range(6):
        scores = np.where(np.tri(TOKENS), heads[head] @ heads[6 + head // 3].T / DIM**0.5, -np.inf)
        for first in WINDOWS:
            window = scores[first : first + 128, : first + 128]
            weights = softmax(window[8::16]).reshape(8, -1, 64).sum((0, 2))
            skipped = weights < percent / 100 * weights.mean()
            skipped[0] = skipped[-4:] = False
            window[:, skipped.repeat(64)] = -np.inf
        attended.append(softmax(scores) @ heads[8 + head // 3])
    return x + np.hstack(attended) @ output.T


@pytest.mark.parametrize(("seed", "percent"), [(0, 25), (1, 100), (2, 255)])
def test_each_head_reads_the_pages_that_its_samples_weigh_enough(seed: int, percent: int) -> None:
    layer, x = AttentionLayers(MIXER, HIDDEN, TOKENS, 32, seed=seed), inputs(seed)
    found = run(layer, x, percent)
    assert np.abs(found - oracle(layer, x, percent)).max() < 1e-4
    changed = np.flatnonzero((found != run(layer, x, 0)).any(1))
    assert (changed[0], changed[-1] + 1) == (WINDOWS.start, WINDOWS.stop)


@pytest.mark.parametrize("bits", [8, 16])
def test_a_smaller_cache_skips_about_the_same_pages(bits: int) -> None:
    layer, x = AttentionLayers(MIXER, HIDDEN, TOKENS, bits), inputs(0)
    expected = oracle(layer, x, 100)
    pruned, exact = (np.linalg.norm(run(layer, x, percent) - expected) for percent in (100, 0))
    assert pruned < exact / 5


@pytest.mark.parametrize("bits", [8, 16])
def test_chunks_and_kernels_change_no_bit(bits: int) -> None:
    layer, x = AttentionLayers(MIXER, HIDDEN, TOKENS, bits), inputs(0)
    expected = run(layer, x, 100)
    for name in KERNELS:
        native.use(name)
        assert np.array_equal(run(layer, x, 100, (300, 640, 768, 1030)), expected), name


def test_other_sequences_in_the_batch_change_no_bit() -> None:
    layer, x = AttentionLayers(MIXER, HIDDEN, TOKENS, 8), inputs(0)
    layer.run(Chunk(pages := Pages(layer), 0, x[:512]))
    pruned = Chunk(pages, 512, x[512:768], (START, STOP, 100))
    found = layer.run(Chunk(Pages(layer), 0, x[:7]), pruned)
    assert np.array_equal(found, run(layer, x, 100)[np.r_[:7, 512:768]])


def test_a_sliding_window_is_not_pruned() -> None:
    layer, x = AttentionLayers(Attention(6, 2, DIM, 600), HIDDEN, TOKENS, 8), inputs(0)
    assert np.array_equal(run(layer, x, 255), run(layer, x, 0))
