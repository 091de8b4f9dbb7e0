"""Finds recursion without a base case in a JSON schema, and words the error for any dead end.

llguidance notices such a recursion only in mid-answer, after it has unrolled it for seconds on the
scheduler's thread.
"""

from typing import Any

from coeld.engine.serving.text.schemas import Schema, mapped, subschemas, target_of
from coeld.errors import BadRequest


def dead_end(param: str, why: str) -> BadRequest:
    return BadRequest(
        f"{param}: the schema or grammar has no way to complete the answer: {why}. Give every "
        "recursion a base case, such as an optional property, and remove rules that match nothing.",
        param,
        "grammar_dead_end",
    )


def without_dead_ends(root: Schema, param: str) -> Schema:
    """Return a schema for the same values, without the references that no finite value fits.
    Raises BadRequest if none fits the whole."""
    endless = _references_in(root)
    users: dict[str, set[str]] = {ref: set() for ref in endless}
    for ref in endless:
        for used in _references_in(target_of(ref, root)) & endless:
            users[used].add(ref)
    doubtful = endless
    while finite := {ref for ref in doubtful if not _needs(target_of(ref, root), endless)}:
        endless -= finite
        doubtful = {user for ref in finite for user in users[ref]} & endless
    if _needs(root, endless):
        raise dead_end(param, f"the recursion through {min(endless)[:200]!r} never ends")
    nothing = {"allOf": [False]}
    return dict(mapped(root, lambda part, _: nothing if str(part.get("$ref")) in endless else part))


def _references_in(schema: Any) -> set[str]:
    return {str(part["$ref"]) for _, part in subschemas(schema) if "$ref" in part}


def _needs(schema: Any, refs: set[str]) -> bool:
    """Return whether every value of a schema involves one of these references."""
    if not isinstance(schema, dict):
        return False

    def listed(keyword: str) -> list[Any]:
        return found if isinstance(found := schema.get(keyword), list) else []

    parts = [*listed("allOf")]
    match schema:
        case {"type": "object", "properties": dict(properties)}:
            parts += map(properties.get, {*map(str, listed("required"))})
        case {"type": "array", "minItems": int(least)} if least > 0:
            parts += [*listed("prefixItems"), schema.get("items")][:least]
    unions = filter(None, (listed("anyOf"), listed("oneOf")))
    return (
        str(schema.get("$ref")) in refs
        or any(_needs(part, refs) for part in parts)
        or any(all(_needs(branch, refs) for branch in union) for union in unions)
    )
