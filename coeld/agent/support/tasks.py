"""Provides ways to wait that asyncio lacks, and the handler of the event loop's errors."""

import asyncio
import contextlib
import logging
from collections.abc import Collection, Coroutine
from typing import Any, Final, TypeVar

T = TypeVar("T")
EARLY_S: Final = 0.002
"""A timer may fire this much too early, because the loop rounds its times."""
CANCEL_AGAIN_S: Final = 3.0
"""No task needs this long to clean up."""

log = logging.getLogger(__name__)


async def run_until(stop: Coroutine[Any, Any, object], work: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `work`, or cancel it and return None if `stop` returns first.

    This also limits the clean-up of a cancelled task, where `asyncio.timeout` raises CancelledError
    before Python 3.11.3.
    """
    try:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(work, name="work")
            watch = group.create_task(stop, name="stop")
            await asyncio.wait((task, watch), return_when=asyncio.FIRST_COMPLETED)
            task.cancel()
            watch.cancel()
    except ExceptionGroup as errors:
        error = errors.exceptions[0]
        raise error from error.__cause__
    return None if task.cancelled() else task.result()


async def cancel_and_wait(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel these tasks until they have ended. A library can swallow a cancellation that coincides
    with a result or an error, and a task group cancels its children only once."""
    for task in tasks:
        task.cancel()
    while (await asyncio.wait(tasks, timeout=CANCEL_AGAIN_S))[1]:
        late = [task for task in asyncio.all_tasks() if task.cancelling()]
        log.warning("these tasks are slow to stop: %s", ", ".join(task.get_name() for task in late))
        for task in late:
            task.cancel()


async def wait_at_most(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def aligned_delay_s(interval_s: float, phase_s: float = 0.0) -> float:
    """Return the time until the loop's clock is `phase_s` past a multiple of `interval_s`.

    Periodic tasks that wait this long share one wake-up. On an idle device, waking up with cold
    caches costs more than most of them do. The longest scans of the disk take different
    phases, because threads that run together hand over the GIL at every system call.
    """
    now_s = asyncio.get_running_loop().time() + EARLY_S
    return EARLY_S + interval_s - (now_s - phase_s) % interval_s


def report_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error that no task has handled, unless it only says that a TLS connection has ended.

    If a connection is cancelled just as its handshake fails, uvloop leaves the error in a future of
    its own. If it is reset while a record is read, uvloop still writes to the closed socket. Both
    are normal while devices join or change their key.
    """
    future, error = context.get("future"), context.get("exception")
    is_bare_future = future is not None and not isinstance(future, asyncio.Task)
    is_abandoned = is_bare_future and isinstance(error, OSError)
    is_reset = "transport" in context and str(error).endswith("the handler is closed")
    if not (is_abandoned or is_reset):
        loop.default_exception_handler(context)
