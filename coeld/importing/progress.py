"""Defines how downloads and imports report their progress."""

from collections.abc import Callable
from typing import Final

Progress = Callable[[int, int, str], None]
"""Is called often with the bytes done, the total bytes, and a stage or the part being imported."""

STAGES: Final = ("downloading", "verifying", "measuring")


def stage_of(what: str) -> str:
    """Returns the stage that a progress report belongs to."""
    return what if what in STAGES else "importing"


def split(progress: Progress, total_bytes: int, first_bytes: int) -> tuple[Progress, Progress]:
    """Returns the reports of two steps that fill one bar. The first takes `first_bytes` of it."""

    def between(start: int, stop: int) -> Progress:
        return lambda done, total, what: progress(
            start + (stop - start) * done // max(total, 1), total_bytes, what
        )

    return between(0, first_bytes), between(first_bytes, total_bytes)
