"""Finds how often a prompt repeats a passage, so that its answer may do the same. Pure.

An answer often rewrites what it copies, such as the rows of a table as JSON. Two passages therefore
count as the same if they share a word, and all numbers count as one word.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

PERIOD_MAX: Final = 512
"""Repetition is noticed in passages of up to this many tokens."""
TIMES_MIN: Final = 3
_DIGITS: Final = re.compile(r"\d+")
_WORD: Final = re.compile(r"[^\W\d]+|0")


class PromptRepeats:
    def __init__(self, texts: Sequence[str]) -> None:
        """`texts` has the text of each of the prompt's tokens."""
        self._times: dict[str, int] = {}
        """Maps each word of a repeated passage to the most times that such a passage comes."""
        for symbols in texts, _with_equal_numbers(texts):
            for passage, times in _runs(symbols):
                plain = _DIGITS.sub("0", passage)
                for word in _WORD.findall(plain) or plain.strip() or plain:
                    self._times[word] = max(times, self._times.get(word, 0))

    def times(self, passage: str) -> int:
        """Return how often the prompt has this passage in a row, which may begin within a word."""
        text = _DIGITS.sub("0", 2 * passage)
        return max((times for word, times in self._times.items() if word in text), default=0)


def _with_equal_numbers(texts: Sequence[str]) -> list[str]:
    """Replace each number by one 0, even if it has several tokens."""
    symbols = [""]
    for text in texts:
        plain = _DIGITS.sub("0", text)
        if plain := plain.removeprefix("0") if symbols[-1].endswith("0") else plain:
            symbols.append(plain)
    return symbols


def _runs(symbols: Sequence[str]) -> Iterator[tuple[str, int]]:
    """Yield each passage that comes at least TIMES_MIN times in a row, and how often it does."""
    ids = np.fromiter(map(hash, symbols), np.int64, len(symbols))
    for period in range(1, min(PERIOD_MAX, len(ids) // TIMES_MIN) + 1):
        edges = np.flatnonzero(np.diff(ids[period:] == ids[:-period], prepend=False, append=False))
        starts, times = edges[::2], (edges[1::2] - edges[::2]) // period + 1
        for at in np.flatnonzero(times >= TIMES_MIN):
            start = int(starts[at])
            yield "".join(symbols[start : start + period]), int(times[at])
