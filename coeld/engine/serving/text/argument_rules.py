"""Builds lark rules for a tool's arguments, as JSON or as XML parameters, with keys in any order.

llguidance's own JSON grammar fixes the order of properties: a model that starts with a later one
could never write an earlier one. So objects are spelled out here as parametric rules, with one bit
per property already written. All other values are left to llguidance.
"""

import json
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from coeld.engine.serving.text.schemas import Schema, alternatives, constraints, resolved
from coeld.engine.serving.text.strings import ANY, either, literal, text_of
from coeld.engine.serving.text.validation import SchemaParts
from coeld.errors import BadRequest

if TYPE_CHECKING:
    from llguidance import LLTokenizer

PROPERTIES_MAX: Final = 64
"""A rule's parameter has this many bits."""
GRAMMAR_CHARS_MAX: Final = 16 << 20
"""Each value that is left to llguidance brings a copy of the definitions that it refers to."""
OBJECT: Final = {"type", "properties", "required", "additionalProperties"}
JSON_OPTIONS: Final = {
    "whitespace_flexible": False,
    "item_separator": ", ?",
    "key_separator": ": ?",
    "lenient": True,
    "json_allow_general_unicode_escapes": True,  # or a begun \u00 is forced into a control code
}
TERMINALS: Final = (
    r"GAP: /[ \t\n]{1,24}/",  # bounded, or a model could write whitespace for ever
    "COLON: /: ?/",
    r"RAW: /(?s:.*)/ & ~/(?s:.*)\n<\/parameter>(?s:.*)/",
    r'KEY: /[^"\\<>\x00-\x1f]+/',
)
END_PARAMETER: Final = r'"\n</parameter>\n"'


class Lark:
    """Collects the definitions of a grammar. Identical definitions share one name."""

    def __init__(self, one_line: bool) -> None:
        """With `one_line`, whitespace inside JSON (WS) is a single space."""
        self.lines = ["%llguidance {}", *TERMINALS, 'WS: " "' if one_line else "WS: GAP"]
        self._names: dict[tuple[str, str, str], str] = {}
        self._count = self._chars = 0

    def new_name(self, prefix: str = "r") -> str:
        self._count += 1
        return f"{prefix}{self._count}"

    def rule(self, body: str) -> str:
        return self._define("r", "", body)

    def terminal(self, body: str) -> str:
        return self._define("T", "", body)

    def lazy(self, body: str) -> str:
        """Define a lexeme that ends at its first match, and then wins over free text."""
        return self._define("r", "[lazy]", body)

    def _define(self, prefix: str, options: str, body: str) -> str:
        """Raises BadRequest."""
        key = prefix, options, body
        if key not in self._names:
            self._chars += len(body)
            if self._chars > GRAMMAR_CHARS_MAX:
                raise BadRequest(
                    f"tools: their grammar exceeds the limit of {GRAMMAR_CHARS_MAX} characters. "
                    "Offer fewer tools, or use fewer references in their schemas.",
                    "tools",
                )
            self._names[key] = self.new_name(prefix)
            self.lines.append(f"{self._names[key]}{options}: {body}")
        return self._names[key]


