"""Sets the number of threads that compute in this process, and in its workers."""

from coeld.engine.model.native import set_threads

_count = 1


def use_threads(count: int) -> None:
    """Give the kernels `count` threads, and as many to the workers that start from now on."""
    global _count
    _count = count
    set_threads(count)


def thread_count() -> int:
    return _count
