"""Builds lark rules for a tool's arguments as MiniCPM5 writes them. Pure.

Each is <param name="KEY">VALUE</param>. A string is raw text, and other values are Python or JSON
literals, since the chat template prints them with str(). Any value may be wrapped in CDATA.
"""

from collections.abc import Mapping
from typing import Any, Final

from coeld.engine.serving.text.argument_rules import Lark, is_simple_object
from coeld.engine.serving.text.calls import CDATA, END_CDATA, SPACE
from coeld.engine.serving.text.dialects import END_PARAM, MINICPM, NAME, PARAM
from coeld.engine.serving.text.literal_rules import PythonRules
from coeld.engine.serving.text.schemas import Schema, resolved
from coeld.engine.serving.text.strings import ANY, either, literal

OPENING, CLOSING = literal(CDATA), f"{literal(END_CDATA)} GAP?"
PLAIN: Final = f"{ANY} & ~({ANY} {literal(END_PARAM)} {ANY}) & ~({literal(CDATA)} {ANY})"
WRAPPED: Final = f"{ANY} & ~({ANY} {literal(END_CDATA)} /{SPACE}/ {literal(END_PARAM)} {ANY})"
"""These match the text that a parameter can hold without CDATA, and within it. A negation
alone would also match special tokens."""


class ParamRules(PythonRules):
    """Adds the rules for one tool."""

    def __init__(self, lark: Lark, root: Schema, marks: Mapping[str, int]) -> None:
        """`marks` has the ids of the tags that are special tokens."""
        super().__init__(lark, root)
        self._marks = marks

    def arguments(self) -> str:
        """Falls back to JSON for a schema that is more than a list of parameters."""
        schema = resolved(self._root, self._root)
        if is_simple_object(schema):
            return self._members(schema, self._param, "")
        return f"{self.as_json()} GAP?"

    def _param(self, key: str, schema: Any) -> str:
        name = self._lark.terminal(rf'{literal(NAME)} {key} "\">"')
        return self._lark.rule(f"{self._tag(PARAM)} {name} {self._content(schema)} GAP?")

    def _content(self, schema: Any) -> str:
        """Match a value and its closing tag."""
        text, others = self._text_and_others(schema)
        options = []
        if others:
            value = either(map(self._value, others))
            wrapped = f"{OPENING} {value} {CLOSING}"
            options.append(f"{either([value, wrapped])} {self._tag(END_PARAM)}")
        if text:
            wrapped = f"{OPENING} ({text} & {WRAPPED}) {CLOSING}"
            options.append(self._closed(either([f"{text} & {PLAIN}", wrapped])))
        tokens = [f"<[{self._marks[tag]}]>" for tag in MINICPM.tags if tag in self._marks]
        if tokens and text == ANY:
            options.append(self._wrapped_around(either(tokens)))
        return either(options)

    def _wrapped_around(self, token: str) -> str:
        """Match CDATA in which tags are their own tokens, as in a file with `<functional>`."""
        piece = self._lark.terminal(f"{WRAPPED} & ~({ANY} {literal(END_CDATA)} /{SPACE}/)")
        first = self._lark.terminal(f"{OPENING} {piece}")
        return f"{first} {token} ({piece} {token})* {self._closed(f'({WRAPPED}) {CLOSING}')}"

    def _closed(self, text: str) -> str:
        """Match a lexeme and the closing tag. If that is spelled out, it must be part of the
        lexeme, which would otherwise swallow its first characters."""
        value = self._lark.terminal(text)
        token = [f"{value} <[{self._marks[END_PARAM]}]>"] if END_PARAM in self._marks else []
        return either([*token, self._lark.terminal(f"{value} {literal(END_PARAM)}")])

    def _tag(self, tag: str) -> str:
        """Match a tag as its own token or spelled out."""
        token = [f"<[{self._marks[tag]}]>"] if tag in self._marks else []
        return either([*token, literal(tag)])
