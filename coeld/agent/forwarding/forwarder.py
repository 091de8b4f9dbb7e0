"""The entry's end of forwarding: chooses a coordinator, and another one if that fails.

Other members are asked for their load only if their answers could change the choice. So a request
that stays here, or that goes to the one coordinator of a group, waits for nobody. Gossiped
loads would be stale, and would wake every device for every request.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.choice import RequestOutline, by_finish, candidates, outline_of
from coeld.agent.forwarding.continuation import Continuation
from coeld.agent.forwarding.ledger import Ledger
from coeld.agent.forwarding.members import GracePeriod, MemberCalls
from coeld.agent.forwarding.protocol import ForwardedRequest, LoadQuery, MemberLoad
from coeld.agent.http_client import HttpPeer
from coeld.agent.model_client import ModelClient
from coeld.errors import NotCovered, PeerError, PeerGone, PeerSlow, Unavailable, Updating
from coeld.ids import NodeId
from coeld.settings.engine import EngineSettings
from coeld.sizing.facts import ModelDemand
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.swarm.events import Used
from coeld.swarm.node import Node
from coeld.swarm.summary import Prediction
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import Admitted, AnswerEvent, Done, GenerationRequest, Relayed, TokensSent

FAILURES_MAX: Final = 2
"""After so many coordinators have failed, the entry answers: the request may be the cause."""
ASKED_MAX: Final = 8
"""At most this many members are asked for their load."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Job:
    client: ModelClient
    model: ModelDemand
    outline: RequestOutline
    on_assigned: Callable[[str], None]
    failures: dict[NodeId, Exception] = field(default_factory=dict)
    cached_tokens: int = 0
    """The chosen coordinator is expected to have so many."""

    def failed_with(self, kind: type[Exception]) -> tuple[NodeId, ...]:
        return tuple(node for node, error in self.failures.items() if isinstance(error, kind))


