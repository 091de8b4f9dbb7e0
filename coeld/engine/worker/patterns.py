"""Matches the patterns of JSON Schema, which are JavaScript's, with Python's `re`. Pure."""

import re
import unicodedata
from functools import partial
from typing import Final

_ESCAPE: Final = r"\\[pP]\{[^}]*\}|\\k<\w+>|\\."
_DIFFERING: Final = re.compile(rf"{_ESCAPE}|\[(?:\\.|[^\]\\])*\]|\(\?<(?=\w)|\$", re.DOTALL)
_CATEGORY: Final = re.compile(r"\{[CLMNPSZ][a-z]?\}")
_UNUSED: Final = "\U0010ffff"
"""This noncharacter keeps a class from being empty."""


def is_found(pattern: str, text: str) -> bool:
    """Raises re.error or ValueError for a pattern that Python cannot express."""
    translated = _DIFFERING.sub(partial(_translated, sorted({*text})), pattern)
    return re.search(translated, text, re.ASCII) is not None


def _translated(chars: list[str], match: re.Match[str]) -> str:
    piece = match[0]
    if piece.startswith("["):
        return re.sub(_ESCAPE, lambda escape: _members(chars, escape[0]) or escape[0], piece)
    if piece.startswith(r"\k<"):
        return f"(?P={piece[3:-1]})"
    if members := _members(chars, piece):
        return f"[{members}]"
    return {"$": r"\Z", "(?<": "(?P<"}.get(piece, piece)


def _members(chars: list[str], escape: str) -> str:
    """Spell out a class of Unicode, as far as it has any of `chars`. Other pieces give ""."""
    letter, name = escape[1:2], escape[2:]
    if letter in ("s", "S"):
        inside = {char for char in chars if char.isspace()}
    elif letter not in ("p", "P"):
        return ""
    elif _CATEGORY.fullmatch(name):
        inside = {char for char in chars if unicodedata.category(char).startswith(name[1:-1])}
    else:
        raise ValueError(escape)
    return re.escape("".join(c for c in chars if (c in inside) == letter.islower())) + _UNUSED
