"""Recognizes slips in the markup of a tool call, and mends those whose meaning is clear. Pure.

A grammar corrects most slips by forbidding them. It cannot correct one at the end of a string: the
markup that follows is valid text, or the text that follows is forbidden. Forcing the model on from
there gives a valid call that it never meant.
"""

import re
from collections.abc import Iterator
from difflib import SequenceMatcher
from typing import Final

from coeld.engine.serving.text.calls import CDATA, END_CDATA
from coeld.engine.serving.text.dialects import (
    END_PARAM,
    GEMMA_QUOTE,
    NAME,
    PARAM,
    Expected,
    syntax_of,
)
from coeld.engine.serving.text.schemas import resolved

END_PARAMETER: Final = "</parameter>"
RECENT_CHARS: Final = 400
"""The check after every token looks only at this much of the text."""
RESEMBLANCE_MIN: Final = 0.75
"""A text that has this share in common with a closing tag is taken for a misspelling of it."""

_XML_VALUE: Final = re.compile(r"<parameter=([^\n]*)>\n(.*)", re.DOTALL)
_XML_NEXT: Final = re.compile(
    r"<parameter=([^<>\n]+)>\n|</function>\s*</tool_call>\s*<tool_call>\s*<function="
)
_XML_END: Final = re.compile(r"(</function>\s*(</tool_call>\s*)?)?\Z")
_XML_TAGS: Final = ("<param", "</param", "<func", "</func", "<tool", "</tool")
_PARAM_VALUE: Final = re.compile(
    rf'{PARAM}{NAME}[^"]*">(?:<!\[CDATA\[(?P<wrapped>.*?)(?:\]\]>\s*{END_PARAM}|\Z)'
    rf"|(?P<plain>.*?)(?:{END_PARAM}|\Z))",
    re.DOTALL,
)
_QUOTED: Final = re.compile(
    rf"(?P<quote>(?P<raw>{re.escape(GEMMA_QUOTE)})|['\"])"
    r"(?P<body>(?(raw).*?|(?>(?:\\.?|(?!(?P=quote)).)*)))(?P<end>(?P=quote)|\Z)",
    re.DOTALL,
)
"""Matches a string in any notation. `end` is empty if it is still open. The atomic group stands for
`*+`, which Debian 12's Python 3.11.2 gets wrong after a lookahead."""
_INNER_QUOTE: Final = re.compile(r"(?<!\w)\\'|\\'(?!\w)|(?<=\b[bfr])\\'")
"""Matches an escaped quote that is no apostrophe."""


class UnclearCall(Exception):
    """The model has slipped, and the call that it meant is not certain."""


