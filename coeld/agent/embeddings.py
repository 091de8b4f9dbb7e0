"""Brings a request for an embedding model to a device that has it: this one, or else another.

The others are tried in the same order everywhere, so the model is open on one of them. A forwarded
request travels like weights do, as MessagePack over HTTP, and is never forwarded again.
"""

import asyncio
from typing import Final

import msgspec
from msgspec import Struct

from coeld.agent.embedding_client import EmbeddingClient, EncoderRequest
from coeld.agent.http_client import HttpPeer, request
from coeld.agent.tasks import run_until
from coeld.agent.weights.transfers import Transfers
from coeld.errors import CoeldError, ModelError, NoModel, Unavailable
from coeld.swarm.node import Node
from coeld.wire.demand import Installed
from coeld.wire.ipc.failure import Failure
from coeld.wire.requests import Embedded

PATH: Final = "/embed"
VALUE_BYTES: Final = 9
"""A float takes this much in MessagePack."""
POLL_S: Final = 1.0
"""This often, a forwarded request checks that its device is still there."""


class ForwardedResult(Struct, frozen=True):
    result: Embedded | None = None
    error: Failure | None = None


class Embeddings:
    """`local` runs the models of this device."""

    def __init__(self, local: EmbeddingClient, node: Node, transfers: Transfers) -> None:
        self._local, self._node, self._transfers = local, node, transfers

    async def embed(self, model: Installed, order: EncoderRequest) -> Embedded:
        """Use the first device that has this version and can answer. Raises CoeldError."""
        own = {each.name: each.release for each in self._node.perception.me.installed}
        here = [None] if own.get(model.name) == model.release else []
        failure: CoeldError = NoModel(
            f"No device that has {model.name} is reachable: ask again later."
        )
        for holder in (*here, *self._transfers.holders(model)):
            try:
                return await (
                    self._forward(holder, model, order) if holder else self._local.encode(order)
                )
            except (Unavailable, ModelError) as exc:
                failure = exc
        raise failure

    async def serve(self, body: bytes) -> bytes:
        """Answer an order that another device has forwarded."""
        try:
            reply = ForwardedResult(
                await self._local.encode(msgspec.msgpack.decode(body, type=EncoderRequest))
            )
        except (CoeldError, msgspec.DecodeError) as exc:
            reply = ForwardedResult(error=Failure.of(exc))
        return msgspec.msgpack.encode(reply)

    async def _forward(self, holder: HttpPeer, model: Installed, order: EncoderRequest) -> Embedded:
        size_max = (len(order.texts) + 1) * (model.dimensions + 1024) * VALUE_BYTES
        call = request(holder, PATH, size_max, msgspec.msgpack.encode(order))
        try:
            if (data := await run_until(self._gone(holder), call)) is None:
                raise ConnectionError("it has gone")
            reply = msgspec.msgpack.decode(data, type=ForwardedResult)
        except (OSError, ModelError, msgspec.DecodeError) as exc:
            why = str(exc) or type(exc).__name__
            text = f"The device with this embedding model ({holder}) did not answer: {why}."
            raise Unavailable(f"{text} Ask again.") from exc
        if reply.result is None:
            raise reply.error.to_error() if reply.error else CoeldError(f"{holder} sent no result.")
        return reply.result

    async def _gone(self, holder: HttpPeer) -> None:
        present = self._node.perception.present
        while any(holder.node == record.origin for record in present()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
