"""The boundary around code that runs for one request: whatever that raises ends only the request.

Outside of it, an exception is a bug in state that all requests share, and ends the process.
"""

import logging
from collections.abc import Callable
from types import TracebackType

from coeld.engine.model.work_log import WORK_LOG
from coeld.errors import CoeldError, InternalError, Overloaded, PeerError
from coeld.wire.deaths import WorkItem, pack_work
from coeld.wire.ipc.failure import NO_MEMORY

log = logging.getLogger(__name__)


class RequestBoundary:
    """Passes an exception of its block to `fail`. That includes a panic of a Rust library, which is
    no `Exception`. A PeerError concerns the pipeline, and is raised on."""

    def __init__(self, fail: Callable[[CoeldError], None], *work: WorkItem) -> None:
        """If the process dies in the block, the agent finds `work` in the work log."""
        self._fail, self._computing = fail, WORK_LOG.computing(pack_work(work))

    def __enter__(self) -> None:
        self._computing.__enter__()

    def __exit__(
        self, _kind: object, raised: BaseException | None, _traceback: TracebackType | None
    ) -> bool:
        self._computing.__exit__(None, None, None)
        if raised is None or isinstance(raised, PeerError | KeyboardInterrupt | SystemExit):
            return False
        self._fail(_for_client(raised))
        return True


def _for_client(raised: BaseException) -> CoeldError:
    if isinstance(raised, CoeldError):
        return raised
    if isinstance(raised, MemoryError):
        return Overloaded(NO_MEMORY)
    log.error("a request has failed unexpectedly", exc_info=raised)
    return InternalError(
        f"This request has met a bug in coeld ({type(raised).__name__}). Other requests are not "
        "affected. Please report it, with the file of `coeld doctor --report FILE`."
    )
