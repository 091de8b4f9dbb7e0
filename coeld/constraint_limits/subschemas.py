"""Finds the subschemas of a JSON schema and the targets of its references, as llguidance will.

The schema may be invalid.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urljoin

from coeld.constraint_limits.graphs import post_order
from coeld.constraint_limits.limits import SUBSCHEMAS, Limit

Schema = dict[str, Any]

DEFINITIONS: Final = ("$defs", "definitions")
MEMBERS: Final = ("properties", "patternProperties")
CONTENTS: Final = (*MEMBERS, "prefixItems", "items", "additionalItems", "additionalProperties")
BRANCHES: Final = ("anyOf", "oneOf", "allOf")
COMBINATORS: Final = frozenset((*BRANCHES, "$ref"))
ENFORCED: Final = frozenset((
    *CONTENTS, *COMBINATORS, "type", "enum", "const", "required", "minProperties",
    "maxProperties", "minItems", "maxItems", "minLength", "maxLength", "pattern", "format",
    "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf",
))  # fmt: skip
"""These keywords constrain generation."""
UNENFORCED: Final = ("not", "if", "then", "else", "contains", "propertyNames")
"""llguidance does not compile these subschemas, unless a reference points into them."""
URI_CHARS_MAX: Final = 2048
"""The rest of an `$id` is ignored, because every reference is joined to it."""


class Subschema(NamedTuple):
    """Holds a subschema with those that it contains or refers to."""

    schema: Schema
    contents: list[Schema]
    """These describe its properties and items."""
    branches: list[Schema]
    targets: list[Schema]
    """This has the target of `$ref`, if there is one."""


def subschemas_of(root: Schema) -> Iterator[Subschema]:
    """Yield each subschema after those that it needs, except in a recursion. Raises PastLimit."""
    references = References(root, SUBSCHEMAS)
    open_parts: dict[int, Subschema] = {}

    def children(schema: Schema) -> list[Schema]:
        contents, branches = _under(schema, CONTENTS), _under(schema, BRANCHES)
        target = references.target(schema)
        targets = [target] if isinstance(target, dict) else []
        open_parts[id(schema)] = Subschema(schema, contents, branches, targets)
        return [*targets, *branches, *contents]

    for schema in post_order(references.subschemas, children, id):
        yield open_parts.pop(id(schema))


def is_merged(schema: Schema) -> bool:
    """Return whether llguidance intersects several parts of a subschema. It then replaces their
    references by copies of the targets."""
    keywords = ENFORCED.intersection(schema)
    several = len(keywords) > 1 or len(list_at(schema, "allOf")) > 1
    return several and not keywords.isdisjoint(COMBINATORS)


def list_at(schema: Schema, keyword: str) -> list[Any]:
    return value if isinstance(value := schema.get(keyword), list) else []


def map_at(schema: Schema, keyword: str) -> Schema:
    return value if isinstance(value := schema.get(keyword), dict) else {}


def _under(schema: Schema, keywords: tuple[str, ...]) -> list[Schema]:
    found: list[Any] = []
    for keyword in filter(schema.get, keywords):
        if keyword in MEMBERS or keyword in DEFINITIONS:
            found += map_at(schema, keyword).values()
        else:
            found += list_at(schema, keyword) or [schema[keyword]]
    return [one for one in found if isinstance(one, dict)]


class References:
    """Resolves pointers, anchors and the `$id` of subschemas."""

    def __init__(self, root: Schema, limit: Limit | None = None) -> None:
        """Raises PastLimit as soon as it has found more subschemas than `limit` allows."""
        self.subschemas = [root]
        """This lacks those that only a reference makes a subschema."""
        self._bases = {id(root): ""}
        self._named = {"": root}
        draft = str(root.get("$schema"))
        id_keyword = "id" if "draft-04" in draft else "$id"
        for schema in self.subschemas:
            base = self._bases[id(schema)]
            if isinstance(name := schema.get(id_keyword), str):
                uri = _joined(base, name).removesuffix("#")
                if "#" not in uri or "draft-0" in draft:  # later drafts have $anchor instead
                    self._named.setdefault(uri, schema)
                base = self._bases[id(schema)] = uri.partition("#")[0]
            if isinstance(anchor := schema.get("$anchor"), str):
                self._named[f"{base}#{anchor}"] = schema
            inner = _under(schema, (*CONTENTS, *BRANCHES, *DEFINITIONS, *UNENFORCED))
            self._bases.update((id(one), base) for one in inner)
            self.subschemas += inner
            if limit:
                limit.check(len(self.subschemas))

    def target(self, schema: Schema) -> Schema | bool | None:
        """Return what its `$ref` points to, or None if that is no schema."""
        if not isinstance(ref := schema.get("$ref"), str):
            return None
        root = self.subschemas[0]
        uri = _joined(self._bases.get(id(schema), self._bases[id(root)]), ref)
        base, _, pointer = uri.partition("#")
        found = [self._named.get(uri), _pointed_to(pointer, self._named.get(base))]
        if ref.startswith("#"):  # older drafts ignore an `$id` beside `$ref`
            found.append(_pointed_to(pointer, root))
        return next((one for one in found if isinstance(one, dict | bool)), None)


def _pointed_to(pointer: str, value: Any) -> Any:
    anchor, *steps = unquote(pointer).split("/")
    try:
        for step in steps:
            key = step.replace("~1", "/").replace("~0", "~")
            value = value[int(key) if isinstance(value, list) else key]
    except (LookupError, TypeError, ValueError):
        return None
    return None if anchor else value


def _joined(base: str, ref: str) -> str:
    if ref.startswith("#"):
        return base + ref
    with suppress(ValueError):
        return urljoin(base, ref)[:URI_CHARS_MAX]
    return ""
