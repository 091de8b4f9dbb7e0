"""Makes a chat template show all that a tool's schema demands. Pure.

The templates of Gemma 4 and gpt-oss print only some keywords, depending on the type and the place
of a subschema. The grammar enforces the others too, so the model would have to guess them. To find
them, a tool is rendered with a mark in place of each name and value. A tool whose marks are all
printed stays as it is. Otherwise its types are simplified, and what is still missing is appended to
the nearest description that the template prints.
"""

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any, Final

from msgspec.structs import replace

from coeld.engine.serving.text.inlining import as_text, inlined
from coeld.engine.serving.text.schemas import COMBINATORS, NESTED, Schema, mapped
from coeld.wire.requests import Tool

VALUES: Final = frozenset((
    "description", "enum", "const", "default", "minimum", "maximum", "exclusiveMinimum",
    "exclusiveMaximum", "multipleOf", "minLength", "maxLength", "pattern", "format", "minItems",
    "maxItems", "minProperties", "maxProperties",
))  # fmt: skip
"""The model has to see the values of these keywords."""
TYPES: Final[dict[type, str]] = {
    str: "string", bool: "boolean", int: "integer", float: "number", list: "array", dict: "object",
}  # fmt: skip
KEYWORD_NAMES: Final = ("description", "type", "properties", "required", "nullable")
"""Early templates of Gemma 4 omit parameters with these names."""
MARKS: Final = range(0x20000, 0x2A6D6)
"""A mark begins with one of these rare ideographs, which no filter of a template changes."""
PROBE: Final = "coeld_probe"

Render = Callable[[Tool], str]
"""Returns a prompt that offers one tool, or "" if the template fails."""


class ToolPrinter:
    """Adapts tools to one template."""

    def __init__(self, render: Render) -> None:
        self._render = render
        self._combinators = frozenset(k for k in COMBINATORS if not self._prints(_using(k)))
        """The template omits these."""
        deep = _holding({"type": "integer", "prefixItems": [{"minimum": PROBE}]})
        self._prints_all = not self._combinators and self._prints(deep)
        probe = {"type": "string", "enum": [PROBE]}
        self._names = {name for name in KEYWORD_NAMES if not self._prints(_holding(probe, name))}
        """The template omits parameters with these names."""
        kinds = product((*TYPES.values(), "any"), (False, True))
        self._nullable = {kind for kind in kinds if self._prints_nullable(*kind)}
        """The template prints `nullable` for these types, without and with an enum."""

    def adapted(self, tool: Tool) -> Tool:
        """Return the tool as the template has to get it. Raises RecursionError."""
        if self._prints_all:
            return tool
        if self._combinators:
            tool = replace(tool, parameters=inlined(tool.parameters, self._combinators))
        completed = self._completed(tool)
        simplified = replace(tool, parameters=mapped(tool.parameters, _with_plain_type))
        return completed if tool in (completed, simplified) else self._completed(simplified)

    def _completed(self, tool: Tool) -> Tool:
        marks = map(chr, MARKS)
        try:
            marked = mapped(tool.parameters, lambda part, _: _marked(part, marks))
        except OverflowError:  # with that many names and values, it fills any context
            return tool
        if not (prompt := self._render(Tool(name="f", parameters=marked))):
            return tool
        omissions = _Omissions({*prompt}, self._names, self._nullable)
        parameters, omitted = omissions.split(tool.parameters, marked)
        if str(omitted.get("description")) in tool.description:
            omitted.pop("description", None)
        description = _described(tool.description, omitted) if omitted else tool.description
        return replace(tool, description=description, parameters=parameters)

    def _prints(self, schema: Schema) -> bool:
        return PROBE in self._render(Tool(name="f", parameters=schema))

    def _prints_nullable(self, kind: str, has_enum: bool) -> bool:
        schema: Schema = {"type": kind} | ({"enum": ["a"]} if has_enum else {})
        tools = (
            Tool(name="f", parameters=_holding(schema | more)) for more in ({}, {"nullable": True})
        )
        return len({*map(self._render, tools)}) > 1


def _holding(schema: Schema, name: str = "p") -> Schema:
    return {"type": "object", "properties": {name: schema}}


def _using(keyword: str) -> Schema:
    """Return a schema in which only this keyword leads to PROBE."""
    target = {"type": "string", "enum": [PROBE]}
    if keyword == "$ref":
        return _holding({keyword: "#/$defs/p"}) | {"$defs": {"p": target}}
    return _holding({keyword: [target]})


