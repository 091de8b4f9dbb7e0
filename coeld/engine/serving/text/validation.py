"""Asks llguidance whether it can enforce a JSON schema, or a part of one."""

import json
from collections.abc import Callable
from functools import cached_property, lru_cache
from typing import Any, Final

from coeld.constraint_limits.graphs import post_order
from coeld.constraint_limits.subschemas import (
    BRANCHES,
    CONTENTS,
    DEFINITIONS,
    MEMBERS,
    References,
    Schema,
    is_merged,
)
from coeld.engine.serving.text.background import stop_if_cancelled
from coeld.engine.serving.text.unsafe_numbers import unsafe_number

CACHED_CHARS_MAX: Final = 2048
CIRCULAR: Final = "circular references with sibling keys"
"""Whether llguidance reports this depends on where it enters the recursion."""
NAMING: Final = frozenset((*DEFINITIONS, "$id", "id", "$anchor"))
"""These keywords only serve references."""


def problem(schema: Schema, strict: bool = False) -> str:
    """Return why llguidance rejects a schema, or an empty text if it does not."""
    stop_if_cancelled()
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


class SchemaParts:
    """Compiles subschemas on their own. What they refer to is checked once, not once for each."""

    def __init__(self, root: Schema, strict: bool = False) -> None:
        self._references, self._strict = References(root), strict

    def standalone(self, part: Schema) -> Schema:
        """Return a subschema with the definitions that it needs, and no others."""
        names: dict[int, str] = {}
        targets: list[Any] = []

        def rebased(schema: Schema) -> Schema:
            copy = _copy(schema, rebased)
            if (target := self._references.target(schema)) is not None:
                if id(target) not in names:
                    names[id(target)] = f"target{len(targets)}"
                    targets.append(target)
                copy["$ref"] = f"#/$defs/{names[id(target)]}"
            return copy

        found = rebased(part)
        definitions = {names[id(one)]: _changed(one, rebased) for one in targets}  # which grows
        return found | {"$defs": definitions} if definitions else found

    def problem(self, part: Schema) -> str:
        """Return `problem(self.standalone(part))`."""
        cause, targets = self._own_problem(part)
        cause = cause or next(filter(None, (self._broken.get(id(one)) for one in targets)), "")
        return problem(self.standalone(part), self._strict) if CIRCULAR in cause else cause

    @cached_property
    def _broken(self) -> dict[int, str]:
        """Maps the id of each target that has a problem, or leads to one, to the cause."""
        causes: dict[int, str] = {}
        users: dict[int, list[int]] = {}

        def check(target: Any) -> list[Any]:
            cause, targets = self._own_problem({"allOf": [target]})
            if cause:
                causes[id(target)] = cause
            for one in targets:
                users.setdefault(id(one), []).append(id(target))
            return targets

        found = map(self._references.target, self._references.subschemas)
        for _ in post_order((one for one in found if one is not None), check, id):
            pass
        pending = [*causes]
        for at in pending:
            fresh = {*users.get(at, ())} - causes.keys()
            causes |= dict.fromkeys(fresh, causes[at])
            pending += fresh
        return causes

    def _own_problem(self, part: Schema) -> tuple[str, list[Any]]:
        """Return the problem of a subschema in which plain references accept any value, and the
        targets of those."""
        targets: list[Any] = []

        def cut(schema: Schema) -> Schema:
            if is_merged(schema):
                return schema
            copy = _copy(schema, cut)
            if (target := self._references.target(schema)) is not None:
                targets.append(target)
                del copy["$ref"]
            return copy

        return problem(self.standalone(cut(part)), self._strict), targets


def _copy(schema: Schema, change: Callable[[Schema], Schema]) -> Schema:
    """Return a subschema without NAMING, and with `change` applied to those directly within it."""
    copy = {key: value for key, value in schema.items() if key not in NAMING}
    for key, value in copy.items():
        if key in MEMBERS and isinstance(value, dict):
            copy[key] = {name: _changed(one, change) for name, one in value.items()}
        elif key in CONTENTS or key in BRANCHES:
            copy[key] = _changed(value, change)
    return copy


def _changed(value: Any, change: Callable[[Schema], Schema]) -> Any:
    if isinstance(value, list):
        return [_changed(one, change) for one in value]
    return change(value) if isinstance(value, dict) else value
