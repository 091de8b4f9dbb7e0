"""Builds lark rules for a tool's arguments as Python literals (LFM2) or in Gemma's notation. Pure.

llguidance enforces schemas on JSON only, so objects, arrays and strings are spelled out here. What
cannot be, such as `patternProperties`, must be written as JSON, which
coeld.engine.serving.text.literals reads in any place. So a schema is enforced as fully as for JSON
calls.
"""

import json
import re
from abc import ABC, abstractmethod
from functools import partial
from typing import Any, Final

from coeld.engine.serving.text.argument_rules import ArgumentRules, Lark, is_simple_object
from coeld.engine.serving.text.dialects import GEMMA_QUOTE
from coeld.engine.serving.text.literals import BARE_KEY
from coeld.engine.serving.text.schemas import Schema, resolved
from coeld.engine.serving.text.strings import ANY, FORMATS, either, length_of, literal, text_of

TYPES: Final = ("string", "number", "boolean", "null", "array", "object")
ARRAY: Final = {"type", "items", "minItems", "maxItems"}
PARENTHESIS: Final = '"(" '
"""The rule for the arguments of a Python call begins with this."""
REPEATS_MAX: Final = 1 << 30
"""Lark counts in 32 bits; no answer reaches a higher bound."""


class LiteralRules(ArgumentRules, ABC):
    """Implements what the two notations share, which is all but their strings."""

    @abstractmethod
    def _string(self, length: str) -> str:
        """Match any string; `length` is a regex quantifier for its characters."""

    @abstractmethod
    def _matching(self, lexeme: str) -> str:
        """Match the texts of a lexeme that can be quoted without escapes."""

    @abstractmethod
    def _constants(self, texts: list[str]) -> str | None:
        """Match one of these strings, or return None if they cannot be written."""

    @abstractmethod
    def _quoted(self, lexeme: str) -> str:
        """Match a lexeme that needs no escapes, in the notation's own quotes."""

    def _branch(self, schema: Schema) -> str:
        return self._spelled_out(schema) or super()._branch(schema)

    def _spelled_out(self, schema: Schema) -> str | None:
        kind = schema.get("type")
        if not schema:
            return either(self._value({"type": one}) for one in TYPES)
        if is_simple_object(schema):
            members = self._members(schema, partial(self._member, "COLON"), '","')
            return f'"{{" {members} WS? "}}"'
        if kind == "array" and schema.keys() <= ARRAY:
            return self._array(schema)
        if text := text_of(schema):
            return self._text(schema, text)
        python = self._python_constants(schema)
        return either([super()._branch(schema), *python]) if python else None

    def _text(self, schema: Schema, lexeme: str) -> str | None:
        if schema.keys() == {"type", "enum"}:
            return self._constants([one for one in schema["enum"] if isinstance(one, str)])
        if schema.keys() & {"enum", "const", "pattern"} or schema.get("format") in FORMATS:
            return either([self._matching(lexeme), super()._branch(schema)])
        return self._string(length_of(schema))

    def _array(self, schema: Schema) -> str | None:
        items, least = schema.get("items", True), int(schema.get("minItems", 0))
        most = int(min(schema.get("maxItems", REPEATS_MAX), REPEATS_MAX))
        if most < max(1, least) or not self._is_possible(items):
            return None
        item = self._lark.rule(f"WS? {self._value(items)}")
        bounds = f"{{{max(0, least - 1)},{most - 1 if most < REPEATS_MAX else ''}}}"
        more = "" if most == 1 else f'("," {item}){bounds}'
        return f'"[" ({item} {more}){"" if least else "?"} WS? "]"'

    def _member(self, separator: str, key: str, schema: Any) -> str:
        return self._lark.rule(f"WS? {either(self._keys(key))} {separator} {self._value(schema)}")

    def _keys(self, key: str) -> list[str]:
        """`key` is a declared name as a literal, or the lexeme for all undeclared ones."""
        keys = [self._lark.terminal(rf'"\"" {key} "\""')]
        if not key.startswith('"'):
            bare = self._lark.terminal(f"{key} & /{BARE_KEY}/")
            return [*keys, bare, self._quoted(f"({key} & /[^']+/)")]
        name = json.loads(key)
        native = self._constants([name])
        return [*keys, *filter(None, [native]), *([key] if re.fullmatch(BARE_KEY, name) else [])]


class PythonRules(LiteralRules):
    def arguments(self) -> str:
        """Match `(key=value, …)`, or `(**{…})` for a schema that is more than a list of
        parameters."""
        schema = resolved(self._root, self._root)
        if not is_simple_object(schema):
            return f'{PARENTHESIS}"**" {self._value(self._root)} ")"'
        members = self._members(schema, self._keyword, '","')
        return f'{PARENTHESIS}{members} WS? ")"'

    def _keyword(self, key: str, schema: Any) -> str:
        """A name is quoted only if it must be, so that `','` within a string begins none."""
        if key in self._keys(key):
            return self._lark.rule(f'WS? {key} "=" {self._value(schema)}')
        return self._member('"="', key, schema)

    def _string(self, length: str) -> str:
        """Line breaks may be raw. Where characters are counted, each escape stands for one."""
        escape = r"\\(?s:.)" if length == "*" else r"""\\['"\\nrt]"""
        return either(self._lark.terminal(rf"/{q}([^{q}\\]|{escape}){length}{q}/") for q in "'\"")

    def _matching(self, lexeme: str) -> str:
        return self._quoted(rf"""({lexeme} & /([^'\\]|\\[^'"\\bfnrtux])*/)""")

    def _constants(self, texts: list[str]) -> str:
        double = [literal(text) for text in texts]
        single = [
            "'{}'".format(one[1:-1].replace(r"\"", '"').replace("'", r"\'")) for one in double
        ]
        return self._lark.terminal(either(map(literal, double + single)))

    def _quoted(self, lexeme: str) -> str:
        quote = literal("'")
        return self._lark.terminal(f"{quote} {lexeme} {quote}")


class GemmaRules(LiteralRules):
    def __init__(self, lark: Lark, root: Schema, quote_token: int | None) -> None:
        """`quote_token` is None if the quote is no special token."""
        super().__init__(lark, root)
        self._quote_token = quote_token

    def arguments(self) -> str:
        return self._value(self._root)

    def _string(self, length: str) -> str:
        return self._matching(f"/(?s:.{length})/")

    def _matching(self, lexeme: str) -> str:
        """There are no escapes, so a string cannot contain the quote."""
        return self._quoted(f"({lexeme} & ~({ANY} {literal(GEMMA_QUOTE)} {ANY}))")

    def _constants(self, texts: list[str]) -> str | None:
        if any(GEMMA_QUOTE in text for text in texts):
            return None
        return self._quoted(either(map(literal, texts)))

    def _quoted(self, lexeme: str) -> str:
        if self._quote_token is None:
            return self._lark.terminal(f"{literal(GEMMA_QUOTE)} {lexeme} {literal(GEMMA_QUOTE)}")
        quote = f"<[{self._quote_token}]>"
        return self._lark.rule(f"{quote} {self._lark.terminal(lexeme)} {quote}")
