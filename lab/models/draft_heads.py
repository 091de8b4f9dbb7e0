"""The tiny checkpoints that have a draft head, and a head that is right at a set rate."""

from collections.abc import Sequence
from pathlib import Path
from random import Random

from coeld.compression.rows import Rows
from coeld.engine.core.drafter import Drafter
from coeld.engine.parallel.draft_head import HeadRunner

WITH_HEADS = ("qwen3_5", "qwen3_5_moe", "qwen3_next", "qwen4_moe")
GOLDEN = Path(__file__).parents[2] / "tests/golden/draft_heads.npz"
LENGTH, CHAINED = 80, 3
"""Tokens of the golden sequence; for its last ones the head reads its own hidden states."""
ROWS = [0, 1, 2, 40, 64, *range(LENGTH - CHAINED - 2, LENGTH - 1)]


class Rigged(Drafter):
    """Runs the real head, but predicts each token of a known text with the chance `rate`."""

    def __init__(self, head: HeadRunner, text: Sequence[int], rate: float, seed: int = 0) -> None:
        super().__init__(head)
        self.text, self._rate, self._rng, self._next = text, rate, Random(seed), 0

    def _predict(self, tokens: list[int], count: int) -> list[int]:
        self._next = len(tokens)
        return super()._predict(tokens, count)

    def _likeliest(self, hidden: Rows, vocabulary: range) -> int:
        super()._likeliest(hidden, vocabulary)
        right, self._next = self.text[min(self._next, len(self.text) - 1)], self._next + 1
        return right if self._rng.random() < self._rate else right ^ 1
