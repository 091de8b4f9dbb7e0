"""Parses the text of finished tool calls into names and JSON arguments. Pure.

The grammar has already enforced the syntax and the schemas (coeld.engine.serving.text.grammars).
What both sides must agree on is defined here.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from coeld.engine.serving.text.argument_rules import ArgumentRules, Lark
from coeld.engine.serving.text.dialects import (
    END_PARAM,
    GEMMA,
    GEMMA_CALL,
    MINICPM,
    NAME,
    PARAM,
    Expected,
    syntax_of,
)
from coeld.engine.serving.text.literals import PYTHON_LITERALS, Literals
from coeld.engine.serving.text.schemas import Schema, alternatives, resolved
from coeld.engine.serving.text.strings import text_of
from coeld.wire.requests import Tool

SPACE: Final = r"[ \t\r\n]*"
FENCE: Final = rf"{SPACE}(```(json)?{SPACE})?"
"""Matches what may precede a call that has no marker."""
ARGUMENTS_FIRST: Final = ("{", '"arguments"', ":")
CDATA, END_CDATA = "<![CDATA[", "]]>"

_NAMED: Final = re.compile(r"(?:\[TOOL_CALLS\]|\A\s*)([^\[]+)(?:\[CALL_ID\]\w*)?\[ARGS\]")
_FUNCTION: Final = re.compile(r"<function=([^>]+)>\n")
_PARAMETER: Final = re.compile(r"<parameter=([^\n]*)>\n(.*?)\n</parameter>\n", re.DOTALL)
_WRAPPED_TEXT: Final = re.compile(f"(.*?){re.escape(END_CDATA)}{SPACE}{END_PARAM}", re.DOTALL)
_KEY: Final = re.compile(r'\s*[{,]\s*"(\w+)"\s*:\s*')
_RECIPIENT: Final = re.compile(r"to=functions\.([^\s<]+).*?<\|message\|>")
_DECODER: Final = json.JSONDecoder(parse_int=str, parse_constant=int)
"""`int` raises ValueError for NaN and Infinity."""


class Parsed(NamedTuple):
    """Holds one call."""

    name: str
    arguments: str
    """This is a JSON object, as the model wrote it."""


def name_first(tool: Tool) -> list[tuple[str, ...]]:
    """Return the JSON tokens with which a call of this tool can begin, up to its arguments."""
    name = json.dumps(tool.name, ensure_ascii=False)
    return [
        ("{", *typed, '"name"', ":", name, ",", key, ":")
        for typed in ((), ('"type"', ":", '"function"', ","))
        for key in ('"arguments"', '"parameters"')
    ]


def pattern_of(heads: Sequence[Sequence[str]]) -> str:
    """Return a regex, valid in Python and llguidance, for any of these sequences of JSON tokens."""
    return f"({'|'.join(SPACE.join(map(re.escape, head)) for head in heads)})"


def parse_calls(text: str, expected: Expected) -> list[Parsed]:
    """Return all calls in `text`, which begins with the first, or none if any is malformed."""
    schemas = {tool.name: tool.parameters for tool in expected.tools}
    calls = {
        "json": _json_calls(text),
        "named": _headed_calls(text, _NAMED),
        "harmony": _headed_calls(text, _RECIPIENT),
        "xml": _xml_calls(text, schemas),
        "python": _python_calls(text),
        "gemma": _gemma_calls(text),
        "params": _param_calls(text, schemas),
    }[syntax_of(text, expected.dialect)]
    try:
        found = list(calls)
        for call in found:  # typed values are copied as they were written
            _DECODER.decode(call.arguments)
    except (ValueError, KeyError, RecursionError):
        return []
    return found if all(one.name in schemas and one.arguments[0] == "{" for one in found) else []


def _json_at(text: str, start: int) -> tuple[str, int]:
    """Return the source of the JSON value at `start`, and its end. Numbers keep all their
    digits."""
    end = _DECODER.raw_decode(text, start)[1]
    return text[start:end], end


def _json_calls(text: str) -> Iterator[Parsed]:
    at = 0
    while (at := text.find("{", at)) >= 0:
        call, at = _json_at(text, at)
        fields, inside = {}, 0
        while key := _KEY.match(call, inside):
            fields[key[1]], inside = _json_at(call, key.end())
        arguments = fields.get("arguments") or fields["parameters"]
        yield Parsed(str(json.loads(fields["name"])), arguments)


def _headed_calls(text: str, header: re.Pattern[str]) -> Iterator[Parsed]:
    at = 0
    while head := header.search(text, at):
        arguments, at = _json_at(text, head.end())
        yield Parsed(head[1], arguments)


def _python_calls(text: str) -> Iterator[Parsed]:
    source, more = Literals(text), True
    source.until("[")
    while more:
        name = source.until("(").strip()
        if source.take("**"):
            yield Parsed(name, source.value())
            source.expect(")")
        else:
            yield Parsed(name, source.members("=", ")"))
        more = source.take(",")


def _gemma_calls(text: str) -> Iterator[Parsed]:
    source = Literals(text)
    source.take(GEMMA.openers[0])
    while source.take(GEMMA_CALL):
        yield Parsed(source.until("{"), source.members(":", "}"))
        source.take(GEMMA.closers[0])
        source.take(GEMMA.openers[0])


def _xml_calls(text: str, schemas: dict[str, Schema]) -> Iterator[Parsed]:
    at = 0
    while head := _FUNCTION.search(text, at):
        if text.startswith("{", head.end()):
            arguments, at = _json_at(text, head.end())
        else:
            arguments, at = _xml_arguments(text, head.end(), schemas[head[1]])
        at = text.index("</function>", at)
        yield Parsed(head[1], arguments)


def _xml_arguments(text: str, at: int, root: Schema) -> tuple[str, int]:
    members = []
    while parameter := _PARAMETER.match(text, at):
        name, value = parameter.groups()
        at = parameter.end()
        members.append(f"{_dumps(name)}: {_xml_value(value, _branches_of(name, root), root)}")
    return f"{{{', '.join(members)}}}", at


def _branches_of(name: str, root: Schema) -> list[Schema]:
    """Return the alternatives in the schema of a tool's parameter."""
    schema = resolved(root, root)
    declared = schema.get("properties", {}).get(name, schema.get("additionalProperties", True))
    return alternatives(declared, root)


