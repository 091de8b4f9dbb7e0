"""Finds the fields of a request that nothing reads, for `x_coeld.ignored_fields`. Pure.

A field counts as read if the struct that it is parsed into declares it. So a field that a protocol
gains is reported without any change here.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Any, Final

from msgspec import Struct

BOOKKEEPING: Final = frozenset((
    "type", "id", "index", "status", "signature", "media_type",
    "user", "metadata", "safety_identifier", "cache_control", "prompt_cache_key",
))  # fmt: skip
"""These fields label things or give hints for caching. They ask for no effect on the answer."""
NO_DEMAND: Final[tuple[Any, ...]] = (None, "", [], {}, "auto")
FIELDS_MAX: Final = 32
PATH_CHARS_MAX: Final = 100


def others(given: dict[str, Any], read: Collection[str], path: str = "") -> Iterator[str]:
    """Yield the paths of an object's fields that ask for something and are not among `read`."""
    for name, value in given.items():
        if name not in read and name not in BOOKKEEPING and value not in NO_DEMAND:
            yield path + name


def undeclared(
    given: dict[str, Any], parsed: Struct, also_read: Collection[str] = (), path: str = ""
) -> Iterator[str]:
    """Yield the paths of the fields, at any depth, that were lost when `given` was parsed."""
    declared = parsed.__struct_fields__
    yield from others(given, (*declared, *also_read), path)
    for name in declared:
        raw, value = given.get(name), getattr(parsed, name)
        if raw and isinstance(value, Struct):
            yield from undeclared(raw, value, path=f"{path}{name}.")
        elif raw and isinstance(value, list) and isinstance(value[0], Struct):
            for raw_item, item in zip(raw, value, strict=True):
                yield from undeclared(raw_item, item, path=f"{path}{name}[].")


def report(paths: Iterable[str]) -> tuple[str, ...]:
    """Return each path once, within limits that keep an answer small."""
    return tuple(islice(dict.fromkeys(path[:PATH_CHARS_MAX] for path in paths), FIELDS_MAX))
