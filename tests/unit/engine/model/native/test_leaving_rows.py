"""Tokens that leave attention's batch, against the same layer with all tokens."""

from functools import partial

import numpy as np
import pytest

from coeld.engine.model import native
from coeld.engine.model.batch import FUSION_TOKENS, Pruning, Segment, row_plans
from coeld.engine.model.native import structs
from coeld.store.shape import Attention
from lab.models.attention_layers import AttentionLayers, Chunk, Pages
from tests.harness.kernels import KERNELS

HIDDEN, TOKENS = 64, 700


@pytest.mark.parametrize(
    ("mixer", "kv_bits", "percent"),
    [(Attention(6, 2, 32, 0), 8, 40), (Attention(2, 2, 32, 40), 16, 90)],
)
def test_the_most_similar_tokens_borrow_and_the_others_keep_their_bits(
    mixer: Attention, kv_bits: int, percent: int, monkeypatch
) -> None:
    rng, layer = np.random.default_rng(percent), AttentionLayers(mixer, HIDDEN, TOKENS, kv_bits)
    levels = rng.integers(-90, 90, (TOKENS, HIDDEN))
    levels[:, 0] = 127  # so that rounding to 8 bits changes nothing
    levels[[200, 210, 256]] = levels[130]
    x = (levels / 64).astype(np.float32)

    def run() -> np.ndarray:
        return layer.run(Chunk(Pages(layer), 0, x, (384, 670, 100)))

    whole = run()
    pruning = Pruning(4, 670, b"", frozenset({210}), mixer_percents=bytes([percent]))
    plans = row_plans([Segment(0, 0, [0] * TOKENS, 1, pruning=pruning)], 2, 0)
    with_plans = partial(structs.Pass, plans=plans.ctypes.data, pruned_layers=1)
    monkeypatch.setattr(structs, "Pass", with_plans)
    found = run()
    left = {*np.flatnonzero((found != whole).any(1))}
    assert left <= {*pruning.within(0, TOKENS)}
    assert (200 in left, 256 in left) == (True, False), "a window borrows only from itself"
    outputs, unit = whole - x, x / np.linalg.norm(x, axis=1, keepdims=True)
    for first in range(0, TOKENS, FUSION_TOKENS):
        window = {first + at for at in pruning.within(first, FUSION_TOKENS)}
        assert len(window & left) == pytest.approx(len(window) * percent / 100, abs=1)
        for row in window & left:
            earlier = [at for at in window - left if at < row]
            cosine, lender = max((unit[row] @ unit[at], at) for at in earlier)
            borrowed = cosine**2 * outputs[lender] + (1 - cosine**2) * outputs[earlier].mean(0)
            np.testing.assert_allclose(found[row], x[row] + borrowed, atol=1e-5)
    for threads, name in enumerate(KERNELS, 2):
        native.use(name), native.set_threads(threads)
        assert np.array_equal(run(), found), name
