"""Decides on which thread each step of a request runs.

A short step runs on the scheduler's thread at once, so a plain chat never waits behind a slow
request. Any other step goes to a task thread, which hands its result back to the scheduler's
thread. All models of a process share the task threads.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from coeld.engine.core.boundary import RequestBoundary
from coeld.engine.model.progress import PROGRESS
from coeld.engine.serving.replies import Reply
from coeld.engine.serving.text.background import QueuedTask, TaskThread
from coeld.wire.deaths import WorkItem

T = TypeVar("T")

PREPARING: Final = TaskThread("prepare")
"""This compiles grammars, and tokenizes large inputs."""
DECODING: Final = TaskThread("images", only_waits=True)
"""This calls the worker that decodes images. That worker may be busy encoding for many seconds,
which must not hold up PREPARING."""
CHECKING: Final = TaskThread("checks", only_waits=True)
"""This calls the worker that checks finished values, so no answer's end waits for another request's
grammar."""
SMALL_REQUEST_BYTES: Final = 64 << 10
"""Tokenizing an input of up to this size is a short step."""


def review_tasks() -> None:
    """Call this when a request has ended."""
    for thread in PREPARING, DECODING, CHECKING:
        thread.review()


@dataclass(frozen=True, eq=False)
class Steps:
    """Runs the steps of one request. An exception in a step ends the request, and so does its
    cancellation."""

    reply: Reply
    work: WorkItem
    """A crash of the engine in a step is attributed to this."""
    schedule: Callable[[Callable[[], None]], None]
    """It queues a call for the scheduler's thread."""

    def run(self, step: Callable[[], object], only_waits: bool = False) -> None:
        """Run a step on this thread. Templates, tokenizers and grammars count no progress."""
        if not self.reply.cancelled.is_set():
            work = () if only_waits else (self.work,)
            with RequestBoundary(self.reply.fail, *work), PROGRESS.waiting():
                step()

    def run_on(
        self,
        thread: TaskThread | None,
        step: Callable[[], T],
        then: Callable[[T], object] = lambda _result: None,
        size_bytes: int = 0,
        is_due: Callable[[], bool] = lambda: True,
    ) -> None:
        """Run `step` on `thread`, or without one at once. `then` gets its result on the scheduler's
        thread. Call this from a step on that thread. Raises Overloaded."""
        if thread is None:
            then(step())
            return

        def hand_over() -> None:
            self.schedule(partial(self.run, partial(then, step())))

        run = partial(self.run, hand_over, thread.only_waits)
        thread.submit(QueuedTask(run, self.reply.cancelled, size_bytes, is_due))

    def prepare(
        self,
        size_bytes: int,
        step: Callable[[], T],
        then: Callable[[T], object] = lambda _result: None,
    ) -> None:
        """Run a step whose time depends only on the size of its input."""
        self.run_on(PREPARING if size_bytes > SMALL_REQUEST_BYTES else None, step, then, size_bytes)
