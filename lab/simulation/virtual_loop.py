"""Runs asyncio code on the clock of a simulated world, as processes that stall, sleep and die."""

import asyncio
import contextvars
import selectors
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from coeld.swarm.sim.world import World

STEP_S = 0.02
"""The world runs at most this long before the loop sees what it has scheduled."""
OWNER = contextvars.ContextVar["Process"]("owner")


class Process:
    """Owns tasks. While it is stalled, none of them runs."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._stalls = 0
        self._deferred: list[tuple[Callable[[], None], contextvars.Context]] = []
        self._context = contextvars.Context()
        self._context.run(OWNER.set, self)
        self.is_alive = True
        self.suspended_s = 0.0
        """Its clock is this far behind the world's."""

    @property
    def runs(self) -> bool:
        return self.is_alive and not self._stalls

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        self._tasks[task := asyncio.create_task(work, context=self._context.copy())] = None
        task.add_done_callback(self._ended, context=contextvars.Context())
        return task

    def send(self, call: Callable[..., None], *arguments: Any) -> None:
        def unless_dead() -> None:
            if self.is_alive:
                call(*arguments)

        asyncio.get_running_loop().call_soon(unless_dead, context=self._context.copy())

    def run_or_defer(self, call: Callable[[], None], context: contextvars.Context) -> None:
        if self._stalls:
            self._deferred.append((call, context))
        else:
            call()

    def stall(self, for_s: float) -> None:
        self._stalls += 1
        contextvars.Context().run(asyncio.get_running_loop().call_later, for_s, self._resume)

    def suspend(self, for_s: float) -> None:
        """Stall, and leave that time out of the loop's clock and timers for this process."""
        self.stall(for_s)
        self.suspended_s += for_s

    def kill(self) -> None:
        self.is_alive = False
        for task in self._tasks:
            task.cancel()

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled():
            task.result()

    def _resume(self) -> None:
        self._stalls -= 1
        while self._deferred and not self._stalls:
            call, context = self._deferred.pop(0)
            context.run(call)


class _WorldSelector(selectors.SelectSelector):
    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def select(self, timeout: float | None = None) -> list[Any]:
        self._world.run(STEP_S if timeout is None else min(timeout, STEP_S))
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self, world: World) -> None:
        self._world = world
        super().__init__(_WorldSelector(world))

    def time(self) -> float:
        """Return the time on the clock of the process that asks, if any."""
        owner = OWNER.get(None)
        return self._world.now - (owner.suspended_s if owner else 0.0)

    def call_at(
        self, when: float, callback: Any, *arguments: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        """A process's timer fires later by the time for which the process is suspended."""
        schedule = partial(super().call_at, context=context)
        if (owner := OWNER.get(None)) is None:
            return schedule(when, callback, *arguments)

        def fire(suspended_s: float) -> None:
            if suspended_s != owner.suspended_s:
                schedule(when + owner.suspended_s, fire, owner.suspended_s)
            elif not handle.cancelled():
                callback(*arguments)

        handle = schedule(when + owner.suspended_s, fire, owner.suspended_s)
        return handle

    def call_soon(self, callback: Any, *arguments: Any, context: Any = None) -> asyncio.Handle:
        """Every step of a task passes through here, also after a timer."""
        call = partial(callback, *arguments)
        if context is not None and OWNER in context:
            call = partial(context[OWNER].run_or_defer, call, context)
        return super().call_soon(call, context=context)
