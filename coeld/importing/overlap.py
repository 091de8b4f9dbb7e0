"""Overlaps two stages of an import, such as computing one blob and writing the one before it."""

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")


def map_overlapped(consume: Callable[[T], R], items: Iterable[T], threads: int = 1) -> list[R]:
    """Consumes each item in another thread while this one produces the next, so that `threads` + 1
    exist at a time. An error stops all threads, which have ended when this returns or raises."""
    results: list[R] = []
    pending = deque[Future[R]]()
    with ThreadPoolExecutor(threads, "import.write") as pool:
        for item in items:
            if len(pending) == threads:
                results.append(pending.popleft().result())
            pending.append(pool.submit(consume, item))
    return [*results, *(each.result() for each in pending)]
