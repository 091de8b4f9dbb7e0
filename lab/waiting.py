"""Waits for a condition. The time limit only ends a hang, so it suffices on a busy machine."""

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

T = TypeVar("T")
What = str | Callable[[], object]
"""Describes a wait that has failed. A function is called only then."""

WAIT_S = 120.0
FIRST_POLL_S, POLL_GROWTH = 0.002, 1.5


class Failed(AssertionError):
    """Something that a test or a benchmark expected did not happen."""


def until(
    condition: Callable[[], T],
    what: What = "",
    *,
    within_s: float = WAIT_S,
    poll_s: float = 0.05,
    clock: Any = None,
) -> T:
    """Return the first true value of `condition`, or raise Failed.

    The pauses grow up to `poll_s`. A `clock` has `now()` and `sleep()`, like a lab or a daemon.
    """
    now, sleep = (clock.now, clock.sleep) if clock else (time.monotonic, time.sleep)
    pauses = _pauses(now, within_s, poll_s, what)
    while not (value := condition()):
        sleep(next(pauses))
    return value


async def until_async(
    condition: Callable[[], T], what: What = "", *, within_s: float = WAIT_S, poll_s: float = 0.01
) -> T:
    """Like `until`, while the event loop keeps running."""
    pauses = _pauses(asyncio.get_running_loop().time, within_s, poll_s, what)
    while not (value := condition()):  # noqa: ASYNC110
        await asyncio.sleep(next(pauses))
    return value


def _pauses(
    now: Callable[[], float], within_s: float, poll_s: float, what: What
) -> Iterator[float]:
    end_s, pause_s = now() + within_s, max(FIRST_POLL_S, poll_s / 8)
    while now() < end_s:
        yield pause_s
        pause_s = min(poll_s, pause_s * POLL_GROWTH)
    detail = what() if callable(what) else what
    raise Failed(f"timed out after {within_s:g} s" + (f": {detail}" if detail else ""))
