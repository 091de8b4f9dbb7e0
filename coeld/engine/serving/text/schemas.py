"""Turns a client's JSON schema into one that llguidance can enforce, or says why there is none."""

import json
from collections.abc import Callable, Collection, Iterator
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final
from urllib.parse import unquote

from msgspec.structs import replace

from coeld.engine.serving.text.unsafe_numbers import is_costly_divisor, unsafe_number
from coeld.errors import BadRequest
from coeld.wire.requests import Tool

Schema = dict[str, Any]

MAPS: Final = ("properties", "patternProperties", "$defs", "definitions")
COMBINATORS: Final = frozenset(("anyOf", "oneOf", "allOf", "$ref"))
NESTED: Final = ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf")
ENFORCED: Final = frozenset((
    *NESTED, "$ref", "type", "enum", "const", "properties", "patternProperties", "required",
    "minProperties", "maxProperties", "additionalItems", "minItems", "maxItems", "minLength",
    "maxLength", "pattern", "format", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum",
    "multipleOf",
))  # fmt: skip
"""These keywords constrain generation."""
SEARCHED_MAX: Final = 500
"""At most this many subschemas are compiled one by one to locate an error."""
UNQUOTED: Final = str.maketrans("", "", '"\\')
INLINED_FACTOR: Final = 8
"""A schema may grow by this factor when its references are replaced by their targets."""
CACHED_CHARS_MAX: Final = 2048


def mapped(schema: Any, change: Callable[[Schema, str], Schema], path: str = "#") -> Any:
    """Return a copy with `change(subschema, path)` applied to every subschema, innermost first."""
    if isinstance(schema, list):
        return [mapped(one, change, f"{path}/{index}") for index, one in enumerate(schema)]
    if not isinstance(schema, dict):
        return schema
    copy = dict(schema)
    for key, value in schema.items():
        if key in NESTED:
            copy[key] = mapped(value, change, f"{path}/{key}")
        elif key in MAPS and isinstance(value, dict):
            copy[key] = {k: mapped(v, change, f"{path}/{key}/{k}") for k, v in value.items()}
    return change(copy, path)


def enforceable(schema: Any, strict: bool, param: str, subject: str) -> Schema:
    """Return the schema to generate by. Unless `strict`, unsupported patterns and keywords are
    ignored. Raises BadRequest for `param`, naming `subject`, the place in the schema and the
    cause."""
    found: Schema = _closed(schema) if isinstance(schema, dict) else {"allOf": [schema]}
    if not strict:
        found = mapped(found, _without_unsupported)
    if cause := problem(found, strict):
        place, cause = next(_problems(found, strict), ("#", cause))
        raise BadRequest(
            f"{param}: {subject} cannot be enforced at {place}: {cause}. Change the schema"
            f"{' or turn strict off' if strict else ''}.",
            param,
        )
    return found


def best_effort(schema: Schema) -> Schema:
    """Return a schema for a tool's arguments, in which what cannot be enforced accepts any
    value."""
    root = mapped(_closed(schema), _without_unsupported)
    if problem(root):
        root = mapped(root, lambda part, _: {} if problem(standalone(part, root)) else part)
    return root if root and not problem(root) else {"type": "object"}


def problem(schema: Schema, strict: bool = False) -> str:
    """Return why llguidance rejects a schema, or an empty text if it does not."""
    if cause := unsafe_number(schema):
        return cause
    grammar = {"json_schema": schema | {"x-guidance": {"lenient": not strict}}}
    source = json.dumps({"grammars": [grammar]})
    validate = _validate_cached if len(source) <= CACHED_CHARS_MAX else validate_grammar
    return cause_of(validate(source))


def validate_grammar(source: str) -> str:
    from llguidance import LLMatcher

    return LLMatcher.validate_grammar(source)


_validate_cached: Final = lru_cache(maxsize=1024)(validate_grammar)
"""Clients send the same tools with every request."""


def cause_of(error: str) -> str:
    """Return the informative line of an llguidance error; for a regex it is not the first."""
    lines = error.splitlines() or [""]
    line = next((line for line in lines if line.startswith("error: ")), lines[0])
    return line.removeprefix("error: ")[:300].rstrip(".")


def constraints(schema: Any) -> Schema:
    """Return the schema without annotations and ignored keywords."""
    if not isinstance(schema, dict):
        return {} if schema is True else {"allOf": [schema]}
    return {key: value for key, value in schema.items() if key in ENFORCED}


def standalone(part: Schema, root: Schema) -> Schema:
    """Return a subschema whose references into `root` still resolve."""
    if "$ref" not in json.dumps(part):
        return part
    definitions = {"root": {key: one for key, one in root.items() if key != "$id"}}
    return dict(mapped(part | {"$defs": definitions}, _rebased))


def resolved(schema: Any, root: Schema) -> Schema:
    """Return the constraints of a subschema, or of its target if it is only a local reference."""
    found = constraints(schema)
    target = target_of(found["$ref"], root) if found.keys() == {"$ref"} else None
    return found if target is None else constraints(target)