class Forwarder:
    """Answers the requests that this device has admitted. Run `members` in a task."""

    def __init__(
        self,
        node: Node,
        settings: EngineSettings,
        peer: Callable[[DeviceRecord], HttpPeer],
        doubt: Callable[[NodeId], None],
    ) -> None:
        self._node, self._settings, self.me = node, settings, node.node_id
        self.members = MemberCalls(node.perception, peer, doubt, settings.call_deadline_ms / 1000)
        self.ledger = Ledger()
        self.counts = RequestCounts()
        """Counts what the engine does not: forwarded requests, and their tokens from others."""
        self._asking = asyncio.Lock()
        """Requests ask for loads one after the other. Each then reuses the connections of the last,
        and skips the members that it has taken or found stuck."""
        self._speeds: dict[int, tuple[object, dict[NodeId, Prediction]]] = {}
        """Holds the candidates of each slot, with the inputs that they were computed from."""

    def kv_bits(self, model: ModelDemand) -> int:
        return chosen_kv_bits(self._settings.kv_cache_bits, model.kv_bits)

    async def generate(
        self, client: ModelClient, ask: GenerationRequest, on_assigned: Callable[[str], None]
    ) -> AsyncGenerator[AnswerEvent, None]:
        """Work like `client.generate`. `on_assigned` gets the name of each coordinator before its
        first event, or "" for this device."""
        if client.model is None or client.serves is None:
            raise client.not_ready()
        context_tokens = client.serves[1]
        outline = outline_of(ask) if self._node.perception.present()[1:] else RequestOutline(0, 0)
        job = _Job(client, client.model, outline, on_assigned)
        coordinator = await self._choose(job)
        if coordinator == self.me or not protocol.can_carry(pinned := self._pinned(ask)):
            events = self._attempt(job, self.me, ask)
        else:
            pixels_max = self._settings.image_pixels_max
            limits = Relayed(context_tokens=context_tokens, image_pixels_max=pixels_max)
            continuation = Continuation(pinned, limits, time.time())
            events = self._forwarded(job, coordinator, continuation)
        async with contextlib.aclosing(events):
            async for event in events:
                yield self._named(event) if isinstance(event, Done) else event

    def _pinned(self, ask: GenerationRequest) -> GenerationRequest:
        """Fix what each coordinator would otherwise decide for itself."""
        return replace(
            ask,
            seed=secrets.randbits(64) if ask.seed is None else ask.seed % 2**64,
            kl_budget=self._settings.kl_budget if ask.kl_budget is None else ask.kl_budget,
        )

    def _named(self, done: Done) -> Done:
        nodes = dict.fromkeys((done.coordinator, *done.devices))
        names = tuple(self._node.perception.name_of(NodeId(node)) for node in nodes)
        return replace(done, coordinator=names[0], devices=names)

    # The choice

    async def _choose(self, job: _Job) -> NodeId:
        """The caller must assign the request before it awaits anything, so that the next choice
        counts it."""
        if (chosen := await self._chosen(job, may_ask=False)) is None:
            async with self._asking:
                chosen = await self._chosen(job, may_ask=True)
        return chosen or self.me

    async def _chosen(self, job: _Job, may_ask: bool) -> NodeId | None:
        """Return None if the choice depends on the loads of others, unless it `may_ask` them."""
        speeds, outline, me = self._candidates(job), job.outline, self.me
        own = {me: self.ledger.cached(job.model.model, outline.searched)} if me in speeds else {}

        def ranked(known: dict[NodeId, MemberLoad]) -> list[NodeId]:
            loads = {node: self.ledger.load(node, load) for node, load in (known | own).items()}
            return by_finish(me, speeds, loads, outline)

        known = dict.fromkeys(speeds, MemberLoad(cached=tuple(outline.earlier)))  # at best
        order = ranked(known)
        if order[1:] and (ahead := [*takewhile(me.__ne__, order)][:ASKED_MAX]):
            if not may_ask:
                return None
            known = await self.members.loads(ahead, LoadQuery(job.model.model, outline.searched))
            order = ranked(known)
        if not order:
            return me
        job.cached_tokens = outline.cached_tokens((known | own)[order[0]].cached)
        return order[0]

    def _candidates(self, job: _Job) -> dict[NodeId, Prediction]:
        slot, perception = self._node.slots[job.client.index], self._node.perception
        table = slot.placement.table if slot.placement else None
        if table is None or table.layout is None or table.missing_bytes:
            return {}
        if len(job.failures) >= FAILURES_MAX or job.failed_with(NotCovered):
            return {}  # after NotCovered, each further attempt would wait for the experts again
        absent = table.absent.union(job.failed_with(PeerError))
        left_out = self.members.left_out().union(job.failures)
        inputs = perception.market, perception.supply, table.layout, absent, left_out
        before, speeds = self._speeds.get(slot.index, (None, {}))
        if inputs != before and (swarm := slot.swarm):
            speeds = candidates(swarm, table.layout, absent, left_out) if swarm.present[1:] else {}
            self._speeds[slot.index] = inputs, speeds
        return speeds

    # The attempts

    async def _forwarded(
        self, job: _Job, coordinator: NodeId, continuation: Continuation
    ) -> AsyncGenerator[AnswerEvent, None]:
        now_s = asyncio.get_running_loop().time
        while True:
            is_remote = coordinator != self.me
            ask = continuation.request(is_remote, job.failed_with(PeerSlow))
            try:
                async with contextlib.aclosing(self._attempt(job, coordinator, ask)) as events:
                    async for event in events:
                        if isinstance(event, TokensSent):
                            self.counts.tokens += len(event.tokens)
                        elif isinstance(event, Done) and is_remote:
                            self.counts.tokens += event.completion_tokens - len(continuation.tokens)
                        if shown := continuation.take(event, now_s()):
                            self._count(job, shown, continuation, is_remote)
                            yield shown
                return
            except (PeerError, Unavailable) as exc:
                if not is_remote:
                    raise
                name = self._node.perception.name_of(coordinator)
                log.warning("%s: an answer continues without %s: %s", job.model.name, name, exc)
                job.failures[coordinator] = exc.with_traceback(None)
                self.members.leave_out(coordinator, exc)
                continuation.interrupted(coordinator)
            coordinator = await self._choose(job)

    def _count(
        self, job: _Job, event: AnswerEvent, continuation: Continuation, is_remote: bool
    ) -> None:
        if isinstance(event, Admitted):
            self.counts.requests += 1
            self.counts.prompt_tokens += event.prompt_tokens
            job.client.emit(Used(1, event.prompt_tokens, 0))
        elif isinstance(event, Done):
            tokens = event.completion_tokens if is_remote else len(continuation.tokens)
            job.client.emit(Used(0, 0, tokens))

    async def _attempt(
        self, job: _Job, coordinator: NodeId, ask: GenerationRequest
    ) -> AsyncGenerator[AnswerEvent, None]:
        """Yield the events of one coordinator. Raises PeerError, and the request's own errors."""
        tokens = job.outline.prompt_tokens - job.cached_tokens
        if coordinator == self.me:
            if job.client.model and job.client.model.model != job.model.model:
                raise Updating(f"{job.model.name} has changed to a new version: ask again.")
            self.ledger.keep(job.model.model, job.outline.kept)
            job.on_assigned("")
            events = job.client.generate(ask)
        else:
            job.on_assigned(self._node.perception.name_of(coordinator))
            bits, kept = self.kv_bits(job.model), job.outline.kept
            order = ForwardedRequest(job.model.model, bits, ask, tokens, kept)
            events = self._remote_events(job.client, coordinator, order)
        with self.ledger.assigned(self.me, coordinator, tokens) as assignment:
            async with contextlib.aclosing(events):
                async for event in events:
                    assignment.take(event)
                    if isinstance(event, Done):
                        event = replace(event, coordinator=coordinator)
                    yield event

    async def _remote_events(
        self, client: ModelClient, coordinator: NodeId, order: ForwardedRequest
    ) -> AsyncGenerator[AnswerEvent, None]:
        def on_late(is_late: bool) -> None:
            client.report_late(on_late, (coordinator,) if is_late else ())

        placement = self._node.slots[client.index].placement
        grace_s = placement.table.grace_s.get(coordinator, 0.0) if placement else 0.0
        grace = GracePeriod(grace_s, on_late)
        frames = self.members.frames(coordinator, protocol.encode(order), grace)
        async with contextlib.aclosing(frames):
            async for frame in frames:
                for event in frame:
                    if isinstance(event, Failure):
                        raise event.to_error()
                    yield event
                    if isinstance(event, Done):
                        return
        raise PeerGone("it ended the answer early")