class Slips:
    """Judges the text of the calls of one answer. All methods raise UnclearCall."""

    def __init__(self, expected: Expected) -> None:
        self._dialect, self._required = expected.dialect, expected.required
        self._tools = {tool.name for tool in expected.tools}
        schemas = (resolved(tool.parameters, tool.parameters) for tool in expected.tools)
        self._keys = {key for schema in schemas for key in schema.get("properties", ())}

    def check_text(self, text: str, wanted: str) -> None:
        """The grammar forbids `wanted` outside of a call. Check that the text is no call that only
        lacks its opening marker. If a call is required, the model has to write it again anyway."""
        if self._required:
            return
        if wanted in self._dialect.closers and text.rstrip().endswith(("}", ")]", "</function>")):
            raise UnclearCall
        if wanted == GEMMA_QUOTE and text.endswith((":", "[", ",")):
            raise UnclearCall

    def after_token(self, text: str) -> str:
        """Return the text, mended if an open string has run on into the next parameter or call."""
        syntax = syntax_of(text, self._dialect)
        if syntax == "params" and END_PARAM in text[-4 * len(END_PARAM) :]:
            for found in _PARAM_VALUE.finditer(text):
                self._check_param(found)
        recent = max(0, len(text) - RECENT_CHARS)
        if syntax == "xml" and _XML_NEXT.search(text, recent) and (value := _open_xml(text)):
            for tag in _XML_NEXT.finditer(text, max(recent, value.start(2))):
                written = text[value.start(2) : tag.start()]
                meant = _without_closing_tag(written, value[1])
                if meant is None and (not tag[1] or tag[1] in self._keys):
                    meant = written[:-1] if written.endswith("\n") else None
                if meant is not None:
                    return _closed(value, meant, tag.start())
        return text

    def readings(self, text: str, wanted: str) -> Iterator[str]:
        """The grammar forbids `wanted`, which is empty for an end token. Yield what the model may
        mean by it and the text together. If this ends without an error, forbidding it is safe."""
        if not (wanted or self._required) and text.rstrip().endswith(self._dialect.openers):
            raise UnclearCall  # the model would have to invent a call
        syntax = syntax_of(text, self._dialect)
        if syntax == "xml":
            yield from _xml_readings(text, wanted)
        elif syntax == "params":
            yield from _param_readings(text, wanted)
        else:
            if syntax == "python" and wanted:
                yield from self._with_inner_quotes(text, wanted)
            yield from _literal_readings(text, text, wanted, complete=r"\}\s*\}\]?")

    def _with_inner_quotes(self, text: str, wanted: str) -> Iterator[str]:
        """LFM2's template does not escape quotes, so a string may go on after one."""
        if not (last := _last_string(text)) or not text.startswith("='", last.start() - 1):
            return
        mended = text + wanted
        while (string := _QUOTED.match(mended, last.start())) and string["end"]:
            body, rest = string["body"], mended[string.end() :]
            is_markup = re.match(r"\s*(\Z|,\s*(\Z|[\w)])|\)\s*(\Z|[,\]<])|\])", rest)
            if is_markup and len(_INNER_QUOTE.findall(body)) % 2 == 0:
                break
            before = re.search(r"(?:[,'] ?(\w+)|([\w.:/-]+)\(\w+)=\Z", body[-RECENT_CHARS:])
            if before and (before[1] in self._keys or before[2] in self._tools):
                raise UnclearCall
            mended = f"{mended[: string.start('end')]}\\'{rest}"
            yield mended
        if mended != text + wanted:
            raise UnclearCall

    def _check_param(self, found: re.Match[str]) -> None:
        """MiniCPM5 wraps text with markup in CDATA, so only that may hold tags."""
        if (plain := found["plain"]) is None:
            names = re.findall(rf'<(?:param|function){NAME}([^"]*)">', found["wrapped"])
            unclear = any(name in self._keys or name in self._tools for name in names)
        elif plain.startswith(("['", '["', "[{", "{")):
            unclear = False
        else:
            unclear = bool(re.search(f"<(param|function){NAME}", plain))
            unclear |= plain.endswith(END_CDATA) and found[0].endswith(END_PARAM)
        if unclear:
            raise UnclearCall


def _open_xml(text: str) -> re.Match[str] | None:
    """Return the key and the text of the last parameter, unless that is closed."""
    at = 0
    while value := _XML_VALUE.search(text, at):
        if (at := text.find(f"\n{END_PARAMETER}", value.start(2))) < 0:
            return value
    return None


def _closed(value: re.Match[str], meant: str, rest: int) -> str:
    return f"{value.string[: value.start(2)]}{meant}\n{END_PARAMETER}\n{value.string[rest:]}"


def _without_closing_tag(written: str, key: str) -> str | None:
    """Return the text before a misplaced or misspelled closing tag, or None if it has none."""
    written = written.rstrip()
    start = max(written.rfind("<"), written.rfind("\n") + 1)
    before, tag = written[:start], written[start:]
    if tag != f"</{key}>" and not _resembles(tag, END_PARAMETER):
        return None
    if f"<{tag.strip('</>')}" in before:  # the tag may be a part of the value
        raise UnclearCall
    return re.sub(r"\n[ \t]*\Z", "", before)


def _resembles(text: str, tag: str) -> bool:
    is_tag = len(text) < 2 * len(tag) and ("<" in text or ">" in text)
    return is_tag and SequenceMatcher(None, text, tag).ratio() >= RESEMBLANCE_MIN


