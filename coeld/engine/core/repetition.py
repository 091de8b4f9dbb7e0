"""Notices when an answer only repeats itself, as small and greedy models do for ever. Pure.

There are two kinds of loops: a passage that returns exactly, and one in which only counters change,
such as "11. Tartu", "12. Tartu". People also ask for the second kind, so it may run as far as the
request's numbers say. Both may run for as long as the prompt repeats the passage. All depends on
the request and the tokens alone, so a continued answer ends at the same token.
"""

import json
import re
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import cache, cached_property
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.core.prompt_repeats import PERIOD_MAX, PromptRepeats
from coeld.wire.requests import GenerationRequest

REPEATED_TOKENS: Final = 1000
"""An answer ends after this many tokens that only repeat what is before them."""
REPEATED_TIMES: Final = 3
"""The passage must also repeat this often."""
MISCOUNT_FACTOR: Final = 1.25
"""A model that copies a repetition from its prompt miscounts, and may get this factor more."""
DIGITS_MAX: Final = 15
"""A longer row of digits counts as several numbers."""
COUNT_MAX: Final = 100_000
"""A larger number in a question is no count: no context would hold the answer."""
QUESTIONS: Final = 2
"""A count is looked for in so many of the user's last messages: the last may be "go on"."""
EDGE_CHARS: Final = 600
"""The instruction is this near to an end of a message. Between them is a document."""
PIECE: Final = re.compile(r"(\d+)|\D+")
NUMBER: Final = re.compile(
    r"(?<![A-Za-z\d])(?<!\d[.,])(\d{1,3}(?:[,.' ]\d{3})+|\d{1,9})(?!\d|[.,]\d)"
)
GRAMMAR_LIMIT: Final = re.compile(r"[{,] ?(\d{1,9}),?\}")
SCHEMA_LIMIT: Final = re.compile(r'"m(?:in|ax)(?:Items|Properties)": (\d{1,9})')
COUNT_WORDS: Final = {"hundred": 1000, "thousand": 10_000}
"""Maps a word to the most that it is taken to mean, as in "nine hundred"."""

_PERIODS: Final = np.arange(1, PERIOD_MAX + 1)
_ENOUGH: Final = np.maximum(REPEATED_TOKENS, REPEATED_TIMES * _PERIODS)
_NUMBER_SYMBOL: Final = -2


class _Loop(NamedTuple):
    """Both lengths are in tokens."""

    period: int
    length: int


class RepetitionGuard:
    """Follows the tokens of one answer."""

    def __init__(
        self, spell: Callable[[int], str], count: int = 0, prompt: Sequence[int] = ()
    ) -> None:
        """`spell` returns a token's text. A passage with a counter may come `count` times."""
        self._spell, self._counters, self._prompt = cache(spell), _CounterLoops(count), prompt
        self._last = np.full(PERIOD_MAX, -1, np.int64)
        """Holds the last tokens, the latest first."""
        self._runs = np.zeros(PERIOD_MAX, np.int64)
        """Counts, for each period, the tokens in a row that equal those one period before them."""

    def add(self, token: int) -> list[int]:
        """Return the passage that is repeated if it is time to end, and otherwise nothing."""
        self._runs += 1
        self._runs *= self._last == token
        _push(self._last, token)
        loop = self._counters.add(self._spell(token))
        if (exact := np.flatnonzero(self._runs >= _ENOUGH)).size:
            loop = _Loop(int(exact[0]) + 1, int(self._runs[exact[0]]))
        if loop is None:
            return []
        passage: list[int] = self._last[: loop.period][::-1].tolist()
        times = self._prompt_repeats.times("".join(map(self._spell, passage)))
        return passage if loop.length >= MISCOUNT_FACTOR * times * loop.period else []

    @cached_property
    def _prompt_repeats(self) -> PromptRepeats:
        """Few answers need this."""
        return PromptRepeats([*map(self._spell, self._prompt)])


