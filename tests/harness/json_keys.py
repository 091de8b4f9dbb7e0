"""What a JSON answer holds, as a set of paths: {"a": [{"b": 1}]} has "a: list", "a[].b: number".

Programs depend on names and kinds, not on values. Keys that are a device's identity read as "*", so
that answers of different swarms compare.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Any

KINDS = {str: "text", bool: "truth", int: "number", float: "number", dict: "object", list: "list"}


def keys_of(value: Any, where: str = "", tags: tuple[str, ...] = ()) -> set[str]:
    """Every path below `value` with the kind of what is there; null has the kind "any". Paths
    that end in one of `tags` also give their value, as in "a.type = text"."""
    return set(_walk(value, where, tags))


def missing(promised: Iterable[str], found: set[str]) -> list[str]:
    """What was promised and is not there, or is of another kind; null may stand for anything."""
    names = {line.partition(": ")[0] for line in found}
    nulls = {line.removesuffix(": any") for line in found if line.endswith(": any")}
    return [
        line
        for line in promised
        if (name := line.partition(": ")[0]) not in names
        or not (line in found or name in nulls or line.endswith(": any"))
    ]


def _walk(value: Any, where: str, tags: tuple[str, ...]) -> Iterator[str]:
    if where:
        yield f"{where}: {KINDS.get(type(value), 'any')}"
    if isinstance(value, str | int) and f".{where}".endswith(tags):
        yield f"{where} = {value}"
    if isinstance(value, dict):
        for name, inner in value.items():
            name = "*" if re.fullmatch("[0-9a-f]{16}", name) else name
            yield from _walk(inner, f"{where}.{name}".lstrip("."), tags)
    elif isinstance(value, list):
        for inner in value:
            yield from _walk(inner, f"{where}[]", tags)
