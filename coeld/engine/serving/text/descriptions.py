"""Shows the model what the schema of its answer says about the fields. Pure.

A grammar enforces a schema, but tells the model nothing. So a list of the fields is appended to the
last message, which leaves the cached prefix before it as it is. The list is much shorter than the
schema's JSON.
"""

import json
from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace

from coeld.engine.serving.text.history import Messages, with_postscript
from coeld.engine.serving.text.schemas import NESTED, Schema, target_of
from coeld.wire.requests import GenerationRequest

CHOICES_MAX: Final = 32
"""A longer enum is left to the grammar."""
INDENT_MAX: Final = 8
NAME_CHARS_MAX: Final = 64
"""These two keep the list's size proportional to the schema's."""
SEARCHED_CHARS_MAX: Final = 1 << 28
"""This limits the work of looking for all descriptions in the messages."""


def with_descriptions(ask: GenerationRequest) -> GenerationRequest:
    """Return the request with the fields in its last message, if the model has to be told of them.
    Raises RecursionError."""
    if not (ask.messages and ask.form and isinstance(ask.form.value, dict)):
        return ask
    if ask.schema_descriptions is False or (ask.tools and ask.tool_choice == "required"):
        return ask
    outline = _Outline(ask.form.value, ask.description_chars_max)
    if not outline.descriptions or _contain(ask.messages, outline.descriptions | outline.names):
        return ask
    return replace(ask, messages=tuple(with_postscript(ask.messages, outline.text)))


def _contain(messages: Messages, texts: set[str]) -> bool:
    """Clients paste a schema as JSON, as Python prints it, or as prose."""
    prompt = "\n".join(one.content for one in messages)
    return len(prompt) * len(texts) <= SEARCHED_CHARS_MAX and all(
        any(spelling in prompt for spelling in _spellings(text)) for text in texts
    )


def _spellings(text: str) -> Iterator[str]:
    yield text
    for quoted in json.dumps(text), json.dumps(text, ensure_ascii=False), repr(text):
        yield quoted[1:-1]


class _Outline:
    """Writes a schema as a nested list. The schema may be invalid: it is checked later."""

    def __init__(self, root: Schema, chars_max: int | None) -> None:
        self._root, self._chars_max = root, chars_max
        self._first_use: dict[int, str] = {}
        """Maps the id of each subschema to the field under which it is written out."""
        self.names: set[str] = set()
        self.descriptions: set[str] = set()
        about, lines = self._field("the whole answer", root, 0)
        head = "Answer in JSON with these fields:" if lines else "Answer in JSON."
        self.text = "\n".join(filter(None, (about, head, *lines)))

    def _field(self, name: str, schema: Any, depth: int) -> tuple[str, list[str]]:
        """Return what is said about a field, and the lines of the fields within it."""
        if not isinstance(schema, dict):
            return "", []
        if id(schema) in self._first_use:
            return f"(same form as {self._first_use[id(schema)]})", []
        self._first_use[id(schema)] = name[:NAME_CHARS_MAX]
        remarks, lines = [*self._remarks(schema)], []
        for key, value in _members(schema, "properties").items():
            self.names.add(key)
            about, inner = self._field(key, value, depth + 1)
            lines += [f"{'  ' * min(depth, INDENT_MAX)}- {key}{about and ': '}{about}", *inner]
        for part in self._parts(schema):
            about, inner = self._field(name, part, depth)
            remarks.append(about)
            lines += inner
        return " ".join(filter(None, remarks)), lines

    def _remarks(self, schema: Schema) -> Iterator[str]:
        if isinstance(description := schema.get("description"), str) and description.strip():
            self.descriptions.add(description.strip())
            yield _shortened(description.strip(), self._chars_max)
        choices = [schema["const"]] if "const" in schema else schema.get("enum")
        if isinstance(choices, list) and 0 < len(choices) <= CHOICES_MAX:
            yield f"({' or '.join(json.dumps(one, ensure_ascii=False) for one in choices)})"

    def _parts(self, schema: Schema) -> Iterator[Any]:
        """Yield the subschemas that have no name of their own."""
        yield target_of(schema.get("$ref"), self._root)
        yield from _members(schema, "patternProperties").values()
        for value in map(schema.get, NESTED):
            yield from value if isinstance(value, list) else [value]


def _shortened(text: str, chars_max: int | None) -> str:
    if chars_max is None or len(text) <= chars_max:
        return text
    return text[:chars_max].rsplit(maxsplit=1)[0] + "..."


def _members(schema: Schema, keyword: str) -> Schema:
    return members if isinstance(members := schema.get(keyword), dict) else {}
