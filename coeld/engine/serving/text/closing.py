"""Finds the tokens that lead structured output out of a loop, and to a valid end.

llguidance does not say where in a grammar a matcher is, so closing marks are tried one by one. The
result depends on the answer's tokens alone, so a continued answer is closed in the same way.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from coeld.engine.serving.text.calls import END_CDATA
from coeld.engine.serving.text.dialects import END_PARAM, GEMMA_QUOTE, SIGNS

if TYPE_CHECKING:
    from llguidance import LLMatcher, LLTokenizer

CLOSERS: Final = (
    *sorted({(closer,) for _, dialect in SIGNS for closer in dialect.closers}),
    *((text,) for text in ("]", "}", ")", "\n</parameter>\n", END_PARAM)),
    (END_CDATA, END_PARAM),
    *((text,) for text in (GEMMA_QUOTE, "null", "None", '"', "'", ",")),
)
"""Each is a row of texts or markers. They are in order of preference: a container's end comes
before a value's. `null` ends a recursive schema, and a comma a number before a required value."""
NESTING_MAX: Final = 4096
"""A bracket that may follow this many times is text within a string."""


class Closer:
    """Holds the closing marks of all notations, in one vocabulary."""

    def __init__(self, table: "LLTokenizer", marks: Mapping[str, int]) -> None:
        def tokens(text: str) -> list[int]:
            return [marks[text]] if text in marks else table.tokenize_str(text)

        self._table, self._end, self._letter = table, table.eos_token, tokens("x")
        self._closers = [[one for text in row for one in tokens(text)] for row in CLOSERS]

    def step(self, matcher: "LLMatcher") -> list[int]:
        """Return the tokens that close the innermost open value, or none if it has to go on."""
        return next(self._closing(matcher, []), (0, []))[1]

    def way_out(self, matcher: "LLMatcher", passage: list[int]) -> list[int]:
        """Return the tokens that finish the current item of a loop over `passage`, and close the
        list, object or string that holds the loop. Returns none if nothing closes it."""
        return min(self._exits(matcher.deep_copy(), passage), default=((), []))[1]

    def _exits(
        self, matcher: "LLMatcher", passage: list[int]
    ) -> Iterator[tuple[tuple[int, ...], list[int]]]:
        """Yield each way out with a key. The smallest is outermost, and cuts no word or number."""
        depth = 0
        for at, token in enumerate(passage):
            spelling = self._table.decode_bytes([token])
            for cut, byte in enumerate(b" " if self._table.is_special_token(token) else spelling):
                lead = self._table.tokenize_bytes(spelling[:cut])
                for rank, closer in self._closing(matcher, lead):
                    yield (depth, rank, chr(byte).isalnum(), at, cut), passage[:at] + lead + closer
                depth += (byte in b"[{") - (byte in b"]}")
            if not matcher.try_consume_tokens([token]):
                return

    def _closing(self, matcher: "LLMatcher", lead: list[int]) -> Iterator[tuple[int, list[int]]]:
        """Yield the closers that may follow `lead` and are no text there, each with its rank."""

        def allows(tokens: list[int]) -> bool:
            return matcher.validate_tokens(lead + tokens) == len(lead) + len(tokens)

        if allows([self._end]):
            yield 0, [self._end]
        for rank, closer in enumerate(self._closers, 1):
            if allows(closer) and not (
                allows(closer + self._letter) or allows(closer * NESTING_MAX)
            ):
                yield rank, closer
