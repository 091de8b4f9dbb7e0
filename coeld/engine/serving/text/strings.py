"""Translates the schema of a string into a lark lexeme for its text without JSON's quotes. Pure.

llguidance enforces `format` and `pattern` on JSON only, but most templates print strings raw.
"""

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from json.encoder import encode_basestring
from typing import Final

from coeld.engine.serving.text.schemas import COMBINATORS, Schema

ANY: Final = "/(?s:.*)/"

_HEX: Final = "[0-9A-Fa-f]"
_DATE: Final = r"\d{4}-((0[1-9]|1[0-2])-(0[1-9]|[12]\d)|(0[13-9]|1[0-2])-30|(0[13578]|1[02])-31)"
_CLOCK: Final = r"([01]\d|2[0-3]):[0-5]\d"
_TIME: Final = rf"{_CLOCK}:([0-5]\d|60)(\.\d+)?([Zz]|[+-]{_CLOCK})"
_HOURS: Final = r"T(\d+H(\d+M)?(\d+S)?|\d+M(\d+S)?|\d+S)"
_LABEL: Final = r"[A-Za-z\d]([A-Za-z\d-]{0,61}[A-Za-z\d])?"
_HOST: Final = rf"{_LABEL}(\.{_LABEL})*"
_ATOM: Final = r"[\w!#$%&'*+/=?^`{|}~-]+"
_OCTET: Final = r"(25[0-5]|(2[0-4]|1\d|[1-9])?\d)"
_URI_TEXT: Final = rf"([\w.~!$&'()*+,;=:@/?-]|%{_HEX}{{2}})*"


def _groups(most: int) -> str:
    """Match up to so many groups of an IPv6 address."""
    return f"({_HEX}{{1,4}}(:{_HEX}{{1,4}}){{0,{most - 1}}})?" if most else ""


FORMATS: Final = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}[Tt]{_TIME}",
    "duration": rf"P(\d+W|{_HOURS}|(\d+Y(\d+M)?(\d+D)?|\d+M(\d+D)?|\d+D)({_HOURS})?)",
    "hostname": _HOST,
    "email": rf"{_ATOM}(\.{_ATOM})*@{_HOST}",
    "ipv4": rf"{_OCTET}(\.{_OCTET}){{3}}",
    "ipv6": f"({_HEX}{{1,4}}:){{7}}{_HEX}{{1,4}}|"
    + "|".join(f"{_groups(before)}::{_groups(7 - before)}" for before in range(8)),
    "uuid": f"{_HEX}{{8}}(-{_HEX}{{4}}){{3}}-{_HEX}{{12}}",
    "uri": rf"[A-Za-z][A-Za-z\d+.-]*:(//\[({_HEX}|[:.])+\])?{_URI_TEXT}(#{_URI_TEXT})?",
}
"""llguidance knows the same formats, and also ignores others."""
_REGEX_ATOM: Final = re.compile(r"\\.|\[(?:\\.|[^\]\\])*\]|.", re.DOTALL)


def literal(text: str) -> str:
    return encode_basestring(text).replace("\x7f", r"\u007f")


def either(options: Iterable[str]) -> str:
    return f"({' | '.join(options)})"


def text_of(schema: Schema) -> str | None:
    """Match the strings of one of the `alternatives`. Returns None if it has none, or if they can
    only be written as JSON."""
    if schema.get("type") != "string" or schema.keys() & COMBINATORS:
        return None
    parts = []
    if "enum" in schema:
        if not (texts := [one for one in schema["enum"] if isinstance(one, str)]):
            return None
        parts.append(either(map(literal, texts)))
    if "const" in schema:
        parts.append(literal(str(schema["const"])))
    if (length := length_of(schema)) != "*":
        parts.append(f"/(?s:.{length})/")
    if schema.get("format") in FORMATS:
        parts.append(_regex(FORMATS[schema["format"]]))
    if "pattern" in schema:
        if (found := _searching(schema["pattern"])) is None:
            return None
        parts.append(found)
    return f"({' & '.join(parts)})" if parts else ANY


def length_of(schema: Schema) -> str:
    """Return a regex quantifier for the characters of a string."""
    bounds = f"{{{schema.get('minLength', 0)},{schema.get('maxLength', '')}}}"
    return "*" if bounds == "{0,}" else bounds


def _regex(pattern: str) -> str:
    from llguidance import regex_to_lark

    return f"/({regex_to_lark(pattern, 'dw')})/"


@lru_cache(maxsize=256)
def _searching(pattern: str) -> str | None:
    """Match the texts in which `pattern` is found, as JSON Schema defines it."""
    from llguidance import LLMatcher

    lexeme = either(
        f"{'' if '^' in atoms else ANY} {_regex(''.join(atoms))} {'' if '$' in atoms else ANY}"
        for atoms in _branches(pattern)
    )
    return None if LLMatcher.validate_grammar(f"start: TEXT\nTEXT: {lexeme}") else lexeme


def _branches(pattern: str) -> Iterator[list[str]]:
    """Split a regex at each | outside of groups."""
    atoms: list[str] = []
    depth = 0
    for atom in _REGEX_ATOM.findall(pattern):
        depth += (atom == "(") - (atom == ")")
        if atom == "|" and not depth:
            yield atoms
            atoms = []
        else:
            atoms.append(atom)
    yield atoms
