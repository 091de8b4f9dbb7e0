"""Keeps disk I/O off the event loop, which must send heartbeats while a card stalls.

A stat, a directory listing and an import wait for the disk just as a read does. Most such calls
need only `asyncio.to_thread`. The others use this module:

    what                                               how
    a change of the state directory                    `in_state_thread` or `queue_state_write`
    a call on an open file, or under a lock            `finish_in_thread`, within `entered`
    a value for /status or gossip, which cannot wait   `Refresher`
    a module that is imported on first use             `import_in_thread`
"""

import asyncio
import contextlib
import importlib
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar, TypeVarTuple

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
Defer = Callable[[Callable[[], None]], None]
"""Is `queue_state_write` in the agent, and `write_now` in commands that run without a daemon."""

THREADS_MAX: Final = 32
"""Calls that wait for a stalled disk must leave threads for other work. Each starts on demand."""

_state_thread: Final = ThreadPoolExecutor(1, "state-files")
"""This is the agent's only writer of the state directory, so its changes keep their order."""


def use_more_threads() -> None:
    """Give `asyncio.to_thread` THREADS_MAX threads in the running loop."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS_MAX, "worker"))


async def finish_in_thread(function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Work like `asyncio.to_thread`, but let the call end before a cancellation takes effect."""
    return await _finish(asyncio.get_running_loop().run_in_executor(None, function, *arguments))


async def in_state_thread(function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Work like `finish_in_thread`, after all earlier changes of the state directory."""
    loop = asyncio.get_running_loop()
    return await _finish(loop.run_in_executor(_state_thread, function, *arguments))


def queue_state_write(write: Callable[[], None]) -> None:
    """Have `write` called in the state thread, without waiting. It must handle its own errors."""
    _state_thread.submit(write)


def write_now(write: Callable[[], None]) -> None:
    write()


async def flush_state_writes() -> None:
    """Wait for the writes that are queued."""
    await in_state_thread(lambda: None)


@contextlib.asynccontextmanager
async def entered(manager: Callable[[], contextlib.AbstractContextManager[T]]) -> AsyncIterator[T]:
    """Open and close a file or a lock in a thread. The manager sees no exception of the block."""
    stack = contextlib.ExitStack()
    try:
        yield await finish_in_thread(lambda: stack.enter_context(manager()))
    finally:
        await finish_in_thread(stack.close)


async def import_in_thread(*modules: str) -> None:
    """Load these modules, so that import statements on the loop find them in memory."""
    for module in modules:
        await asyncio.to_thread(importlib.import_module, module)


class Refresher:
    """Runs a function that reads the disk and stores what it has found. If the disk stalls, callers
    go on with the last values, and no second call is started."""

    def __init__(self, read: Callable[[], None], wait_s: float = 0.25) -> None:
        self._read, self._wait_s = read, wait_s
        self._running: asyncio.Future[None] | None = None
        self._wait_until_s = 0.0

    async def refresh(self) -> bool:
        """Return whether the call has ended within `wait_s` of its start. Raises what it raises."""
        loop = asyncio.get_running_loop()
        if (call := self._running) is None or call.done():
            call = self._running = loop.run_in_executor(None, self._read)
            self._wait_until_s = loop.time() + self._wait_s
        await asyncio.wait((call,), timeout=max(0.0, self._wait_until_s - loop.time()))
        if call.done():
            call.result()
        return call.done()


async def _finish(call: "asyncio.Future[T]") -> T:
    cancellation = None
    while not call.done():
        try:
            await asyncio.wait((call,))
        except asyncio.CancelledError as exc:
            cancellation = exc
    if cancellation:
        raise cancellation from call.exception()
    return call.result()