def alternatives(schema: Any, root: Schema, depth: int = 2) -> list[Schema]:
    """Return the branches of a union, or the schema itself. Unions may be recursive, so only
    `depth` levels are flattened. The strings of an enum get a branch of their own."""
    found = resolved(schema, root)
    if depth and len(found) == 1:
        ((keyword, parts),) = found.items()
        if keyword in ("anyOf", "oneOf") or (keyword == "allOf" and len(parts) == 1):
            return [one for part in parts for one in alternatives(part, root, depth - 1)]
    if isinstance(found.get("type"), list):
        return [found | {"type": kind} for kind in found["type"]]
    if found.keys() == {"const"} or (found.keys() == {"enum"} and found["enum"]):
        values = found.get("enum") or [found["const"]]
        strings = {"type": "string", "enum": [one for one in values if isinstance(one, str)]}
        others = {"enum": [one for one in values if not isinstance(one, str)]}
        return [one for one in (strings, others) if one["enum"]]
    return [found]


def inlined(root: Schema, keywords: Collection[str]) -> Schema:
    """Rewrite a schema without these COMBINATORS, for a chat template that does not print them.
    Recursive references, and those beyond INLINED_FACTOR, leave only their type."""
    chars_left = INLINED_FACTOR * len(json.dumps(root))

    def inline(inside: tuple[str, ...], schema: Schema, _path: str) -> Schema:
        nonlocal chars_left
        if "$ref" in keywords and isinstance(target := target_of(schema.get("$ref"), root), dict):
            ref = schema.pop("$ref")
            chars_left -= len(json.dumps(target)) if chars_left >= 0 else 0
            if ref in inside or chars_left < 0:
                target = {"type": target.get("type", "object"), "properties": {}}
            schema = mapped(target, partial(inline, (*inside, ref))) | schema
        for keyword in sorted(keywords):
            if keyword != "$ref" and isinstance(schema.get(keyword), list):
                schema = _merged(schema, keyword)
        return schema

    body = {key: one for key, one in root.items() if key not in ("$defs", "definitions")}
    return dict(mapped(body if "$ref" in keywords else root, partial(inline, ("#",))))


def _merged(schema: Schema, keyword: str) -> Schema:
    """A single branch takes the place of its list; several go into the description, as JSON
    without quotes, which would be escaped again at every level."""
    given = [one for one in schema.pop(keyword) if isinstance(one, dict)]
    branches = [one for one in given if one.get("type") != "null"]
    if len(branches) < len(given):
        schema["nullable"] = True
    if len(branches) <= 1:
        return dict(*branches) | schema
    types = dict.fromkeys(str(one["type"]) for one in branches if "type" in one)
    listed = json.dumps(branches, ensure_ascii=False).replace("\\n", " ").translate(UNQUOTED)
    description = f"{schema.get('description', '')} {keyword}: {listed}".lstrip()
    return {"type": "|".join(types) or "any"} | schema | {"description": description}


def target_of(ref: Any, root: Schema) -> Any:
    """Return what a local reference points to; None if there is no such schema."""
    if not _is_pointer(ref):
        return None
    target: Any = root
    for step in unquote(ref).split("/")[1:]:
        key = step.replace("~1", "/").replace("~0", "~")
        target = target.get(key) if isinstance(target, dict) else None
    return target


def _is_pointer(ref: Any) -> bool:
    return isinstance(ref, str) and ref.partition("/")[0] == "#"


def _rebased(schema: Schema, _path: str) -> Schema:
    ref = schema.get("$ref", "")
    return schema | {"$ref": f"#/$defs/root{ref[1:]}"} if _is_pointer(ref) else schema


def subschemas(schema: Schema) -> dict[str, Schema]:
    found: dict[str, Schema] = {}
    mapped(schema, lambda part, path: found.setdefault(path, part))
    return found


def _problems(root: Schema, strict: bool) -> Iterator[tuple[str, str]]:
    for path, part in islice(subschemas(root).items(), SEARCHED_MAX):
        if cause := problem(standalone(part, root), strict):
            yield path, cause


def _without_unsupported(schema: Schema, _path: str) -> Schema:
    if "pattern" in schema and problem({"type": "string", "pattern": schema["pattern"]}):
        del schema["pattern"]
    if is_costly_divisor(schema.get("multipleOf")):
        del schema["multipleOf"]
    keys = schema.get("patternProperties")
    if isinstance(keys, dict) and problem({"patternProperties": dict.fromkeys(keys, True)}):
        schema["additionalProperties"] = {"anyOf": [*schema.pop("patternProperties").values()]}
    return schema


def _closed(schema: Schema) -> Schema:
    """Forbid undeclared properties by default, unless objects are composed of several schemas."""
    composed = any(
        "allOf" in part or ("properties" in part and COMBINATORS & part.keys())
        for part in subschemas(schema).values()
    )
    return schema if composed else dict(mapped(schema, _close))


def _close(schema: Schema, _path: str) -> Schema:
    names, required = schema.get("properties"), schema.get("required", [])
    declared = isinstance(names, dict) and isinstance(required, list)
    if declared and all(str(name) in schema["properties"] for name in required):
        schema.setdefault("additionalProperties", False)
    return schema


def enforceable_tool(tool: Tool, required: bool) -> Tool:
    """Return the tool with a schema that a grammar can enforce. Raises BadRequest."""
    schema = tool.parameters or {"type": "object", "properties": {}}
    if resolved(schema, schema).get("type") != "object":
        schema = schema | {"type": "object"}
    if tool.strict or required:
        subject = f"the schema of {tool.name!r}"
        return replace(tool, parameters=enforceable(schema, tool.strict, "tools", subject))
    return replace(tool, parameters=best_effort(schema))