def _with_plain_type(schema: Schema, _path: str) -> Schema:
    """Give a subschema one type, if it has only one besides null, and an enum for a constant."""
    if "const" in schema:
        schema["enum"] = [schema.pop("const")]
    values, given = schema.get("enum"), schema.get("type")
    if isinstance(values, list):
        kinds = {TYPES.get(type(one), "null") for one in values}
    elif isinstance(given, list):
        kinds = {*map(str, given)}
    else:
        kinds = {"object"} if "properties" in schema else {"array"} if "items" in schema else set()
    if isinstance(given, str) or len(others := kinds - {"null"}) != 1:
        return schema
    if "null" in kinds:
        schema["nullable"] = True
    if isinstance(values, list):
        schema["enum"] = [one for one in values if one is not None]
    return schema | {"type": others.pop()}


def _marked(schema: Schema, marks: Iterator[str]) -> Schema:
    """Replace a subschema's names and values by marks, and give it a description. The marks are as
    long as what they replace, because gpt-oss's template omits long types. Raises
    OverflowError if there are too few."""

    def mark(value: Any) -> str:
        if not (first := next(marks, "")):
            raise OverflowError
        return first.ljust(len(str(value)), "x")

    schema.setdefault("description", "")
    for key in VALUES & schema.keys():
        value = schema[key]
        is_enum = key == "enum" and isinstance(value, list) and value
        schema[key] = [mark(value[0]), *value[1:]] if is_enum else mark(value)
    if isinstance(properties := schema.get("properties"), dict):
        names = {name: mark(name) for name in properties}
        schema["properties"] = {names[name]: one for name, one in properties.items()}
        if isinstance(required := schema.get("required"), list):
            schema["required"] = [names.get(str(name), name) for name in required]
    return schema


class _Omissions:
    """Compares a schema with the prompt for its marked copy."""

    def __init__(self, chars: set[str], names: set[str], nullable: set[tuple[str, bool]]) -> None:
        self._chars, self._names, self._nullable = chars, names, nullable

    def split(self, schema: Any, marked: Any) -> tuple[Any, Schema]:
        """Return the schema with what is omitted in its fields' descriptions, and the omitted
        keywords that no description has taken."""
        if not isinstance(schema, dict):
            return schema, {}
        kept, omitted = dict(schema), Schema()
        for key, value in schema.items():
            if key == "properties" and isinstance(value, dict):
                kept[key], more = self._split_properties(schema, marked[key])
                omitted |= more
            elif key == "items" and schema.get("type") == "array" and isinstance(value, dict):
                kept[key], within = self.split(value, marked[key])
                omitted |= {key: within} if within else {}
            elif not self._is_shown(schema, key, marked[key]):
                omitted[key] = value if key in VALUES else _untitled({key: value})[key]
        return kept, omitted

    def _split_properties(self, schema: Schema, marked: Schema) -> tuple[Schema, Schema]:
        kept, omitted, unnamed = dict(schema["properties"]), Schema(), set[str]()
        for (name, field), (mark, twin) in zip(kept.items(), marked.items(), strict=True):
            if name in self._names or not self._has(mark):
                omitted[name] = _untitled(field)
                unnamed.add(name)
                continue
            kept[name], within = self.split(field, twin)
            if within and self._has(twin["description"]):
                description = _described(field.get("description"), within)
                kept[name] = kept[name] | {"description": description}
            elif within:
                omitted[name] = within
        given = schema.get("required")
        required = [one for one in given if str(one) in unnamed] if isinstance(given, list) else []
        rest = {"properties": omitted, "required": required}
        return kept, {key: value for key, value in rest.items() if value}

    def _is_shown(self, schema: Schema, key: str, marked: Any) -> bool:
        value = schema[key]
        if key in VALUES:
            says_nothing = (key, value) == ("default", None) or (key == "description" and not value)
            return says_nothing or self._has(marked[0] if isinstance(marked, list) else marked)
        if key == "nullable" and value:
            kind = schema.get("type") if schema.get("type") in [*TYPES.values()] else "any"
            return (kind, "enum" in schema) in self._nullable
        if key == "patternProperties" and isinstance(value, dict):
            return self._is_whole([*value.values()], [*marked.values()])
        return key not in NESTED or self._is_whole(value, marked)

    def _is_whole(self, schema: Any, marked: Any) -> bool:
        """Return whether a subschema, or each of a list, is printed without any omission."""
        if isinstance(schema, list):
            return all(map(self._is_whole, schema, marked))
        if not (schema and isinstance(schema, dict)):
            return True
        return self._has(marked["description"]) and self.split(schema, marked) == (schema, {})

    def _has(self, mark: str) -> bool:
        return mark[0] in self._chars


def _described(description: Any, omitted: Schema) -> str:
    return f"{description} ({as_text(omitted)})" if description else as_text(omitted)


def _untitled(schema: Any) -> Any:
    """Titles, which generators derive from the names, would only cost tokens."""
    return mapped(schema, lambda part, _: {key: one for key, one in part.items() if key != "title"})