def _xml_readings(text: str, wanted: str) -> Iterator[str]:
    if not (value := _open_xml(text)):
        _, closed, after = text.rpartition(f"\n{END_PARAMETER}")
        after = (after + wanted).strip()
        if closed and not any(tag.startswith(after[: len(tag)]) for tag in _XML_TAGS):
            raise UnclearCall  # the value itself has such a line, and goes on
        return
    end = _XML_END.search(text, value.start(2))
    assert end
    written = text[value.start(2) : end.start()]
    meant = _without_closing_tag(written, value[1])
    if meant is None and end[0]:
        meant = written.removesuffix("\n")
    if meant is not None and not re.search(r"\n</[a-z]*\Z", text):
        yield _closed(value, meant, end.start()) + wanted
        raise UnclearCall
    if not wanted or re.search(r"[^\n]</[a-z]*\Z", text):
        raise UnclearCall
    if "</" in wanted or wanted == "<":  # after a number or a URL, which cannot hold it
        yield text + wanted.replace("<", "\n<", 1)
    if written.startswith(("[", "{")):
        yield from _literal_readings(text, written, wanted, complete=r"[\]}]")


def _param_readings(text: str, wanted: str) -> Iterator[str]:
    values = [*_PARAM_VALUE.finditer(text)]
    if not values:
        return
    whole, plain = values[-1][0], values[-1]["plain"]
    if plain is None:
        if not (wanted or re.search(rf"\]\]>\s*{END_PARAM}\Z", whole)):
            raise UnclearCall
    elif not whole.endswith(END_PARAM):
        misspelled = _resembles(plain[-len(END_PARAM) :], END_PARAM)
        if not wanted or misspelled or CDATA[3:-1] in plain:
            raise UnclearCall
        if plain.startswith(("[", "{")):
            yield from _literal_readings(text, plain, wanted, complete=r"[\]}]")
            if (string := _last_string(plain)) and not string["end"]:
                yield text + wanted  # within quotes, a tag is text


def _last_string(text: str) -> re.Match[str] | None:
    return max(_QUOTED.finditer(text), key=lambda found: found.start(), default=None)


def _literal_readings(text: str, literals: str, wanted: str, complete: str) -> Iterator[str]:
    """`literals` is the end of the text that is JSON or the like. `complete` matches its last
    brackets."""
    string, recent = _last_string(literals), literals[-RECENT_CHARS:]
    if string and not string["end"]:
        if _lacks_closing_quote(string, wanted, complete):
            raise UnclearCall
        return
    if string and not literals[string.end() :].strip():
        goes_on = re.match(r"""\s*[^\s,=}\])"'<`]""", wanted)
        holds_markup = re.search(r"(, ?|[{\[]|[,{]\w+:)\Z", string["body"][-RECENT_CHARS:])
        is_key = literals[: string.start()].rstrip().endswith(("{", ",")) and not _in_list(literals)
        if holds_markup or (goes_on and not (is_key and wanted.lstrip().startswith(":"))):
            raise UnclearCall  # the last quote was not meant to end a string
    if re.search(r"[\]}], ?\[?\Z", recent) and wanted.lstrip().startswith(("[", "{")):
        raise UnclearCall  # a list lacks a bracket
    if re.search(r", ?\Z", recent) and re.match(r"""\s*["'\w]""", wanted) and _in_list(literals):
        raise UnclearCall  # the model is at the next key, and would have to invent an item
    if re.search(r"[{,] ?\w+\Z", recent) and wanted.startswith(("=", "'", '"')):
        raise UnclearCall  # an object lacks its closing brace, or a key its opening quote
    if wanted.strip() and text[-1].isspace():
        yield f"{text.rstrip()}, {wanted.lstrip()}"  # else only a closing bracket could follow


def _in_list(literals: str) -> bool:
    """Return whether the innermost open bracket is that of a list."""
    opened = ""
    for bracket in re.findall(r"[\[\]{}()]", _QUOTED.sub("", literals)):
        opened = opened + bracket if bracket in "[{(" else opened[:-1]
    return opened.endswith("[")


def _lacks_closing_quote(string: re.Match[str], wanted: str, complete: str) -> bool:
    """Return whether the model has left a string that is still open."""
    body = string["body"][-RECENT_CHARS:]
    if re.search(rf"{re.escape(string['quote'])}(\Z|[,}}\])])", wanted.rstrip()):
        return body.endswith((",", ", "))  # else it wants to end the string, but too early
    if line := re.match(r"(.*?)[\n\t\\]", wanted):  # usually it only forgot an escape
        return "\n" in wanted and bool(re.search(rf"{complete}\Z", body + line[1]))
    return not wanted or body.endswith((",", ")", "]", "}"))