def _param_calls(text: str, schemas: dict[str, Schema]) -> Iterator[Parsed]:
    source = Literals(text)
    while source.take(MINICPM.openers[0]):
        tool, members = source.until('">'), []
        while source.take(PARAM + NAME):
            name = source.until('">')
            value = _param_value(text, source, _branches_of(name, schemas[tool]), schemas[tool])
            members.append(f"{_dumps(name)}: {value}")
        if source.take(MINICPM.closers[0]):
            yield Parsed(tool, f"{{{', '.join(members)}}}")
        else:
            yield Parsed(tool, source.value())
            source.expect(MINICPM.closers[0])


def _param_value(text: str, source: Literals, branches: Sequence[Schema], root: Schema) -> str:
    """Read a value up to and including its closing tag, and return it as JSON."""
    wrapped = text.startswith(CDATA, source.at) and source.take(CDATA)
    if not _has_text(branches):
        value = source.value()
        if wrapped:
            source.expect(END_CDATA)
        source.expect(END_PARAM)
        return value
    if not wrapped:
        return _xml_value(source.until(END_PARAM), branches, root)
    if not (inside := _WRAPPED_TEXT.match(text, source.at)):
        raise ValueError(f"expected {END_CDATA} after {source.at}")
    source.at = inside.end()
    return _xml_value(inside[1], branches, root)


def _has_text(branches: Sequence[Schema]) -> bool:
    return {} in branches or any(map(text_of, branches))


def _xml_value(text: str, branches: Sequence[Schema], root: Schema) -> str:
    """Return the JSON for a parameter's text. Its schema decides whether 42 is a number or a
    string."""
    if not _has_text(branches):
        return PYTHON_LITERALS.get(text, text)
    others = [one for one in branches if not text_of(one)]
    if others and not any(text in one.get("enum", ()) for one in branches):
        source, rules = Literals(text), ArgumentRules(Lark(one_line=False), root)
        with suppress(ValueError, RecursionError):
            value = source.value()
            if not text[source.at :].strip() and any(rules.accepts(one, value) for one in others):
                return value
    return _dumps(text)


def _dumps(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
