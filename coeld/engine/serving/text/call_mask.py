"""Applies the grammar of an answer with tools, and handles slips in its calls.

A mended call replaces the written one in the matcher and in the parser, so its schema is still
enforced. The model's own tokens stay as they are. An unclear call ends the answer, also if a call
is required: the grammar could force it to a valid end, but not to the values that the model meant.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from os.path import commonprefix
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.serving.text.dialects import ASSISTANT_MARKS, CHANNEL_ENDS, Expected
from coeld.engine.serving.text.masks import Mask, Masking, force
from coeld.engine.serving.text.output_parser import OutputParser
from coeld.engine.serving.text.slips import Slips, UnclearCall

LEAD_MIN: Final = 8.0
"""A model wants its likeliest token if that logit exceeds the median by this much. Without a
preference, it means nothing that the grammar could distort."""
RECENT_TOKENS: Final = 64
"""This much of the text is searched for a call that lacks its opening marker."""
_MARK_OR_CHAR: Final = re.compile(
    "|".join([*map(re.escape, sorted(ASSISTANT_MARKS, key=len)), "."]), re.DOTALL
)


class CallMask(Mask):
    """`parser` gets each token after `add`."""

    def __init__(
        self, masking: Masking, grammar: str, param: str, expected: Expected, parser: OutputParser
    ) -> None:
        super().__init__(masking, grammar, param)
        self._dialect, self._parser = expected.dialect, parser
        self._slips = Slips(expected)
        self._spellings = {token: mark.encode() for mark, token in masking.marks.items()}
        self._ends = {*masking.ends, *map(masking.marks.get, CHANNEL_ENDS)}
        self._consumed: list[int] = []
        """The matcher has consumed these tokens, which spell the mended answer."""
        self._excepted: set[int] = set()
        """These tokens have been let through although the grammar forbade them."""
        self._ahead = False
        """The matcher and the parser already have the next token."""

    def forbid(self, logits: NDArray[np.float32], raw: NDArray[np.float32]) -> None:
        token = int(raw.argmax())
        if text := self._parser.calls_text:
            with self._mending():
                mended = self._slips.after_token(text)
                if mended != text and not self._replace(mended):
                    raise UnclearCall
        super().forbid(logits, raw)
        may_mend = not self._parser.abandoned
        forbidden = may_mend and logits[token] == -np.inf and not self.allowed([token])
        if forbidden and raw[token] - np.median(raw) >= LEAD_MIN:
            with self._mending():
                if self._admit(token):
                    force(logits, token)
        if self._parser.abandoned:
            force(logits, token)

    def add(self, token: int) -> bool:
        if not (self._ahead or self._parser.abandoned):
            self._consumed.append(token)
            return super().add(token)
        self._ahead = False
        self._excepted.add(token)
        self._parser.skip_token()
        return self._parser.abandoned or bool(self._matcher.is_stopped())

    def bounds(self, passage: list[int]) -> bool:
        return self._excepted.isdisjoint(passage) and super().bounds(passage)

    @contextmanager
    def _mending(self) -> Iterator[None]:
        try:
            yield
        except UnclearCall:
            self._parser.abandoned = True

    def _admit(self, token: int) -> bool:
        """Return whether the call can be read so that a forbidden token fits, and mend it if so.
        Raises UnclearCall."""
        wanted = "" if token in self._ends else self._bytes_of(token).decode(errors="replace")
        if not (text := self._parser.calls_text):
            recent = b"".join(map(self._bytes_of, self._consumed[-RECENT_TOKENS:]))
            self._slips.check_text(recent.decode(errors="replace"), wanted)
            return False
        readings = self._readings(text, wanted)
        if "\ufffd" in wanted:  # a part of a character cannot be consumed as text
            befores = (one.removesuffix(wanted) for one in readings if one.endswith(wanted))
            return any(self._replace(one, then=token) for one in befores)
        self._ahead = any(self._replace(one, must_end=not wanted) for one in readings)
        return self._ahead

    def _readings(self, text: str, wanted: str) -> Iterator[str]:
        if wanted in ASSISTANT_MARKS and wanted not in self._dialect.tags:
            yield text + wanted  # within a string, a marker is text
        yield from self._slips.readings(text, wanted)

    def _replace(self, text: str, must_end: bool = False, then: int | None = None) -> bool:
        """Replace the text of the calls, if the grammar allows the new one and `then` after it."""
        old = self._parser.calls_text
        same = len(commonprefix([old, text]))  # noqa: RUF071
        removed, undone, kept = old[same:].encode(), b"", len(self._consumed)
        while kept and (len(undone) < len(removed) or _begins_within_character(undone)):
            kept -= 1
            undone = self._bytes_of(self._consumed[kept]) + undone
        matcher, tokens = self._matcher.deep_copy(), []
        if not (undone.endswith(removed) and matcher.rollback(len(self._consumed) - kept)):
            return False
        for piece in _MARK_OR_CHAR.findall(undone.removesuffix(removed).decode() + text[same:]):
            mark = self._masking.marks.get(piece)
            if mark is not None and matcher.validate_tokens([mark]):
                spelled = [mark]
            else:
                spelled = [one for char in piece for one in self._masking.table.tokenize_str(char)]
            if not matcher.consume_tokens(spelled):
                return False
            tokens += spelled
        if must_end and not matcher.is_accepting():
            return False
        if then is not None and not matcher.validate_tokens([then]):
            return False
        self._matcher, self._consumed[kept:], self._parser.calls_text = matcher, tokens, text
        return True

    def _bytes_of(self, token: int) -> bytes:
        return self._spellings.get(token) or self._masking.table.decode_bytes([token])


def _begins_within_character(utf8: bytes) -> bool:
    return b"\x80" <= utf8[:1] < b"\xc0"
