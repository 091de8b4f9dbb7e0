"""Turns a client's JSON schema into one that llguidance can enforce, or says why there is none."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final
from urllib.parse import unquote

from msgspec.structs import replace

from coeld.constraint_limits.subschemas import COMBINATORS as COMBINATORS
from coeld.constraint_limits.subschemas import DEFINITIONS, MEMBERS, map_at
from coeld.constraint_limits.subschemas import ENFORCED as ENFORCED
from coeld.constraint_limits.subschemas import Schema as Schema
from coeld.engine.serving.text.background import stop_if_cancelled
from coeld.engine.serving.text.unsafe_numbers import is_costly_divisor
from coeld.engine.serving.text.validation import SchemaParts, problem
from coeld.errors import BadRequest
from coeld.wire.requests import Tool

MAPS: Final = (*MEMBERS, *DEFINITIONS)
NESTED: Final = ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf")
IGNORED: Final = frozenset((
    "not", "if", "contains", "uniqueItems", "propertyNames", "dependencies", "dependentRequired",
    "dependentSchemas", "unevaluatedItems", "unevaluatedProperties", "$dynamicRef",
))  # fmt: skip
"""These keywords constrain a value, but llguidance ignores them."""
PATH_CHARS_MAX: Final = 300
SEARCHED_MAX: Final = 500
"""At most this many subschemas are compiled one by one to locate an error."""
_BY_LOWER_CASE: Final = {keyword.lower(): keyword for keyword in ENFORCED | IGNORED}


def mapped(schema: Any, change: Callable[[Schema, str], Schema], path: str = "#") -> Any:
    """Return a copy with `change(subschema, path)` applied to every subschema, innermost first."""
    stop_if_cancelled()
    path = path[:PATH_CHARS_MAX]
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
    found: Schema = closed(schema) if isinstance(schema, dict) else {"allOf": [schema]}
    for place, part in subschemas(found):
        if mistake := _mistake_in(part, place):
            raise BadRequest(f"{param}: {subject} has a mistake at {mistake}.", param)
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
    root = mapped(closed(schema), _without_unsupported)
    if problem(root):
        parts = SchemaParts(root)
        root = mapped(root, lambda part, _: {} if parts.problem(part) else part)
        if problem(root):  # a reference that only fails in its place
            root = mapped(root, lambda part, _: {} if "$ref" in part else part)
    return root if root and not problem(root) else {"type": "object"}


def constraints(schema: Any) -> Schema:
    """Return the schema without annotations and ignored keywords."""
    if not isinstance(schema, dict):
        return {} if schema is True else {"allOf": [schema]}
    return {key: value for key, value in schema.items() if key in ENFORCED}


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


def subschemas(schema: Any) -> list[tuple[str, Schema]]:
    """Return each subschema with its path, innermost first."""
    found: list[tuple[str, Schema]] = []

    def collect(part: Schema, path: str) -> Schema:
        found.append((path, part))
        return part

    mapped(schema, collect)
    return found


def _problems(root: Schema, strict: bool) -> Iterator[tuple[str, str]]:
    parts = SchemaParts(root, strict)
    for path, part in islice(subschemas(root), SEARCHED_MAX):
        if cause := parts.problem(part):
            yield path, cause


def _mistake_in(schema: Schema, place: str) -> str:
    """Return the place and the remedy of a mistake that llguidance would ignore or not locate."""
    for key in schema:
        if (meant := _BY_LOWER_CASE.get(key.lower())) and meant not in schema:
            return f"{place}: keywords are case-sensitive. Write {meant!r} instead of {key!r}"
    for name, part in map_at(schema, "properties").items():
        if not isinstance(part, dict | bool):
            remedy = 'a property needs a schema. Write an object, such as {"type": "integer"}'
            return f"{place}/properties/{name[:PATH_CHARS_MAX]}: {remedy}"
    return ""


def _without_unsupported(schema: Schema, _path: str) -> Schema:
    if "pattern" in schema and problem({"type": "string", "pattern": schema["pattern"]}):
        del schema["pattern"]
    if is_costly_divisor(schema.get("multipleOf")):
        del schema["multipleOf"]
    keys = schema.get("patternProperties")
    if isinstance(keys, dict) and problem({"patternProperties": dict.fromkeys(keys, True)}):
        schema["additionalProperties"] = {"anyOf": [*schema.pop("patternProperties").values()]}
    return schema


def closed(schema: Schema) -> Schema:
    """Forbid undeclared properties by default, unless objects are composed of several schemas."""
    composed = any(
        "allOf" in part or ("properties" in part and COMBINATORS & part.keys())
        for _, part in subschemas(schema)
    )
    return schema if composed else dict(mapped(schema, _close))


def _close(schema: Schema, _path: str) -> Schema:
    names, required = schema.get("properties"), schema.get("required", [])
    declared = isinstance(names, dict) and isinstance(required, list)
    if declared and all(str(name) in schema["properties"] for name in required):
        schema.setdefault("additionalProperties", False)
    return schema


def arguments_schema(tool: Tool) -> Schema:
    """Arguments are an object, whatever the tool's schema says."""
    schema = tool.parameters or {"type": "object", "properties": {}}
    is_object = resolved(schema, schema).get("type") == "object"
    return schema if is_object else schema | {"type": "object"}


def enforceable_tool(tool: Tool, required: bool) -> Tool:
    """Return the tool with a schema that a grammar can enforce. Raises BadRequest."""
    schema = arguments_schema(tool)
    if tool.strict or required:
        subject = f"the schema of {tool.name!r}"
        return replace(tool, parameters=enforceable(schema, tool.strict, "tools", subject))
    return replace(tool, parameters=best_effort(schema))
