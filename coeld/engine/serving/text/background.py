"""Prepares a request's grammar or a large prompt in a thread, so that running answers go on."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Final, TypeVar

from coeld.engine.core.boundary import RequestBoundary
from coeld.engine.model.progress import PROGRESS
from coeld.errors import Overloaded, Unavailable
from coeld.wire.deaths import WorkItem
from coeld.wire.ipc.failure import NO_MEMORY

T = TypeVar("T")

STACK_BYTES: Final = 64 << 20
"""llguidance recurses along references. The limits need 5 MB, whatever `ulimit -s` says, and the
rest is for chains that they underestimate. Only the used part takes memory."""

_CANCELLED: Final = ContextVar[threading.Event | None]("cancelled", default=None)
_STARTING: Final = threading.Lock()
"""The stack size is a setting of the whole process."""


def in_background(
    function: Callable[[], T], cancelled: threading.Event, work: WorkItem
) -> Future[T]:
    """Start `function`, which ends at its next `stop_if_cancelled` once `cancelled` is set. A crash
    is attributed to `work`. Raises Overloaded."""
    future = Future[T]()

    def run() -> None:
        _CANCELLED.set(cancelled)
        with RequestBoundary(future.set_exception, work), PROGRESS.step(), PROGRESS.waiting():
            future.set_result(function())

    with _STARTING:
        usual_bytes = threading.stack_size(STACK_BYTES)
        try:
            threading.Thread(target=run, name="prepare", daemon=True).start()
        except RuntimeError:
            raise Overloaded(NO_MEMORY) from None
        finally:
            threading.stack_size(usual_bytes)
    return future


def stop_if_cancelled() -> None:
    """Count progress. Raises Unavailable if nobody waits for this thread's work any more."""
    PROGRESS.advance()
    if (cancelled := _CANCELLED.get()) and cancelled.is_set():
        raise Unavailable("The request was cancelled.")
