"""The entry's end of forwarding: runs an answer on a coordinator, or on another if that fails."""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncGenerator, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace

from coeld.agent.engine_link.model_client import ModelClient
from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.choice import RequestOutline, candidates, outline_of
from coeld.agent.forwarding.chooser import Chooser, PendingChoice
from coeld.agent.forwarding.continuation import Continuation
from coeld.agent.forwarding.ledger import Ledger
from coeld.agent.forwarding.members import Awaited, MemberCalls
from coeld.agent.forwarding.protocol import ForwardedRequest, Frame
from coeld.agent.forwarding.serving_view import (
    ServingView,
    others_have_room,
    own_view,
    view_of_others,
)
from coeld.agent.support.http_client import HttpPeer
from coeld.diagnosis.advice import BROKEN_MODEL
from coeld.errors import (
    CoeldError,
    EngineGone,
    EngineHung,
    FatalRequest,
    ModelError,
    NanOnOneDevice,
    NotCovered,
    PeerError,
    Starting,
    Unavailable,
    Updating,
    WrongResult,
)
from coeld.ids import NodeId
from coeld.settings.engine import EngineSettings
from coeld.sizing.context import SHARED_TOKENS_MAX
from coeld.sizing.facts import ModelDemand
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.swarm.events import NanConfirmed, SubmissionFailed, Used
from coeld.swarm.health.quarantine import content_id
from coeld.swarm.health.restarts import RestartBudget
from coeld.swarm.node import Node
from coeld.swarm.summary import Prediction
from coeld.wire.deaths import ID_BITS, STOPPED, Deaths, fatal_requests, stopped_requests
from coeld.wire.health import WAIT_S_MAX, Condition, HealthTable
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import (
    PRIVATE_TAG_BITS,
    Admitted,
    AnswerEvent,
    Done,
    GenerationRequest,
    Relayed,
    TokensSent,
)

