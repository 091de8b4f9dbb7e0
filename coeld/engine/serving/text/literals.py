"""Reads arguments that are written as Python literals (LFM2) or in Gemma's notation, as JSON. Pure.

One reader serves both, and JSON too: the grammar has decided which spellings may occur
(coeld.engine.serving.text.literal_rules). Numbers keep all their digits.
"""

import json
import re
from collections.abc import Callable
from typing import Final

from coeld.engine.serving.text.dialects import GEMMA_QUOTE

PYTHON_LITERALS: Final = {"True": "true", "False": "false", "None": "null"}
"""Templates that print values with Python's str() teach their models these."""
_WORD: Final = r"""[^\x00-\x20=:,(){}\[\]'"<>\\*]+"""
BARE_KEY: Final = f"{_WORD}( {_WORD})*"
"""Matches a key that needs no quotes, in Python and in llguidance."""

_SPACE: Final = re.compile(r"[ \t\r\n]*")
_BARE_KEY: Final = re.compile(BARE_KEY)
_SCALAR: Final = re.compile(r"-?\d+(\.\d+)?([eE][+-]?\d+)?|[Tt]rue|[Ff]alse|null|None")
_QUOTED: Final = re.compile(r"""'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+["]""", re.DOTALL)
_ESCAPE: Final = re.compile(
    r"\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"
    r"|\\u(?![dD][89a-fA-F])[0-9a-fA-F]{4}|\\x[0-9a-fA-F]{2}|\\.",
    re.DOTALL,
)


class Literals:
    """Reads a text from a position on. The methods return JSON, and raise ValueError."""

    def __init__(self, text: str, at: int = 0) -> None:
        self._text, self.at = text, at

    def take(self, token: str) -> bool:
        """Skip white space, and `token` if it comes next."""
        self._match(_SPACE)
        found = self._text.startswith(token, self.at)
        if found:
            self.at += len(token)
        return found

    def expect(self, token: str) -> None:
        if not self.take(token):
            raise ValueError(f"expected {token} at {self.at}")

    def until(self, token: str) -> str:
        """Return the raw text before `token`, which is skipped."""
        start, end = self.at, self._text.index(token, self.at)
        self.at = end + len(token)
        return self._text[start:end]

    def value(self) -> str:
        if self.take("{"):
            return self.members(":", "}")
        if self.take("["):
            return f"[{self._items(self.value, ']')}]"
        if (string := self._string()) is not None:
            return string
        if not (scalar := self._match(_SCALAR)):
            raise ValueError(f"expected a value at {self.at}")
        return PYTHON_LITERALS.get(scalar, scalar)

    def members(self, separator: str, end: str) -> str:
        """Read an object, from after its opening bracket."""

        def member() -> str:
            key = self._string() or _dumps(self._match(_BARE_KEY))
            self.expect(separator)
            return f"{key}: {self.value()}"

        return f"{{{self._items(member, end)}}}"

    def _items(self, item: Callable[[], str], end: str) -> str:
        found: list[str] = []
        while not self.take(end):
            if found:
                self.expect(",")
            found.append(item())
        return ", ".join(found)

    def _string(self) -> str | None:
        if self.take(GEMMA_QUOTE):
            return _dumps(self.until(GEMMA_QUOTE))
        if not (quoted := self._match(_QUOTED)):
            return None
        return _dumps(_ESCAPE.sub(lambda found: _unescaped(found[0], quoted[0]), quoted[1:-1]))

    def _match(self, pattern: re.Pattern[str]) -> str:
        found = pattern.match(self._text, self.at)
        self.at = found.end() if found else self.at
        return found[0] if found else ""


def _unescaped(escape: str, quote: str) -> str:
    """As in Python, an unknown escape keeps its backslash."""
    if escape == r"\'" or (escape == r"\/" and quote == '"'):
        return escape[1]
    if len(escape) > 2 or escape[1] in '"\\bfnrt':
        return str(json.loads('"{}"'.format(escape.replace(r"\x", r"\u00"))))
    return escape


def _dumps(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