class _CounterLoops:
    """Reads an answer as symbols: whole numbers, and the other texts of tokens. In a loop, the
    symbols return, and each number changes by the same step as it did one period before. A table of
    data is therefore no loop."""

    def __init__(self, count: int) -> None:
        self._enough = max(count, REPEATED_TIMES - 1) * _PERIODS
        self._digits, self._pending_tokens = "", 0
        self._symbols = np.full(PERIOD_MAX, -1, np.int64)
        self._values = np.zeros(2 * PERIOD_MAX, np.int64)
        self._tokens = np.zeros(PERIOD_MAX, np.int64)
        """These three describe the last symbols, the latest first."""
        self._runs = np.zeros(PERIOD_MAX, np.int64)
        self._run_tokens = np.zeros(PERIOD_MAX, np.int64)
        """These two measure, for each period, the loop that the last symbol is in."""

    def add(self, text: str) -> _Loop | None:
        """Take a token's text, and return the loop if it is long enough to be ended."""
        self._pending_tokens += 1
        for piece in PIECE.finditer(text):
            if self._digits and (not piece[1] or len(self._digits) >= DIGITS_MAX):
                self._take(_NUMBER_SYMBOL, int(self._digits[-DIGITS_MAX:]))
                self._digits = ""
            if piece[1]:
                self._digits += piece[1]
            else:
                self._take(zlib.crc32(piece[0].encode()), 0)
        if self._pending_tokens:  # within a number
            return None
        loops = np.flatnonzero((self._run_tokens >= REPEATED_TOKENS) & (self._runs >= self._enough))
        if not loops.size:
            return None
        return _Loop(int(self._tokens[: loops[0] + 1].sum()), int(self._run_tokens[loops[0]]))

    def _take(self, symbol: int, value: int) -> None:
        goes_on = self._symbols == symbol
        if symbol == _NUMBER_SYMBOL:
            one_ago, two_ago = self._values[:PERIOD_MAX], self._values[1::2]
            goes_on &= value - one_ago == one_ago - two_ago
        self._runs = (self._runs + 1) * goes_on
        self._run_tokens = (self._run_tokens + self._pending_tokens) * goes_on
        _push(self._symbols, symbol)
        _push(self._values, value)
        _push(self._tokens, self._pending_tokens)
        self._pending_tokens = 0


def _push(history: NDArray[np.int64], value: int) -> None:
    history[1:] = history[:-1]
    history[0] = value


def requested_count(ask: GenerationRequest, decode: Callable[[Sequence[int]], str]) -> int:
    """Return the largest number of items that the question, or a schema or grammar, may ask for."""
    if ask.messages is not None:
        texts = [one.content for one in ask.messages if one.role == "user"][-QUESTIONS:]
    else:
        parts = [ask.prompt] if isinstance(ask.prompt, str) else (ask.prompt or ())[-EDGE_CHARS:]
        tokens = [part for part in parts if isinstance(part, int)]
        texts = [part for part in parts if isinstance(part, str)] + [decode(tokens)]
    edges = (edge for text in texts for edge in (text[:EDGE_CHARS], text[-EDGE_CHARS:]))
    counts = [count for edge in edges for count in _counts(edge)]
    schemas = [tool.parameters for tool in ask.tools]
    if ask.form and ask.form.kind == "json_schema":
        schemas.append(ask.form.value)
    elif ask.form:
        counts += map(int, GRAMMAR_LIMIT.findall(ask.form.value))
    counts += map(int, SCHEMA_LIMIT.findall(json.dumps(schemas)))
    return max((count for count in counts if count <= COUNT_MAX), default=0)


def _counts(text: str) -> Iterator[int]:
    """Years, and numbers that are too large for a count, count only by the span between them."""
    numbers = [int(re.sub(r"\D", "", found)) for found in NUMBER.findall(text)]
    years = [number for number in numbers if 1900 < number < 2100 and number != 2000]
    yield from (number for number in numbers if number not in years)
    for ends in years, [number for number in numbers if number > COUNT_MAX]:
        yield max(ends, default=0) - min(ends, default=0) + 1
    yield from (count for word, count in COUNT_WORDS.items() if word in text.lower())