FAILURES_MAX: Final = 2
"""After so many coordinators have failed in a row, the entry answers: the request may be the
cause."""
GOSSIP_S: Final = 0.5
"""The news of an engine's death has normally arrived long before this time."""
POLL_S: Final = 0.02
REQUEUE_S: Final = 0.5
"""Running answers get this head start over queued requests after a failure, and over all prompts
after a restart. If a prompt kills the engine again, it is then usually the only suspect."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Job:
    client: ModelClient
    model: ModelDemand
    outline: RequestOutline
    on_assigned: Callable[[str], None]
    ask: GenerationRequest
    can_forward: bool
    trace_id: int = field(default_factory=lambda: secrets.randbits(ID_BITS))
    failures: dict[NodeId, CoeldError] = field(default_factory=dict)
    """These coordinators have failed or declined since the last token."""
    restarts: RestartBudget | None = None
    """This is None unless it has waited for engines since then."""


class Forwarder:
    """Answers the requests that this device has admitted. Run `members` in a task."""

    def __init__(
        self,
        node: Node,
        settings: EngineSettings,
        health: HealthTable,
        peer: Callable[[DeviceRecord], HttpPeer],
        doubt: Callable[[NodeId], None],
    ) -> None:
        self._node, self._settings, self.me = node, settings, node.node_id
        self._health = health
        self.members = MemberCalls(node.perception, peer, doubt, health)
        self.ledger = Ledger()
        self.counts = RequestCounts()
        """Counts what the engine does not: relayed requests and their tokens."""
        self.chooser = Chooser(self.me, self.members, self.ledger)
        self._speeds: dict[int, tuple[object, dict[NodeId, Prediction]]] = {}
        """Holds the candidates of each slot, with the inputs that they were computed from."""
        self._views: dict[int, tuple[object, ServingView | None]] = {}
        """Does the same for the views of slots whose model is not open here."""

    def kv_bits(self, model: ModelDemand) -> int:
        return chosen_kv_bits(self._settings.kv_cache_bits, model.kv_bits)

    async def generate(
        self, client: ModelClient, ask: GenerationRequest, on_assigned: Callable[[str], None]
    ) -> AsyncGenerator[AnswerEvent, None]:
        """Work like `client.generate`. `on_assigned` gets the name of each coordinator before its
        first event, or "" for this device."""
        has_others, pinned = bool(self._node.perception.present()[1:]), self._pinned(ask)
        can_forward = has_others and protocol.can_carry(pinned)
        model, context_tokens = await self._await_model(client, can_forward)
        self._node.quarantine.check(model.model, ask, self._health.clock())
        outline = outline_of(ask) if has_others else RequestOutline(0, 0)
        job = _Job(client, model, outline, on_assigned, ask, can_forward)
        limits = Relayed(
            context_tokens=context_tokens,
            image_pixels_max=self._settings.image_pixels_max,
            private_tag=secrets.randbits(PRIVATE_TAG_BITS),
            utc_offset_s=time.localtime().tm_gmtoff,
            trace_id=job.trace_id,
        )
        events = self._relayed(job, Continuation(pinned, limits))
        try:
            async with contextlib.aclosing(events):
                async for event in events:
                    yield self._named(event) if isinstance(event, Done) else event
        except Unavailable:
            self._report_failure(job)
            raise
        except asyncio.CancelledError:
            if job.restarts:  # the client has given up before this device
                self._report_failure(job)
            raise

    async def _await_model(self, client: ModelClient, can_forward: bool) -> tuple[ModelDemand, int]:
        """Return the model and its context length, once this device has it open or the others serve
        it without this one. Raises NoModel."""

        def find() -> tuple[ModelDemand, int] | None:
            if client.model and client.serves:
                return client.model, client.serves[1]
            if not (can_forward and (view := self._view(client))):
                return None
            model = view.swarm.demand
            pooled = view.layout.context_tokens[self.kv_bits(model) == 8]
            tokens = self._settings.context_tokens or pooled or SHARED_TOKENS_MAX
            return model, min(tokens, model.context_max)

        await self._wait(lambda: bool(find()) or not self._is_recovering(client), WAIT_S_MAX)
        if not (found := find()):
            raise client.not_ready()
        return found

    def _report_failure(self, job: _Job) -> None:
        deaths = (death for own in self._all_deaths() for death in own)
        if any(item.trace_id == job.trace_id for death in deaths for item in death):
            job.client.emit(SubmissionFailed(job.trace_id, content_id(job.model.model, job.ask)))

    def _all_deaths(self) -> list[Deaths]:
        return [record.relapses.all_deaths for record in self._node.perception.present()]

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

    def _named(self, done: Done) -> Done:
        nodes = dict.fromkeys((done.coordinator, *done.devices))
        names = tuple(self._node.perception.name_of(NodeId(node)) for node in nodes)
        return replace(done, coordinator=names[0], devices=names)

    # The choice

    def _candidates(self, job: _Job) -> dict[NodeId, Prediction]:
        is_uncovered = any(isinstance(error, NotCovered) for error in job.failures.values())
        failures = sum(not _is_death(error) for error in job.failures.values())
        if failures >= FAILURES_MAX or is_uncovered or not job.can_forward:
            return {}  # after NotCovered, each further attempt would wait for the experts again
        return self._coordinators(job.client, job.failures)

    def _view(self, client: ModelClient) -> ServingView | None:
        slot, perception = self._node.slots[client.index], self._node.perception
        if slot.placement:
            return own_view(slot)
        inputs = perception.market, perception.supply, client.versions
        before, view = self._views.get(client.index, (None, None))
        if inputs != before:
            view = view_of_others(slot, client.versions)
            self._views[client.index] = inputs, view
        return view

    def _coordinators(
        self, client: ModelClient, without: Iterable[NodeId]
    ) -> dict[NodeId, Prediction]:
        if (view := self._view(client)) is None:
            return {}
        (swarm, layout, absent), perception = view, self._node.perception
        left_out = {*without, *self._health.excluded_coordinators(), *perception.suspects()}
        if layout.blocks(absent | left_out):
            absent |= left_out
        inputs = perception.market, perception.supply, layout, absent, left_out
        before, speeds = self._speeds.get(client.index, (None, {}))
        if inputs != before:
            speeds = candidates(swarm, layout, absent, left_out) if swarm.present[1:] else {}
            self._speeds[client.index] = inputs, speeds
        return speeds

    # The attempts

    async def _relayed(
        self, job: _Job, continuation: Continuation
    ) -> AsyncGenerator[AnswerEvent, None]:
        find, awaited = partial(self._candidates, job), partial(self._awaited, job.client)
        choice = PendingChoice(job.model.model, job.outline, find, awaited)
        while True:
            chosen, tokens = await self.chooser.choose(choice)
            failure = job.failures.get(coordinator := chosen or self.me)
            if failure and not isinstance(failure, EngineHung):  # else it waits for its disk
                if not await self._await_restart(job):
                    raise failure
                if not continuation.tokens:
                    await asyncio.sleep(REQUEUE_S)
                continue
            ask = continuation.request(is_remote=coordinator != self.me)
            events = self._attempt(job, coordinator, ask, tokens)
            try:
                async with contextlib.aclosing(events):
                    async for event in events:
                        if isinstance(event, TokensSent):
                            self.counts.tokens += len(event.tokens)
                            self._blame(job)
                            job.failures, job.restarts = {}, None
                        if shown := continuation.take(event, self._health.clock()):
                            self._count(job, shown, continuation)
                            yield shown
                return
            except (PeerError, Unavailable, WrongResult, ModelError, FatalRequest) as exc:
                job.failures[coordinator] = exc.with_traceback(None)
                await self._check_cause(job, coordinator, exc)
                if coordinator != self.me or isinstance(exc, EngineGone | WrongResult):
                    name = self._node.perception.name_of(coordinator)
                    log.warning("%s: an answer continues without %s: %s", job.model.name, name, exc)
                elif not (
                    isinstance(exc, NotCovered | Starting) and self._is_recovering(job.client)
                ):
                    raise
                continuation.interrupted(coordinator)
            if continuation.was_waiting:
                await asyncio.sleep(REQUEUE_S)

    async def _check_cause(self, job: _Job, coordinator: NodeId, error: CoeldError) -> None:
        """Raise if the request or the model is the cause, since another attempt would fail too."""
        present = self._node.perception.present

        def fatal() -> frozenset[int]:
            return fatal_requests(record.relapses.deaths for record in present())

        def is_known_dead() -> bool:
            return not any(each.data_port for each in present() if each.origin == coordinator)

        if _is_death(error):
            await self._wait(is_known_dead, GOSSIP_S)
        elif isinstance(error, FatalRequest):
            await self._wait(lambda: job.trace_id in fatal(), GOSSIP_S)
        if job.trace_id in fatal():
            self._node.quarantine.add_fatal(job.model.model, job.ask, self._health.clock())
        if job.trace_id in fatal() or isinstance(error, FatalRequest):
            raise FatalRequest
        if job.trace_id in stopped_requests(self._all_deaths()):
            raise EngineGone(STOPPED)
        wrong = (each for each in job.failures.values() if isinstance(each, WrongResult))
        if len(nodes := {node for each in wrong for node in each.nodes or ()}) > 1:
            job.client.emit(NanConfirmed())
            names = " and ".join(sorted(map(self._node.perception.name_of, nodes)))
            cause = f"it has computed NaN or infinity on {names}"
            raise WrongResult(f"{job.model.name} is broken: {cause}. {BROKEN_MODEL}")

    def _is_recovering(self, client: ModelClient) -> bool:
        """Return whether an engine has died, and the request may succeed once it is back or the
        others have taken over."""
        slot = self._node.slots[client.index]
        if client.cannot_start and not others_have_room(slot, client.versions):
            return False
        records = (record.relapses for record in self._node.perception.present())
        awaits_test = any(each.untested and not each.is_wrong for each in records)
        return awaits_test and not (client.failed or client.is_stopped)

    async def _await_restart(self, job: _Job) -> bool:
        """Wait until the model is served again, and return whether to make another attempt."""

        def is_served() -> bool:
            slot = self._node.slots[job.client.index]
            if slot.placement is None:
                return bool(self._candidates(job))
            is_wrong = self.me in self._health.having(Condition.WRONG)
            has_coordinator = not is_wrong or bool(self._coordinators(job.client, ()))
            return has_coordinator and slot.ready and not slot.lacks_memory

        has_died = any(map(_is_death, job.failures.values()))
        if not (has_died or self._is_recovering(job.client)):
            return False
        job.restarts = job.restarts or RestartBudget(job.trace_id, self._health.clock())
        if not job.restarts.take(self._node.perception.present(), self._health.clock()):
            return False
        job.failures = {}
        await self._wait(lambda: job.client.is_stopped, GOSSIP_S)
        return await self._wait(
            lambda: is_served() or not self._is_recovering(job.client), WAIT_S_MAX
        )

    async def _wait(self, holds: Callable[[], bool], within_s: float) -> bool:
        until_s = self._health.clock() + within_s
        while not holds():
            if self._health.clock() >= until_s:
                return False
            await asyncio.sleep(POLL_S)
        return True

    def _blame(self, job: _Job) -> None:
        """Blame the devices that have computed NaN alone, now that another has got further."""
        for node, error in job.failures.items():
            if isinstance(error, NanOnOneDevice):
                self._health.note(node, Condition.WRONG, "it has computed NaN, and another has not")

    def _count(self, job: _Job, event: AnswerEvent, continuation: Continuation) -> None:
        if isinstance(event, Admitted):
            self.counts.requests += 1
            self.counts.prompt_tokens += event.prompt_tokens
        elif isinstance(event, Done):
            self.counts.tokens += event.completion_tokens - len(continuation.tokens)
            job.client.emit(Used(1, event.prompt_tokens, event.completion_tokens))

    async def _attempt(
        self, job: _Job, coordinator: NodeId, ask: GenerationRequest, tokens: int
    ) -> AsyncGenerator[AnswerEvent, None]:
        """Yield the events of one coordinator. Raises PeerError, and the request's own errors."""
        if coordinator == self.me:
            if job.client.model and job.client.model.model != job.model.model:
                raise Updating(f"{job.model.name} has changed to a new version: ask again.")
            self.ledger.keep(job.model.model, job.outline.kept)
            job.on_assigned("")
            events = _events_of(protocol.framed(job.client.generate(ask)))
        else:
            job.on_assigned(self._node.perception.name_of(coordinator))
            member, bits = self._awaited(job.client, coordinator), self.kv_bits(job.model)
            silent = (*self._health.just_silent(),)
            order = ForwardedRequest(job.model.model, bits, ask, tokens, job.outline.kept, silent)
            events = _events_of(
                self.members.frames(member, protocol.GENERATE_PATH, protocol.encode(order))
            )
        with self.ledger.assigned(self.me, coordinator, tokens) as assignment:
            async with contextlib.aclosing(events):
                async for event in events:
                    assignment.take(event)
                    if isinstance(event, Done):
                        event = replace(event, coordinator=coordinator)
                    yield event

    def _awaited(self, client: ModelClient, node: NodeId) -> Awaited:
        placement = self._node.slots[client.index].placement
        grace_s = placement.table.grace_s.get(node, 0.0) if placement else 0.0
        client.watch(node, is_overdue=False)
        return Awaited(node, grace_s, lambda: client.watch(node, is_overdue=True))


def _is_death(error: CoeldError) -> bool:
    return isinstance(error, EngineGone) and bool(error.nodes)


async def _events_of(frames: AsyncGenerator[Frame, None]) -> AsyncGenerator[AnswerEvent, None]:
    async with contextlib.aclosing(frames):
        async for frame in frames:
            for event in frame:
                if isinstance(event, Failure):
                    raise event.to_error()
                if isinstance(event, AnswerEvent):
                    yield event
