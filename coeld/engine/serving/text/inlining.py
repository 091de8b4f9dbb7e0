"""Rewrites a tool's schema without references and unions, for templates that omit them. Pure."""

import json
from collections.abc import Collection
from functools import partial
from typing import Any, Final

from coeld.engine.serving.text.schemas import Schema, mapped, target_of

INLINED_FACTOR: Final = 8
"""A schema may grow by this factor when its references are replaced by their targets."""
PROSE: Final = str.maketrans({"\n": " ", '"': None})


def inlined(root: Schema, keywords: Collection[str]) -> Schema:
    """Rewrite a schema without these COMBINATORS. Recursive references, and repeated ones beyond
    INLINED_FACTOR, leave only their type."""
    chars_left, used = INLINED_FACTOR * len(json.dumps(root)), set[int]()
    unions = sorted({*keywords} - {"$ref"})

    def inline(inside: tuple[str, ...], schema: Schema, _path: str) -> Schema:
        nonlocal chars_left
        if "$ref" in keywords and isinstance(target := target_of(schema.get("$ref"), root), dict):
            ref = schema.pop("$ref")
            chars_left -= len(json.dumps(target)) if chars_left >= 0 else 0
            if ref in inside or (chars_left < 0 and id(target) in used):
                target = {"type": target.get("type", "object"), "properties": {}}
            else:
                used.add(id(target))
            schema = _combined(mapped(target, partial(inline, (*inside, ref))), schema)
        for keyword in unions:
            schema = _without_single_branch(schema, keyword)
        return schema

    def describe(schema: Schema, _path: str) -> Schema:
        for keyword in unions:
            schema = _with_described_branches(schema, keyword)
        return schema

    body = {key: one for key, one in root.items() if key not in ("$defs", "definitions")}
    expanded = mapped(body if "$ref" in keywords else root, partial(inline, ("#",)))
    return dict(mapped(expanded, describe))


def _combined(inner: Schema, outer: Schema) -> Schema:
    """The outer schema's keywords take precedence, but the fields of both are kept."""
    both = inner | outer
    if all(isinstance(one.get("properties"), dict) for one in (inner, outer)):
        both["properties"] = inner["properties"] | outer["properties"]
    if all(isinstance(one.get("required"), list) for one in (inner, outer)):
        both["required"] = [*dict.fromkeys(map(str, inner["required"] + outer["required"]))]
    return both


def _without_single_branch(schema: Schema, keyword: str) -> Schema:
    """A branch for null becomes `nullable`, and a single other one takes the place of its list."""
    if not isinstance(schema.get(keyword), list):
        return schema
    given = [one for one in schema.pop(keyword) if isinstance(one, dict)]
    branches = [one for one in given if one.get("type") != "null"]
    if len(branches) < len(given):
        schema["nullable"] = True
    if len(branches) <= 1:
        return _combined(dict(*branches), schema)
    return schema | {keyword: branches}


def _with_described_branches(schema: Schema, keyword: str) -> Schema:
    if not isinstance(schema.get(keyword), list):
        return schema
    branches = [one for one in schema.pop(keyword) if isinstance(one, dict)]
    types = dict.fromkeys(str(one["type"]) for one in branches if "type" in one)
    description = f"{schema.get('description', '')} {as_text({keyword: branches})}".lstrip()
    return {"type": "|".join(types) or "any"} | schema | {"description": description}


def as_text(members: Schema) -> str:
    """Write keywords for a description, as JSON without quotes. Quotes would cost tokens, and be
    escaped again at every level."""
    return ", ".join(
        f"{key}: {_written(value.translate(PROSE) if _is_prose(key, value) else value)}"
        for key, value in members.items()
    )


def _is_prose(key: str, value: Any) -> bool:
    return key in ("description", "title") and isinstance(value, str)


def _written(value: Any) -> str:
    match value:
        case dict():
            return f"{{{as_text(value)}}}"
        case list():
            return f"[{', '.join(map(_written, value))}]"
        case str() if value.strip() and "\n" not in value:
            return value
    return json.dumps(value, ensure_ascii=False)
