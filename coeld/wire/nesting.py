"""Measures how parsed JSON is nested."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any


def values_by_depth(value: Any) -> Iterator[int]:
    """Yield the number of values at each level inside `value`, the outermost first."""
    level: Iterable[Any] = [value]
    while containers := [one for one in level if isinstance(one, (list, tuple, dict))]:
        yield sum(map(len, containers))
        level = chain.from_iterable(c.values() if isinstance(c, dict) else c for c in containers)
