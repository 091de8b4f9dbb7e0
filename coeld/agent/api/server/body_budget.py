"""Keeps one memory budget for all request bodies in flight, in the agent and in the engine.

A request reserves what its body will cost before the body is read, so TCP holds back the clients
that have to wait. The reservation lasts until the answer ends, as the engine's copy does. An
answer that is large for its request reserves memory as well.
"""

import asyncio
import gc
import itertools
from collections.abc import Awaitable, Callable, Collection
from functools import cache
from typing import Final

from starlette.types import Scope

from coeld.agent.support.tasks import wait_at_most
from coeld.errors import Overloaded
from coeld.host.heap import give_memory_back
from coeld.host.memory import default_budget_bytes, read_memory

FREE_BYTES: Final = 64 << 10
"""A body up to this size needs no reservation: the server buffers as much for any connection."""
TEXT_FACTOR: Final = 8
"""A byte of text takes this much memory: both processes hold it, at up to 4 bytes a character."""
IMAGE_FACTOR: Final = 4
"""A byte of base64 takes this much memory: the body, the parsed string, and the file in both."""
DECODED_IMAGE_BYTES: Final = 12_000_000
"""One image's scaled pixels and embeddings take about this much, at the default pixel limit."""
WAIT_S: Final = 50.0
"""A request that has waited this long is refused, since proxies give up after 60 s."""
WAITING_MAX: Final = 64
COLLECT_BYTES: Final = 32_000_000
"""After so many released bytes, garbage is collected and returned to the system. The traceback of a
failed request holds its body in a reference cycle, and the collector counts objects, not bytes."""
SCOPE_KEY: Final = "coeld.reservation"
ANSWER_STEP_BYTES: Final = 1 << 20
"""An answer may take this much more than it has reserved, so most answers reserve nothing."""

ReserveAnswer = Callable[[int, bool], Awaitable[None]]
"""Takes the memory for the answer so far, and whether to wait for it. Raises Overloaded."""


def cost_bytes(text_bytes: int, base64_bytes: int = 0, images: int = 0) -> int:
    return TEXT_FACTOR * text_bytes + IMAGE_FACTOR * base64_bytes + DECODED_IMAGE_BYTES * images


class Budget:
    """Requests are admitted oldest first, but one that fits need not wait for one that does not."""

    def __init__(self, total_bytes: int) -> None:
        self.total_bytes = total_bytes
        self._released_bytes = 0
        """Counts what was released since the last collection."""
        self._held: dict[int, int] = {}
        """Maps each request's number to the bytes that it holds."""
        self._waiting: dict[int, tuple[int, asyncio.Event]] = {}
        """Maps a request's number to the bytes that it wants, and the event that grants them."""
        self._overdrawn: int | None = None
        """This request was the last that was allowed to exceed the budget."""

    async def reserve(self, request: int, size_bytes: int, wait: bool = True) -> None:
        """Changes what a request holds to `size_bytes`. Raises Overloaded.

        No request holds more than three quarters of the budget. So the largest can run even on a
        small device, one at a time, and small ones pass it.
        """
        granted = asyncio.Event()
        self._waiting[request] = min(size_bytes, self.total_bytes * 3 // 4), granted
        try:
            self._grant()
            if not granted.is_set() and wait and len(self._waiting) <= WAITING_MAX:
                await wait_at_most(granted, WAIT_S)
        finally:
            self._waiting.pop(request, None)
        if not granted.is_set():
            raise Overloaded(
                f"Other requests use the {self.total_bytes // 10**6} MB of memory that this "
                "device has for requests and answers. Ask again in a moment, or send smaller "
                "images."
            )

    def held_bytes(self, request: int) -> int:
        return self._held.get(request, 0)

    def release(self, request: int) -> None:
        self._released_bytes += self._held.pop(request, 0)
        if self._released_bytes >= COLLECT_BYTES:
            self._released_bytes = 0
            gc.collect()
            give_memory_back()
        self._grant()

    def _grant(self) -> None:
        """Requests that hold memory and wait for more could block each other for good. So one of
        them at a time may disregard what the others hold."""
        growing = sorted(self._waiting.keys() & self._held.keys())
        for request in [*growing, *sorted(self._waiting.keys() - self._held.keys())]:
            wanted, granted = self._waiting[request]
            if wanted > max(self._held.get(request, 0), self._free_bytes([request])):
                may_overdraw = self._overdrawn == request or self._overdrawn not in self._held
                if not (request in growing and may_overdraw) or wanted > self._free_bytes(growing):
                    continue
                self._overdrawn = request
            self._held[request] = wanted
            del self._waiting[request]
            granted.set()

    def _free_bytes(self, without: Collection[int]) -> int:
        return self.total_bytes - sum(s for one, s in self._held.items() if one not in without)


@cache
def budget() -> Budget:
    """Returns this process's budget: a quarter of the memory that a device keeps from weights."""
    total_bytes = read_memory().total_bytes
    return Budget((total_bytes - default_budget_bytes(total_bytes)) // 4)


_numbers = itertools.count()


async def reserve(scope: Scope, size_bytes: int, wait: bool = True) -> None:
    """Reserves memory until the current task ends. The server runs each request, including its
    streamed answer, in a task of its own. Raises Overloaded."""
    await budget().reserve(_number(scope), size_bytes, wait)


def for_answer(scope: Scope) -> ReserveAnswer:
    """Returns a function that reserves memory for the answer, beside that for the body. Call this
    in the request's own task, once the body is read."""
    number = _number(scope)
    body_bytes, answer_bytes = budget().held_bytes(number), 0

    async def reserve_answer(size_bytes: int, wait: bool) -> None:
        nonlocal answer_bytes
        if size_bytes > answer_bytes + ANSWER_STEP_BYTES:
            await budget().reserve(number, body_bytes + size_bytes, wait)
            answer_bytes = size_bytes

    return reserve_answer


def _number(scope: Scope) -> int:
    if SCOPE_KEY not in scope:
        scope[SCOPE_KEY] = number = next(_numbers)
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(lambda _: budget().release(number))
    return int(scope[SCOPE_KEY])
