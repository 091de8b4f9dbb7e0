"""Tracks the requests that were sent to the engine, and buffers the output of each.

A reader cannot slow the engine down, so one that falls too far behind is cut off.
"""

import asyncio
import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from coeld.errors import CoeldError, FrameError
from coeld.wire.ipc.commands import (
    CancelRequest,
    EmbedTexts,
    EngineCommand,
    Generate,
    RunEncoder,
    SlotRequest,
)
from coeld.wire.ipc.events import FinalPayload, Payload, RequestOutput, Vector, VectorsDone
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import Embedded

BUFFERED_EVENTS_MAX: Final = 2048
"""This many events of one request may wait for a slow reader: two for each token."""

SendCommand = Callable[[EngineCommand], None]

_ids = itertools.count(1)


def new_id() -> str:
    """Return an id that no other request of this process has."""
    return str(next(_ids))


def unexpected(payload: Payload) -> FrameError:
    return FrameError(f"the engine answered with an unexpected {type(payload).__name__}")


class OutputBuffer(asyncio.Queue[Payload | CoeldError]):
    can_move = False

    async def receive(self) -> Payload:
        """Return the request's next payload, or raise the error that ended it."""
        payload = await self.get()
        if isinstance(payload, CoeldError):
            raise payload
        return payload


class PendingRequests:
    """Holds the unfinished requests of one slot, or those of the encoders."""

    def __init__(self, send: SendCommand, on_end: Callable[[], None] = lambda: None) -> None:
        """`on_end` is called whenever requests have ended."""
        self._send, self._on_end = send, on_end
        self._buffers: dict[str, OutputBuffer] = {}

    def __len__(self) -> int:
        return len(self._buffers)

    @contextmanager
    def start(self, command: SlotRequest | RunEncoder) -> Iterator[OutputBuffer]:
        """Send the request, and cancel it if it is unfinished when the block is left."""
        buffer = OutputBuffer()
        is_relayed = isinstance(command, Generate) and command.ask.relayed is not None
        buffer.can_move = is_relayed or isinstance(command, RunEncoder)
        self._buffers[command.id] = buffer
        try:
            self._send(command)
            yield buffer
        finally:
            if self._buffers.pop(command.id, None) is not None:
                self._send(CancelRequest(command.id))
                self._on_end()

    async def vectors(self, command: EmbedTexts | RunEncoder) -> Embedded:
        """Send the request and collect its vectors. Raises CoeldError."""
        vectors: list[list[float]] = []
        with self.start(command) as output:
            while True:
                match await output.receive():
                    case Vector(vector):
                        vectors.append(vector)
                    case VectorsDone(tokens, truncated):
                        return Embedded(vectors, tokens, truncated)
                    case other:
                        raise unexpected(other)

    def deliver(self, output: RequestOutput) -> None:
        """Pass output to its reader. It is ignored unless its request is pending here."""
        buffer = self._buffers.get(output.id)
        if buffer is None:
            return
        item: Payload | CoeldError = output.payload
        if isinstance(item, Failure):
            item = item.to_error()
        elif buffer.qsize() >= BUFFERED_EVENTS_MAX:
            item = CoeldError("the client reads too slowly: its answer was cut off and cancelled.")
            self._send(CancelRequest(output.id))
        buffer.put_nowait(item)
        if isinstance(item, CoeldError | FinalPayload):
            del self._buffers[output.id]
            self._on_end()

    def cancel_movable(self, error: CoeldError) -> None:
        """End the requests that another member can continue."""
        for buffer in self._buffers.values():
            if buffer.can_move:
                buffer.put_nowait(error.copy())

    def cancel_all(self, error: CoeldError) -> None:
        for ident in self._buffers:
            self._send(CancelRequest(ident))
        self.fail_all(error)

    def fail_all(self, error: CoeldError) -> None:
        for buffer in self._buffers.values():
            buffer.put_nowait(error.copy())
        self._buffers.clear()
        self._on_end()
