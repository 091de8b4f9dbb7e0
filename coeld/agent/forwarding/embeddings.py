"""Runs an encoder on the member that finishes first, or on another one if that fails."""

import asyncio
import contextlib
import logging
from collections.abc import Collection
from typing import Final

from coeld.agent.engine_link.embedding_client import EncoderRequest
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.choice import RequestOutline, encoder_candidates, tokens_of
from coeld.agent.forwarding.chooser import PendingChoice
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.forwarding.members import Awaited
from coeld.errors import CoeldError, ModelError, NoModel, PeerError, PeerGone, Starting, Unavailable
from coeld.ids import NodeId
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.summary import Prediction
from coeld.wire.demand import Installed
from coeld.wire.requests import Embedded

START_S: Final = 120.0
"""A request waits this long for an engine that is starting."""
RETRY_S: Final = 0.25

log = logging.getLogger(__name__)


class EncoderForwarder:
    def __init__(self, forwarder: Forwarder, engine: EngineClient, perception: Perception) -> None:
        self._forwarder, self._engine, self._perception = forwarder, engine, perception

    async def embed(self, model: Installed, order: EncoderRequest) -> Embedded:
        """Raises CoeldError."""
        failures: dict[NodeId, CoeldError] = {}
        outline = RequestOutline(tokens_of(model, order.texts, order.query), 0)
        choice = PendingChoice(
            model.release.model, outline, lambda: self._candidates(model, failures)
        )
        until_s = self._engine.health.clock() + START_S
        while True:
            node, tokens = await self._forwarder.chooser.choose(choice)
            if node is None:
                starting = [n for n, error in failures.items() if isinstance(error, Starting)]
                if not starting or self._engine.health.clock() >= until_s:
                    raise _outcome(model, failures.values())
                del failures[starting[0]]
                await asyncio.sleep(RETRY_S)
                continue
            try:
                return await self._attempt(node, order, tokens)
            except (PeerError, Unavailable, ModelError) as exc:
                failures[node] = exc.with_traceback(None)
                if not isinstance(exc, Starting):
                    log.warning(
                        "%s failed on %s: %s", model.name, self._perception.name_of(node), exc
                    )

    async def unload(self, model: Installed) -> None:
        for node in self._candidates(model, ()):
            with contextlib.suppress(CoeldError):
                await self._attempt(node, EncoderRequest(model.name, [], keep_alive_s=0), 0)

    def _candidates(self, model: Installed, failed: Collection[NodeId]) -> dict[NodeId, Prediction]:
        records = [each for each in self._perception.present() if each.origin not in failed]
        left_out = {*self._engine.health.excluded_coordinators(), *self._perception.suspects()}
        return encoder_candidates(model, records, left_out)

    async def _attempt(self, node: NodeId, order: EncoderRequest, tokens: int) -> Embedded:
        forwarder = self._forwarder
        with forwarder.ledger.assigned(forwarder.me, node, tokens):
            if node == forwarder.me:
                return await self._engine.embeddings.encode(order)
            body = protocol.encode(protocol.ForwardedTexts(order, tokens))
            events = forwarder.members.events(Awaited(node), protocol.EMBED_PATH, body)
            match [event async for event in events]:
                case [Embedded() as found]:
                    return found
        raise PeerGone("it sent no vectors")


def _outcome(model: Installed, failures: Collection[CoeldError]) -> CoeldError:
    unreachable = NoModel(f"No device that has {model.name} is reachable: ask again later.")
    return next((each for each in failures if not isinstance(each, PeerError)), unreachable)
