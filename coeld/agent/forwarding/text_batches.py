"""Merges a client's small requests for vectors while they wait, so that they share one choice of a
member, one call and one job of its engine. The model still reads each text alone, so batching
changes no vector."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from coeld.agent.engine_link.embedding_client import EncoderRequest
from coeld.agent.forwarding.window import RequestWindow
from coeld.errors import RequestError
from coeld.wire.fair_queue import Ticket
from coeld.wire.requests import Embedded

TEXTS_MAX: Final = 8
CHARS_MAX: Final = 2000
"""Larger batches would spread less evenly over the members."""


@dataclass(slots=True)
class _Batch:
    order: EncoderRequest
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    found: Embedded | None = None

    def has_room_for(self, order: EncoderRequest) -> bool:
        texts = self.order.texts + order.texts
        is_small = len(texts) <= TEXTS_MAX and sum(map(len, texts)) <= CHARS_MAX
        return is_small and replace(order, texts=[]) == replace(self.order, texts=[])


class TextBatches:
    """The first request of a batch runs it. If that fails or is cancelled, each runs alone, and
    gets an error of its own."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[str, str], _Batch] = {}
        """Holds the newest batch of each client and model."""

    async def embed(
        self,
        order: EncoderRequest,
        ticket: Ticket,
        window: RequestWindow,
        run: Callable[[EncoderRequest], Awaitable[Embedded]],
    ) -> Embedded:
        """Raises what `run` does."""
        key, own = (ticket.client, order.model), _Batch(replace(order, texts=[*order.texts]))
        if (batch := self._waiting.get(key)) and batch.has_room_for(order):
            first = len(batch.order.texts)
            batch.order.texts.extend(order.texts)
            await batch.ended.wait()
            if batch.found:
                return _part(batch.found, first, len(order.texts))
        else:
            self._waiting[key] = own
        try:
            with window.queued(ticket) as turn:
                await turn.wait()
                self._close(key, own)
                try:
                    own.found = await run(own.order)
                except RequestError:
                    if own.order == order:
                        raise
                    return await run(order)
        finally:
            self._close(key, own)
            own.ended.set()
        return _part(own.found, 0, len(order.texts))

    def _close(self, key: tuple[str, str], batch: _Batch) -> None:
        if self._waiting.get(key) is batch:
            del self._waiting[key]


def _part(found: Embedded, first: int, count: int) -> Embedded:
    part = slice(first, first + count)
    truncated = tuple(at - first for at in found.truncated if first <= at < first + count)
    return Embedded(found.vectors[part], found.tokens[part], truncated)
