"""Walks the references of a schema or a grammar without recursion, however long their chains."""

from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")


def post_order(
    roots: Iterable[T],
    children: Callable[[T], Iterable[T]],
    key: Callable[[T], Hashable] = lambda node: node,
) -> Iterator[T]:
    """Yield each reachable node once, after its children, except those that close a cycle."""
    seen: set[Hashable] = set()
    path: list[T] = []
    unvisited = [iter(roots)]
    while unvisited:
        for node in unvisited[-1]:
            if key(node) not in seen:
                seen.add(key(node))
                path.append(node)
                unvisited.append(iter(children(node)))
                break
        else:
            unvisited.pop()
            if path:
                yield path.pop()
