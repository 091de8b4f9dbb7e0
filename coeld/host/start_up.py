"""Shortens the start and the end of a process."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def loading_modules() -> Iterator[None]:
    """Hide all that exists by the end of the block from the garbage collector, for good.

    Imports make up to 100,000 objects and hardly any garbage. Searching them takes a sixth of the
    time of the imports, and half as much again in each full collection and at the exit.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
