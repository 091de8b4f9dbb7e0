"""Describes a msgspec type as a flat table, and finds the changes that an older release rejects."""

from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import Any

import msgspec
from msgspec import inspect, structs

Entry = dict[str, Any]
Outline = dict[str, Entry]
"""Maps the path of each value, such as "layout/primary/[]/device", to its type and bounds."""

CONTAINED = {"item_type": "[]", "key_type": "[key]", "value_type": "[value]"}
NOT_ON_THE_WIRE = {"cls", "fields", "types", "item_types", *CONTAINED}


class Growth(Enum):
    """States which fields a struct may gain."""

    DEFAULTS = auto()
    """A new field needs a default. An older release ignores the field."""
    NEW_FORMAT = auto()
    """A new field needs a default. An older release rejects the field, so only a new store format
    may contain it."""
    NONE = auto()
    """Devices hash the value after encoding it again, so all must know the same fields."""


def outline(path: str, kind: Any) -> Outline:
    return dict(_entries(path, inspect.type_info(kind), {}))


def breaks(old: Outline, new: Outline, growth: Mapping[str, Growth]) -> list[str]:
    """Explain each difference that keeps the two from reading each other's values."""
    found = []
    for path, entry in old.items():
        if path in new and new[path] != entry:
            keys = [key for key in entry | new[path] if entry.get(key) != new[path].get(key)]
            changes = (f"{key} was {entry.get(key)}, and is {new[path].get(key)}" for key in keys)
            found.append(f"{path}: {'; '.join(changes)}")
        elif path not in new and (not _parent(path) or _parent(path) in new):
            found.append(f"{path}: it was removed or renamed")
    for path, entry in new.items():
        if path not in old and (parent := old.get(_parent(path))):
            allowed = growth.get(path.partition("/")[0], Growth.DEFAULTS)
            if reason := _why_not_added(parent, entry, allowed):
                found.append(f"{path}: it is new, but {reason}")
    return found


def _why_not_added(parent: Entry, entry: Entry, growth: Growth) -> str:
    if parent["type"] != "Struct":
        return f"a {parent['type']} cannot be extended"
    if growth is Growth.NONE:
        return "devices hash this value, so its fields are frozen"
    if parent.get("forbid_unknown_fields") and growth is not Growth.NEW_FORMAT:
        return "older releases reject unknown fields here"
    return "" if "default" in entry else "it has no default"


def _parent(path: str) -> str:
    return path.rpartition("/")[0]


def _entries(
    path: str, kind: Any, place: Entry, enclosing: tuple[Any, ...] = ()
) -> Iterator[tuple[str, Entry]]:
    """Yield the entry of a value, which begins with its `place` in the parent, and of its parts."""
    if isinstance(kind, inspect.Metadata):
        kind = kind.type
    entry = place | {"type": _type_name(kind)}
    for key, value in structs.asdict(kind).items():
        if key not in NOT_ON_THE_WIRE and value is not None and value is not False:
            entry[key] = list(value) if isinstance(value, tuple) else value
    if isinstance(kind, inspect.EnumType):
        entry["members"] = {member.name: member.value for member in kind.cls}
    yield path, entry
    if not any(kind is outer for outer in enclosing):  # a type may contain itself
        for label, part, its_place in _parts(kind):
            yield from _entries(f"{path}/{label}", part, its_place, (*enclosing, kind))


def _parts(kind: Any) -> Iterator[tuple[str, Any, Entry]]:
    for attribute, label in CONTAINED.items():
        if hasattr(kind, attribute):
            yield label, getattr(kind, attribute), {}
    for position, item in enumerate(getattr(kind, "item_types", ())):
        yield f"[{position}]", item, {}
    for member in getattr(kind, "types", ()):
        yield f"({getattr(member, 'tag', None) or _type_name(member)})", member, {}
    for position, field in enumerate(getattr(kind, "fields", ())):
        place = {"position": position} if getattr(kind, "array_like", True) else {}
        if not field.required:
            place["default"] = _default(field)
        yield field.encode_name, field.type, place


def _type_name(kind: Any) -> str:
    return type(kind).__name__.removesuffix("Type")


def _default(field: inspect.Field) -> Any:
    """Return a default as JSON. A struct is named only, because it may gain fields itself."""
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    if isinstance(value, msgspec.Struct) and value == type(value)():
        return "all defaults"
    return msgspec.json.decode(msgspec.json.encode(value))
