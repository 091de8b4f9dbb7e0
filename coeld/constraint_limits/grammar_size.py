"""Checks the depth and size of a grammar in GBNF or Lark in linear time, before anything compiles
it. The grammar may be invalid: its errors are left to llguidance."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from coeld.constraint_limits import limits
from coeld.constraint_limits.graphs import post_order
from coeld.constraint_limits.regex_size import CLASS, SequenceCounter
from coeld.constraint_limits.schema_size import SchemaCounter

IS_LARK: Final = re.compile(r"^[^\S\n]*(?:%llguidance\b|start\s*:)", re.MULTILINE)
"""llguidance's own test takes quadratic time for blank lines."""
STRING: Final = r'"(?:[^"\\]++|\\.)*+"?'
COUNT: Final = r"\{[\d\s,]++\}"
SHARED: Final = rf"(?P<line>[\r\n]\s*|%lark\b)|{COUNT}|(?P<name>[\w-]+)|(?P<operator>[()|\[\]])"
GBNF: Final = re.compile(
    rf"\#[^\r\n]*|(?P<literal>{STRING}|{CLASS}|\.)|(?P<defines>::=)|{SHARED}", re.DOTALL
)
LARK: Final = re.compile(
    rf"(?:\#|//)[^\n]*|(?P<literal>{STRING}|<[^<>\s]+>)|(?P<regex>/(?:[^/\\]++|\\.)++/?)"
    rf"|(?P<json>%(?:json|regex|llguidance)\s*)|::|(?P<defines>:)|{SHARED}",
    re.DOTALL,
)
BRACKETS: Final = {"[": "(", "]": ")"}

Symbol = tuple[str, str]
"""This is the name of a group in GBNF or LARK, and its text."""


@dataclass
class _Rule:
    literals: set[str] = field(default_factory=set)
    references: dict[str, int] = field(default_factory=dict)
    """Maps each name that the rule uses to the most brackets around it."""


def check_grammar(text: str, schemas: SchemaCounter) -> None:
    """`schemas` gets those within the grammar, and its regular expressions. Raises PastLimit."""
    limits.CHARACTERS.check(len(text))
    is_lark = bool(IS_LARK.search(text))
    rules = _rules(_symbols(text, LARK if is_lark else GBNF, schemas))
    depths: dict[str, int] = {}
    terminals: set[str] = set()
    literals: set[str] = set()
    for name in post_order(["start", "root", *rules], lambda one: rules[one].references):
        references = rules[name].references
        below = (depths.get(one, 0) + brackets for one, brackets in references.items())
        depths[name] = 1 + max(below, default=0)
        limits.GRAMMAR_DEPTH.check(depths[name])
        if name.isupper() if is_lark else (name != "root" and references.keys() <= terminals):
            terminals.add(name)
        else:
            literals |= rules[name].literals
    limits.LITERALS.check(len(literals) + len(terminals))


def _symbols(text: str, syntax: re.Pattern[str], schemas: SchemaCounter) -> Iterator[Symbol]:
    at = count = 0
    while found := syntax.search(text, at):
        at, kind = found.end(), found.lastgroup
        count += kind != "line"
        limits.SYMBOLS.check(count)
        if kind == "json":
            try:
                value, at = json.JSONDecoder().raw_decode(text, at)
            except (ValueError, RecursionError):
                return
            schemas.add(value if isinstance(value, dict) else {})
        elif kind == "regex":
            schemas.regexes.add(found[0])
        if kind:
            yield kind, BRACKETS.get(found[0], found[0])


def _rules(symbols: Iterator[Symbol]) -> defaultdict[str, _Rule]:
    rules = defaultdict[str, _Rule](_Rule)
    for name, body in _definitions(symbols):
        rule, sequence = rules[name], SequenceCounter()
        for kind, text in body:
            sequence.add(text if kind == "operator" else kind)
            if kind == "name":
                rule.references[text] = max(rule.references.get(text, 0), sequence.nesting)
            elif kind != "operator":
                rule.literals.add(text)
    return rules


def _definitions(symbols: Iterator[Symbol]) -> Iterator[tuple[str, list[Symbol]]]:
    """Yield each rule's name and body. The name is the first symbol on the line of its colon."""
    name, line_start, brackets = "", 0, 0
    body: list[Symbol] = []
    for kind, text in symbols:
        if kind == "line":
            line_start = len(body)
        elif kind != "defines":
            brackets += (text == "(") - (text == ")")
            body.append((kind, text))
        elif not brackets and line_start < len(body):
            yield name, body[:line_start]
            name, body, line_start = body[line_start][1], [], 0
    yield name, body