class ArgumentRules:
    """Adds the rules for one tool, whose schema llguidance accepts."""

    def __init__(self, lark: Lark, root: Schema) -> None:
        self._lark, self._root, self._parts = lark, root, SchemaParts(root)
        self._names: dict[str, str] = {}

    def as_json(self) -> str:
        return self._value(self._root)

    def as_xml(self) -> str:
        """Falls back to JSON for a schema that is more than a list of parameters."""
        schema = resolved(self._root, self._root)
        if is_simple_object(schema):
            return self._members(schema, self._parameter, "")
        return rf'{self.as_json()} "\n"'

    def _value(self, schema: Any) -> str:
        branches = alternatives(schema, self._root)
        key = json.dumps(branches)
        if key not in self._names:
            name = self._names[key] = self._lark.new_name()  # first, as schemas may be recursive
            body = either(self._branch(one) for one in branches if self._is_possible(one))
            self._lark.lines.append(f"{name}: {body}")
        return self._names[key]

    def _branch(self, schema: Schema) -> str:
        if is_simple_object(schema) and "properties" in schema:
            members = self._members(schema, self._property, '","')
            return f'"{{" {members} WS? "}}"'
        if self._is_simple_array(schema):
            item = f"WS? {self._value(schema['items'])}"
            return f'"[" ({item} ("," {item})*){"" if schema.get("minItems") else "?"} WS? "]"'
        whole = self._parts.standalone(schema) | {"x-guidance": JSON_OPTIONS}
        return self._lark.rule(f"%json {json.dumps(whole)}")

    def _is_simple_array(self, schema: Schema) -> bool:
        return (
            schema.keys() - {"minItems"} == {"type", "items"}
            and schema["type"] == "array"
            and schema.get("minItems", 0) <= 1
            and self._is_possible(schema["items"])
        )

    def _is_possible(self, schema: Any) -> bool:
        if schema is False:
            return False
        found = resolved(schema, self._root)
        return found.keys() <= {"type"} or not self._parts.problem(constraints(schema))

    def _members(self, schema: Schema, member: Callable[[str, Any], str], separator: str) -> str:
        """Match each property at most once, and every required one."""
        first, more = self._lark.new_name(), self._lark.new_name()
        properties = schema.get("properties", {})
        required = dict.fromkeys(schema.get("required", ()))
        options = [
            f"{member(literal(name), properties[name])} {more}::set_bit({bit}) %if bit_clear({bit})"
            for bit, name in enumerate(required | properties)
            if self._is_possible(properties[name])
        ]
        if self._is_possible(extra := schema.get("additionalProperties", True)):
            key = f"(KEY & ~{either(map(literal, properties))})" if properties else "KEY"
            options.append(f"{member(key, extra)} {more}::_")
        if not options:
            return '""'
        end = f'"" %if is_ones([0:{len(required)}])' if required else '""'
        for name, lead in (first, ""), (more, separator):
            body = "\n  | ".join([end, *(f"{lead} {option}" for option in options)])
            self._lark.lines.append(f"{name}::_: {body}")
        return f"{first}::0"

    def _property(self, key: str, schema: Any) -> str:
        quoted = self._lark.terminal(rf'"\"" {key} "\""')
        return self._lark.rule(f"WS? {quoted} COLON {self._value(schema)}")

    def _parameter(self, key: str, schema: Any) -> str:
        tag = self._lark.terminal(rf'"<parameter=" {key} ">\n"')
        return self._lark.rule(f"{tag} {self._parameter_value(schema)}")

    def _parameter_value(self, schema: Any) -> str:
        text, others = self._text_and_others(schema)
        options = [self._lark.terminal(f"({text} & RAW) {END_PARAMETER}")] if text else []
        if others:
            python = [word for one in others for word in self._python_constants(one)]
            options.append(f"{either([*map(self._value, others), *python])} {END_PARAMETER}")
        return either(options)

    def _text_and_others(self, schema: Any) -> tuple[str, list[Schema]]:
        """Return a lexeme for the values that are written as raw text, which is empty if there are
        none, and the alternatives that it does not cover."""
        possible = [one for one in alternatives(schema, self._root) if self._is_possible(one)]
        texts = [text for one in possible if (text := text_of(one))]
        if ANY in texts or {} in possible:
            return ANY, []
        return either(texts) if texts else "", [one for one in possible if not text_of(one)]

    def _python_constants(self, schema: Schema) -> list[str]:
        """Match those of True, False and None that the schema allows."""
        if schema.get("type") not in (None, "boolean", "null"):
            return []
        allowed = (
            v for v in (True, False, None) if self._is_possible({"allOf": [schema, {"const": v}]})
        )
        return [literal(str(value)) for value in allowed]

    def accepts(self, schema: Schema, source: str) -> bool:
        """Return whether a JSON text fits a part of the tool's schema."""
        from llguidance import LLMatcher

        if not self._is_possible(schema):
            return False
        start = f"start: {self._value(schema)}"
        matcher = LLMatcher(_bytes(), "\n".join([*self._lark.lines, start]), log_level=0)
        return matcher.consume_tokens([*source.encode()]) and matcher.is_accepting()


@cache
def _bytes() -> "LLTokenizer":
    from llguidance import LLTokenizer

    return LLTokenizer("byte")


def is_simple_object(schema: Schema) -> bool:
    names = schema.get("properties", {})
    return (
        schema.get("type") == "object"
        and schema.keys() <= OBJECT
        and len(names) <= PROPERTIES_MAX
        and all(name in names for name in schema.get("required", ()))
        and all(literal(name) == f'"{name}"' for name in names)
    )
