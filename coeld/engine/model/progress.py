"""Counts what each step of the engine has finished, so that the agent can tell a hang from work.

A *step* is one turn of a scheduler, or one pass for another device. Its count rises with each task
of the kernels, each piece that is read of a file, and each poll of a peer. The counts go to the
agent with every pong (coeld.swarm.health.watchdog).
"""

import ctypes
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from coeld.engine.model.native import function
from coeld.store.shape import BlobRef
from coeld.store.store import Store
from coeld.wire.health import DISK_STALL_S, PAUSE_S_MAX, StepProgress
from coeld.wire.ipc.events import Pausing, SendEvent


class StepCounter:
    """Counts for one thread that runs steps, and for the threads that work for it."""

    def __init__(self) -> None:
        self.count = ctypes.c_int64()
        self.wait_limits_s: list[float] = []

    def report(self) -> StepProgress:
        return StepProgress(id(self), self.count.value, min([*self.wait_limits_s], default=0.0))


class _ThreadState(threading.local):
    counter: StepCounter | None = None


class Progress:
    """Holds the running steps of a process. Any thread may use it."""

    def __init__(self) -> None:
        self.steps: set[StepCounter] = set()
        self.read_bytes = 0
        """Counts the weights that any thread has read from the store."""
        self._thread = _ThreadState()

    def report(self) -> tuple[StepProgress, ...]:
        return tuple(counter.report() for counter in self.steps.copy())

    @contextmanager
    def step(self) -> Iterator[None]:
        counter = self._thread.counter or StepCounter()
        if counter is not self._thread.counter:
            self._count_in(counter)
        self.advance()
        self.steps.add(counter)
        try:
            yield
        finally:
            self.steps.discard(counter)

    def advance(self) -> None:
        if counter := self._thread.counter:
            counter.count.value += 1

    @contextmanager
    def waiting(self, limit_s: float = PAUSE_S_MAX) -> Iterator[None]:
        """Let this thread's count stand still for so long: it waits for a disk, a GPU, another
        thread, or a library that cannot count."""
        limits_s = counter.wait_limits_s if (counter := self._thread.counter) else []
        limits_s.append(limit_s)
        try:
            yield
        finally:
            self.advance()
            limits_s.remove(limit_s)

    def helper(self) -> Callable[[], None]:
        """Return an initializer for threads whose work is to count for this thread's steps."""
        return partial(self._count_in, self._thread.counter or StepCounter())

    def _count_in(self, counter: StepCounter) -> None:
        self._thread.counter = counter
        function("coeld_count_tasks_in", "", "p")(ctypes.addressof(counter.count))


PROGRESS: Final = Progress()


@contextmanager
def pausing(send: SendEvent) -> Iterator[None]:
    """Warn the agent that pings may go unanswered, because a library holds the GIL."""
    send(Pausing(begins=True))
    try:
        with PROGRESS.waiting():
            yield
    finally:
        send(Pausing(begins=False))


class WatchedStore(Store):
    """Counts its reads as progress."""

    def read(self, ref: BlobRef, memory: Sequence[memoryview] = ()) -> bool:
        with PROGRESS.waiting(DISK_STALL_S):
            return super().read(ref, memory)

    @staticmethod
    def on_read(size_bytes: int) -> None:
        PROGRESS.read_bytes += size_bytes
        PROGRESS.advance()
