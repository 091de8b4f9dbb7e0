"""Checks the depth and size of JSON schemas in linear time, before anything compiles them."""

from coeld.constraint_limits import limits
from coeld.constraint_limits.regex_size import RegexCounter
from coeld.constraint_limits.subschemas import (
    BRANCHES,
    Schema,
    is_merged,
    list_at,
    map_at,
    subschemas_of,
)
from coeld.wire.nesting import values_by_depth


class SchemaCounter:
    """Adds up the schemas of one request."""

    def __init__(self) -> None:
        self.regexes = RegexCounter()
        self._subschemas = self._elements = 0

    def add(self, root: Schema) -> None:
        """Raises PastLimit."""
        depths: dict[int, int] = {}
        alone: dict[int, int] = {}  # the elements in a subschema whose references stay references
        merged: dict[int, int] = {}  # and if they are replaced by their targets
        for schema, contents, branches, targets in subschemas_of(root):
            self._subschemas += 1
            limits.SUBSCHEMAS.check(self._subschemas)
            self._check_patterns(schema)
            at, needed = id(schema), (*contents, *branches, *targets)
            depths[at] = 1 + max((depths.get(id(one), 0) for one in needed), default=0)
            limits.SCHEMA_DEPTH.check(depths[at])
            inside, beside = _total(alone, contents), _total(alone, branches)
            own = _own_elements(schema) + inside
            copies = max(1, len(list_at(schema, "anyOf")), len(list_at(schema, "oneOf")))
            merged[at] = own * copies + _total(merged, branches + targets)
            alone[at] = merged[at] if is_merged(schema) else own + beside
            self._elements += alone[at] - inside - beside
            limits.SCHEMA_ELEMENTS.check(self._elements)

    def _check_patterns(self, schema: Schema) -> None:
        patterns = map_at(schema, "patternProperties")
        limits.PATTERN_PROPERTIES.check(len(patterns))
        for pattern in (*patterns, schema.get("pattern")):
            if isinstance(pattern, str):
                self.regexes.add(pattern)


def _total(counts: dict[int, int], schemas: list[Schema]) -> int:
    """A subschema that closes a recursion has no count yet, and is never copied."""
    return sum(counts.get(id(one), 0) for one in schemas)


def _own_elements(schema: Schema) -> int:
    """Count a subschema with its names and constants. Raises PastLimit."""
    required = {name for name in list_at(schema, "required") if isinstance(name, str)}
    names = len(required.union(map_at(schema, "properties")))
    limits.PROPERTIES.check(names)
    is_closed = schema.get("additionalProperties", False) is False
    if is_closed and 1 in (schema.get("minProperties"), schema.get("maxProperties")):
        names *= 1 + 3 * (names - len(required))  # it is copied for each optional property
    constants = (values_by_depth(schema[key]) for key in ("enum", "const") if key in schema)
    listed = (one for key in (*BRANCHES, "prefixItems") for one in list_at(schema, key))
    booleans = sum(isinstance(one, bool) for one in listed)
    return 1 + names + booleans + sum(map(sum, constants))
