"""The entry's end of forwarding: runs an answer on a coordinator, or on another if that fails.

After a failure, coeld.swarm.health.attempts decides what to do, and this module does it.
"""

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import AsyncGenerator, Callable, Iterable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.choice import Candidate, RequestOutline, candidates, outline_of
from coeld.agent.forwarding.chooser import Chooser, PendingChoice
from coeld.agent.forwarding.continuation import Continuation
from coeld.agent.forwarding.ledger import Ledger
from coeld.agent.forwarding.members import Awaited, MemberCalls
from coeld.agent.forwarding.mover import Movable, Mover
from coeld.agent.forwarding.moves import on_next_replica_s
from coeld.agent.forwarding.protocol import ForwardedRequest, Withdrawal
from coeld.agent.forwarding.serving_view import (
    ServingView,
    others_have_room,
    own_view,
    view_of_others,
)
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import run_until
from coeld.errors import (
    Updating,
    Withdrawn,
)
from coeld.ids import NodeId
from coeld.settings.engine import EngineSettings
from coeld.sizing.context import SHARED_TOKENS_MAX
from coeld.sizing.facts import ModelDemand
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.store.image_sizes import SMALL_PIXELS
from coeld.swarm.health.attempts import (
    JUDGED_ERRORS,
    Attempts,
    Exhausted,
    Failed,
    Refuse,
    Situation,
    WaitUntil,
)
from coeld.swarm.health.quarantine import Quarantine
from coeld.wire.deaths import ID_BITS
from coeld.wire.health import Condition, HealthTable
from coeld.wire.ipc.node import RequestsCounted
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import (
    PRIVATE_TAG_BITS,
    Admitted,
    AnswerEvent,
    Done,
    Embedded,
    GenerationRequest,
    Relayed,
    TokensSent,
)

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Job:
    client: ModelClient
    can_forward: bool
    attempts: Attempts
    on_assigned: Callable[[str], None]


