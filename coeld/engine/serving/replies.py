"""Tracks the requests that the engine has begun, and sends their output to the agent."""

import threading
from collections.abc import Callable

from coeld.engine.model.activity import Activity
from coeld.errors import CoeldError
from coeld.wire.ipc.events import FinalPayload, Payload, RequestOutput, SendEvent
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import Admitted


class Reply:
    """Sends the output of one request. Any thread may use it."""

    def __init__(self, ident: str, send: SendEvent, end: Callable[[str], object]) -> None:
        """`end` ends a request, and returns None if it is not pending."""
        self.id = ident
        self.cancelled = threading.Event()
        self.has_ended = False
        self.has_begun = False
        """It has sent more than `Admitted`. An answer reports its prefill before computing it."""
        self._send, self._end = send, end

    def send(self, payload: Payload) -> None:
        """Send a payload. A final one is dropped if the request has ended or was cancelled."""
        if isinstance(payload, FinalPayload) and self._end(self.id) is None:
            return
        self.has_begun = self.has_begun or not isinstance(payload, Admitted)
        self._send(RequestOutput(self.id, payload))

    def fail(self, error: CoeldError) -> None:
        self.send(Failure.of(error))


class Replies:
    """Holds the requests that have neither ended nor been cancelled. Each keeps the device busy."""

    def __init__(
        self, send: SendEvent, activity: Activity, on_end: Callable[[], None] = lambda: None
    ) -> None:
        """`on_end` is called after a request has ended or was cancelled."""
        self._send, self._activity, self._on_end = send, activity, on_end
        self._pending: dict[str, Reply] = {}

    def begin(self, ident: str) -> Reply:
        reply = Reply(ident, self._send, self._end)
        self._activity.mark((self, ident), True)
        self._pending[ident] = reply
        return reply

    def cancel(self, ident: str) -> bool:
        """Return whether the request was pending here."""
        if (reply := self._pending.get(ident)) is not None:
            reply.cancelled.set()
        return self._end(ident) is not None

    def _end(self, ident: str) -> Reply | None:
        self._activity.mark((self, ident), False)
        if (reply := self._pending.pop(ident, None)) is not None:
            reply.has_ended = True
            self._on_end()
        return reply
