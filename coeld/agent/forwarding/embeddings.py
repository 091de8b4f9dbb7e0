"""Runs an encoder on the member that finishes first, or on another one if that fails."""

import contextlib
import logging
from collections.abc import Collection
from typing import Final

from coeld.agent.engine_link.embedding_client import EncoderRequest
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.choice import Candidate, RequestOutline, encoder_candidates, tokens_of
from coeld.agent.forwarding.chooser import PendingChoice
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.forwarding.members import Awaited
from coeld.agent.support.node_watch import NodeWatch
from coeld.errors import CoeldError, ModelError, NoModel, PeerError, PeerGone, Starting, Unavailable
from coeld.ids import NodeId
from coeld.wire.demand import Installed
from coeld.wire.requests import Embedded

START_S: Final = 120.0
"""A request waits this long for an engine that is starting."""

log = logging.getLogger(__name__)


class EncoderForwarder:
    def __init__(self, forwarder: Forwarder, engine: EngineClient, node: NodeWatch) -> None:
        self._forwarder, self._engine, self._node = forwarder, engine, node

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
                if not starting or self._node.is_closed or self._engine.health.clock() >= until_s:
                    raise _outcome(model, failures.values())
                del failures[starting[0]]
                await self._node.next_view(START_S)
                continue
            try:
                return await self._attempt(node, order, tokens)
            except (PeerError, Unavailable, ModelError) as exc:
                failures[node] = exc.with_traceback(None)
                if not isinstance(exc, Starting):
                    name = self._node.view.devices.name_of(node)
                    log.warning("%s failed on %s: %s", model.name, name, exc)

    async def unload(self, model: Installed) -> None:
        for node in self._candidates(model, ()):
            with contextlib.suppress(CoeldError):
                await self._attempt(node, EncoderRequest(model.name, [], keep_alive_s=0), 0)

    def _candidates(self, model: Installed, failed: Collection[NodeId]) -> dict[NodeId, Candidate]:
        devices = self._node.view.devices
        records = [each for each in devices.present if each.origin not in failed]
        left_out = {*self._engine.health.excluded_coordinators(), *devices.suspects}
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
