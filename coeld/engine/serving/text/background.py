"""Runs the slow steps of requests beside the scheduler's thread, so that running answers go on."""

import threading
from collections.abc import Callable
from contextlib import nullcontext
from contextvars import ContextVar
from operator import attrgetter
from typing import Final, NamedTuple

from coeld.engine.model.progress import PROGRESS
from coeld.errors import Overloaded, Unavailable
from coeld.wire.ipc.failure import NO_MEMORY

STACK_BYTES: Final = 64 << 20
"""llguidance recurses along references. The limits need 5 MB, whatever `ulimit -s` says, and the
rest is for chains that they underestimate. Only the used part takes memory."""

_CANCELLED: Final = ContextVar[threading.Event | None]("cancelled", default=None)
_STARTING: Final = threading.Lock()
"""The stack size is a setting of the whole process."""


class QueuedTask(NamedTuple):
    run: Callable[[], None]
    """It must not raise."""
    cancelled: threading.Event
    """Once this is set, the task is dropped, or ends at its next `stop_if_cancelled`."""
    size_bytes: int = 0
    is_due: Callable[[], bool] = lambda: True


class TaskThread:
    """Runs one task at a time, which bounds their memory. The smallest goes first, so a small task
    waits for at most one large one. The first task starts the thread."""

    def __init__(self, name: str, only_waits: bool = False) -> None:
        """A thread that `only_waits` for a worker process can neither hang nor crash the engine, so
        the agent does not watch it."""
        self._name, self.only_waits, self._is_started = name, only_waits, False
        self._tasks: list[QueuedTask] = []
        self._changed = threading.Condition()

    def submit(self, task: QueuedTask) -> None:
        """Raises Overloaded."""
        with self._changed:
            if not self._is_started:
                _start(threading.Thread(target=self._run, name=self._name, daemon=True))
                self._is_started = True
            self._tasks.append(task)
            self._changed.notify()

    def review(self) -> None:
        """Drop the tasks that were cancelled, and see whether another has become due."""
        with self._changed:
            if self._tasks:
                self._tasks = [task for task in self._tasks if not task.cancelled.is_set()]
                self._changed.notify()

    def _run(self) -> None:
        while True:
            task = self._take()
            _CANCELLED.set(task.cancelled)
            with nullcontext() if self.only_waits else PROGRESS.step():
                task.run()
            del task  # it would keep a closed model in memory

    def _take(self) -> QueuedTask:
        with self._changed:
            due = self._changed.wait_for(lambda: [task for task in self._tasks if task.is_due()])
            self._tasks.remove(task := min(due, key=attrgetter("size_bytes")))
            return task


def _start(thread: threading.Thread) -> None:
    with _STARTING:
        usual_bytes = threading.stack_size(STACK_BYTES)
        try:
            thread.start()
        except RuntimeError:
            raise Overloaded(NO_MEMORY) from None
        finally:
            threading.stack_size(usual_bytes)


def stop_if_cancelled() -> None:
    """Count progress. Raises Unavailable if nobody waits for this thread's work any more."""
    PROGRESS.advance()
    if (cancelled := _CANCELLED.get()) and cancelled.is_set():
        raise Unavailable("The request was cancelled.")