class Forwarder:
    """Answers the requests that this device has admitted. Call `run` in a task."""

    def __init__(
        self,
        node: NodeWatch,
        settings: EngineSettings,
        health: HealthTable,
        peer: Callable[[DeviceRecord], HttpPeer],
        doubt: Callable[[NodeId], None],
    ) -> None:
        self._node, self._settings, self.me = node, settings, health.me
        self._health = health
        self.members = MemberCalls(node, peer, doubt, health)
        self.ledger = Ledger()
        self.counts = RequestCounts()
        """Counts what the engine does not: relayed requests and their tokens."""
        self.chooser = Chooser(self.me, self.members, self.ledger)
        self._mover = Mover(
            self.me, self.members, self.ledger, self.chooser, lambda: health.clock()
        )
        self._quarantine = Quarantine()
        self._speeds: dict[int, tuple[object, dict[NodeId, Candidate]]] = {}
        """Holds the candidates of each slot, with the inputs that they were computed from."""
        self._views: dict[int, tuple[object, ServingView | None]] = {}
        """Does the same for the views of slots whose model is not open here."""

    async def run(self) -> None:
        await run_until(self.members.run(), self._mover.run())

    def kv_bits(self, model: ModelDemand) -> int:
        return chosen_kv_bits(self._settings.kv_cache_bits, model.kv_bits)

    async def generate(
        self, client: ModelClient, ask: GenerationRequest, on_assigned: Callable[[str], None]
    ) -> AsyncGenerator[AnswerEvent, None]:
        """Work like `client.generate`. `on_assigned` gets the name of each coordinator before its
        first event, or "" for this device."""
        has_others, pinned = bool(self._node.view.devices.others), self._pinned(ask)
        trace_id, clock = secrets.randbits(ID_BITS), self._health.clock
        attempts = Attempts(trace_id, ask, self._quarantine, clock())
        job = _Job(client, has_others and protocol.can_carry(pinned), attempts, on_assigned)
        await self._obey(job, None)
        model = attempts.model
        continuation = Continuation(pinned, self._limits(client, model, trace_id))
        outline = outline_of(ask) if has_others else RequestOutline(0, 0)
        find, awaited = partial(self._candidates, job), partial(self._awaited, client)
        choice = PendingChoice(model.model, outline, find, awaited)
        next_replica_s = partial(self._on_next_replica_s, client, outline)
        movable = Movable(
            choice, Withdrawal(model.model, trace_id), client.withdraw, next_replica_s
        )
        moved: tuple[NodeId, int] | None = None
        try:
            while True:
                chosen, tokens = moved or await self.chooser.choose(choice)
                moved = None
                if not attempts.may_try(coordinator := chosen or self.me):
                    await self._obey(job, Exhausted())
                    continue
                request = continuation.request(is_remote=coordinator != self.me)
                kept = [(model.model, each) for each in outline.kept if coordinator == self.me]
                try:
                    events = self._attempt(job, coordinator, request, outline, tokens)
                    with (
                        self.ledger.assigned(self.me, coordinator, tokens, kept) as assignment,
                        self._mover.following(movable, request.ticket, assignment),
                    ):
                        async with contextlib.aclosing(events):
                            async for event in events:
                                assignment.take(event)
                                for shown in self._take(job, continuation, coordinator, event):
                                    yield shown
                    return
                except Withdrawn:
                    if assignment.target and assignment.target in find():
                        moved = assignment.target, assignment.left_tokens
                        self.chooser.remember(assignment.target, outline.kept)
                    continue
                except JUDGED_ERRORS as exc:
                    failed = Failed(coordinator, exc.with_traceback(None), continuation.was_waiting)
                continuation.interrupted(coordinator)
                await self._obey(job, failed)
                name = self._node.view.devices.name_of(coordinator)
                log.warning(
                    "%s: an answer continues without %s: %s", model.name, name, failed.error
                )
        except asyncio.CancelledError:
            for report in attempts.abandoned(self._node.view.devices.present):
                client.emit(report)
            raise

    def prepare(self, client: ModelClient) -> None:
        """Have the engine get ready if this device is a coordinator, or the successor of one."""
        first = self._coordinators(client, ())
        if first and (self.me in first or self.me in self._coordinators(client, first)):
            client.prepare()

    def _pinned(self, ask: GenerationRequest) -> GenerationRequest:
        """Fix what each coordinator would otherwise decide for itself."""
        return replace(
            ask,
            seed=secrets.randbits(64) if ask.seed is None else ask.seed % 2**64,
            kl_budget=self._settings.kl_budget if ask.kl_budget is None else ask.kl_budget,
        )

    def _limits(self, client: ModelClient, model: ModelDemand, trace_id: int) -> Relayed:
        if client.model and client.serves:
            context_tokens = client.serves[1]
        else:
            view = self._serving(client)
            pooled = view and view.layout.context_tokens[self.kv_bits(model) == 8]
            tokens = self._settings.context_tokens or pooled or SHARED_TOKENS_MAX
            context_tokens = min(tokens, model.context_max)
        return Relayed(
            context_tokens=context_tokens,
            image_pixels_max=self._settings.image_pixels_max or SMALL_PIXELS,
            private_tag=secrets.randbits(PRIVATE_TAG_BITS),
            utc_offset_s=time.localtime().tm_gmtoff,
            trace_id=trace_id,
        )

    # The choice

    def _candidates(self, job: _Job) -> dict[NodeId, Candidate]:
        may_forward = job.can_forward and job.attempts.may_forward
        return self._coordinators(job.client, job.attempts.failures) if may_forward else {}

    def _on_next_replica_s(self, client: ModelClient, outline: RequestOutline) -> float:
        view = self._serving(client)
        return on_next_replica_s(view.swarm, view.layout, outline) if view else math.inf

    def _serving(self, client: ModelClient) -> ServingView | None:
        slot = self._node.view.slots[client.index]
        if slot.placement:
            return own_view(slot)
        inputs = slot.devices.revision, client.versions
        before, view = self._views.get(client.index, (None, None))
        if inputs != before:
            view = view_of_others(slot, client.versions)
            self._views[client.index] = inputs, view
        return view

    def _coordinators(
        self, client: ModelClient, without: Iterable[NodeId]
    ) -> dict[NodeId, Candidate]:
        if (view := self._serving(client)) is None:
            return {}
        (swarm, layout, absent), devices = view, self._node.view.devices
        left_out = {*without, *self._health.excluded_coordinators(), *devices.suspects}
        if layout.blocks(absent | left_out):
            absent |= left_out
        inputs = devices.revision, layout, absent, left_out
        before, speeds = self._speeds.get(client.index, (None, {}))
        if inputs != before:
            speeds = candidates(swarm, layout, absent, left_out) if swarm.present[1:] else {}
            self._speeds[client.index] = inputs, speeds
        return speeds

    # The attempts

    async def _obey(self, job: _Job, outcome: Failed | Exhausted | None) -> None:
        """Return when the request is to be tried. Raises CoeldError if it is refused."""
        decision = job.attempts.step(outcome, self._situation(job))
        while isinstance(decision, WaitUntil):
            await self._node.next_view(decision.at - self._health.clock())
            decision = job.attempts.step(None, self._situation(job))
        if isinstance(decision, Refuse):
            for event in decision.events:
                job.client.emit(event)
            raise decision.error

    def _situation(self, job: _Job) -> Situation:
        client, devices = job.client, self._node.view.devices
        slot, model = self._node.view.slots[client.index], client.model
        if model is None and job.can_forward and (view := self._serving(client)):
            model = view.swarm.demand
        if slot.placement is None:
            is_served = bool(self._candidates(job))
        else:
            is_wrong = self.me in self._health.having(Condition.WRONG)
            has_coordinator = not is_wrong or bool(self._coordinators(client, ()))
            is_served = has_coordinator and slot.ready and not slot.lacks_memory
        lacks_engine = client.cannot_start and not others_have_room(slot, client.versions)
        return Situation(
            self._health.clock(),
            devices.present,
            devices.name_of,
            model or client.not_ready(),
            is_served,
            can_recover=not (client.failed or lacks_engine),
            is_stopping=self._node.is_closed,
        )

    def _attempt(
        self,
        job: _Job,
        coordinator: NodeId,
        ask: GenerationRequest,
        outline: RequestOutline,
        tokens: int,
    ) -> AsyncGenerator[AnswerEvent | Embedded, None]:
        """Return the events of one coordinator. Raises Updating."""
        client, model = job.client, job.attempts.model
        if coordinator == self.me:
            if client.model and client.model.model != model.model:
                raise Updating(f"{model.name} has changed to a new version: ask again.")
            job.on_assigned("")
            return client.generate(ask)
        job.on_assigned(self._node.view.devices.name_of(coordinator))
        member, silent = self._awaited(client, coordinator), (*self._health.just_silent(),)
        order = ForwardedRequest(
            model.model, self.kv_bits(model), ask, tokens, outline.kept, silent
        )
        return self.members.events(member, protocol.GENERATE_PATH, protocol.encode(order))

    def _take(
        self,
        job: _Job,
        continuation: Continuation,
        coordinator: NodeId,
        event: AnswerEvent | Embedded,
    ) -> list[AnswerEvent]:
        """Count a coordinator's event, and return what the client is to see."""
        if isinstance(event, Embedded):
            return []
        shown = continuation.take(event, self._health.clock())
        if isinstance(event, TokensSent):
            self.counts.tokens += len(event.tokens)
            for node in job.attempts.progressed():
                self._health.note(node, Condition.WRONG, "it has computed NaN, and another has not")
        elif isinstance(event, Admitted) and shown:
            self.counts.requests += 1
            self.counts.prompt_tokens += event.prompt_tokens
        elif shown and isinstance(done := shown[-1], Done):
            self.counts.tokens += done.completion_tokens - len(continuation.tokens)
            job.client.emit(RequestsCounted(1, done.prompt_tokens, done.completion_tokens))
            nodes = map(NodeId, dict.fromkeys((coordinator, *done.devices)))
            names = tuple(map(self._node.view.devices.name_of, nodes))
            shown[-1] = replace(done, coordinator=names[0], devices=names)
        return shown

    def _awaited(self, client: ModelClient, node: NodeId) -> Awaited:
        placement = self._node.view.slots[client.index].placement
        grace_s = placement.table.grace_s.get(node, 0.0) if placement else 0.0
        client.watch(node, is_overdue=False)
        return Awaited(node, grace_s, lambda: client.watch(node, is_overdue=True))
