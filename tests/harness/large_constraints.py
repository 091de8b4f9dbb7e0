"""Builds schemas, grammars and regular expressions that are deep or wide by any amount."""

from collections.abc import Callable
from typing import Any

from tests.harness.chat_requests import STRING

Schema = dict[str, Any]


def ref(index: int) -> Schema:
    return {"$ref": f"#/$defs/d{index}"}


def record_of(properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": [*properties]}


def linked(count: int, link: Callable[[Schema], Schema], last: Schema = STRING) -> Schema:
    """Return a chain of definitions; `link` makes each from a reference to the next."""
    definitions = {f"d{at}": link(ref(at + 1)) for at in range(count)}
    return ref(0) | {"$defs": definitions | {f"d{count}": last}}


def chain(count: int, last: Schema = STRING) -> Schema:
    """Its depth is twice `count`, plus 2."""
    return linked(count, lambda one: record_of({"a": one}), last)


def doubling(count: int) -> Schema:
    """The keyword beside each reference makes llguidance copy the target."""
    copied = {"type": "object"}
    return linked(count, lambda one: record_of({"a": copied | one, "b": copied | one}), copied)


def wide_object(count: int) -> Schema:
    return {"type": "object", "properties": {f"p{at}": {**STRING} for at in range(count)}}


def many_references(count: int, missing: int = 0) -> Schema:
    definitions = {f"d{at}": record_of({f"a{at}": {**STRING}}) for at in range(count)}
    properties = {f"p{at}": ref(at) for at in range(count + missing)}
    return {"type": "object", "properties": properties, "$defs": definitions}


def gbnf_chain(count: int) -> str:
    rules = "".join(f'r{at} ::= "w{at} " r{at + 1}\n' for at in range(count))
    return f'root ::= r0\n{rules}r{count} ::= "."\n'


def recursive_gbnf_chain(count: int) -> str:
    rules = "".join(f'r{at} ::= "(" r{at + 1} ")" | "x" root\n' for at in range(count))
    return f'root ::= r0\n{rules}r{count} ::= "."\n'


def lark_chain(count: int) -> str:
    return gbnf_chain(count).replace(" ::=", ":").replace("root", "start")


def words(count: int) -> list[str]:
    return [f"w{at}." for at in range(count)]


def _alternatives(count: int) -> str:
    return " | ".join(f'"{word}"' for word in words(count))


SHAPES: dict[str, tuple[str, Callable[[int], Any], int, int]] = {
    "chain": ("json_schema", chain, 449, 450),
    "chain of unions": (
        "json_schema",
        lambda count: linked(count, lambda one: {"anyOf": [one, {"type": "null"}]}),
        449,
        450,
    ),
    "doubling": ("json_schema", doubling, 13, 14),
    "properties": ("json_schema", wide_object, 4096, 4097),
    "required": ("json_schema", lambda count: {"required": words(count)}, 4096, 4097),
    "one of the properties": (
        "json_schema",
        lambda count: wide_object(count) | {"minProperties": 1},
        180,
        190,
    ),
    "references": ("json_schema", many_references, 4096, 4097),
    "branches": (
        "json_schema",
        lambda count: {"anyOf": [{"const": word} for word in words(count)]},
        29_999,
        30_000,
    ),
    "enum": ("json_schema", lambda count: {"enum": words(count)}, 99_999, 100_000),
    "patterns of keys": (
        "json_schema",
        lambda count: {"patternProperties": {f"^p{at}$": True for at in range(count)}},
        100,
        101,
    ),
    "GBNF chain": ("grammar", gbnf_chain, 1498, 1499),
    "recursive GBNF chain": ("grammar", recursive_gbnf_chain, 1498, 1499),
    "Lark chain": ("grammar", lark_chain, 1498, 1499),
    "alternatives": ("grammar", lambda count: f"start: {_alternatives(count)}", 20_000, 20_001),
    "word list": (
        "grammar",
        lambda count: f"root ::= word\nword ::= {_alternatives(count)}",
        49_000,
        50_000,
    ),
    "sequence": ("grammar", lambda count: "root ::= " + '"a"? ' * count, 2000, 2001),
    "repetitions": ("regex", lambda count: "ab?" * count, 2000, 2001),
    "classes": ("regex", lambda count: r"\w" * count, 10_000, 10_001),
}
"""Each has the kind of its format, its builder, and a count within and one past the limits."""


def request_fields(shape: str, count: int) -> dict[str, Any]:
    """Return the fields of an OpenAI request that has this shape as its format."""
    kind, build, *_ = SHAPES[shape]
    return {kind: build(count)}
