"""Simulates an engine's passes and pings. Its health table, router, counters and queue are real."""

import asyncio
import itertools
import signal
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import SimpleNamespace

from coeld.engine.model.progress import StepCounter
from coeld.engine.parallel.router import Router
from coeld.engine.parallel.transport.board import RouteBoard, not_covered
from coeld.engine.parallel.transport.client import DOUBT_S, PING_IDLE_S
from coeld.errors import (
    CoeldError,
    Diverged,
    NotCovered,
    PeerError,
    PeerGone,
    PeerRefused,
    PeerSlow,
    Withdrawn,
    WrongResult,
)
from coeld.ids import NodeId
from coeld.swarm.sim.device import SimDevice
from coeld.wire.deaths import Death, WorkItem
from coeld.wire.fair_queue import FairQueue
from coeld.wire.health import DISK_STALL_S, PING_S, STEP_S_MAX, Condition, HealthTable
from coeld.wire.ipc import commands, events
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.node import HealthChanged, KeepWaiting, RunSelfTest, SelfTestEnded, SetHealth
from coeld.wire.layout import ranks, shares
from coeld.wire.requests import (
    Admitted,
    Done,
    GenerationRequest,
    PromptProgress,
    TextDelta,
    TokensSent,
)
from lab.simulation.simulated import World
from lab.simulation.virtual_loop import Process

TOKEN_S = 0.1
REQUESTS_MAX = 4
PATIENCE_S = 10.0
FATAL_TOKEN = 5
KILLS_COORDINATOR, KILLS_RANKS = "crash the sampler", "crash the kernels"
"""A request with one of these prompts crashes engines at FATAL_TOKEN."""
EXHAUSTS_MEMORY = "exhaust the memory"
"""With this prompt, each rank is killed at that token."""
ATTEMPTS = itertools.count(1)


def next_token(prompt: object, tokens: Sequence[int]) -> int:
    """Each token depends on all before it, so one that is lost or doubled changes the rest."""
    return zlib.crc32(repr((prompt, *tokens)).encode()) % 1000


@dataclass(eq=False)
class _Request:
    id: str
    ask: GenerationRequest
    tokens: list[int]
    attempt: int = 0

    def work(self, in_pass: bool) -> WorkItem:
        at = len(self.tokens)
        return WorkItem(self.ask.relayed.trace_id, self.attempt, at, at + 1, in_pass)

    def kills(self, *prompts: str) -> bool:
        return self.ask.prompt in prompts and len(self.tokens) == FATAL_TOKEN


@dataclass
class Faults:
    """Holds what is wrong with a board. It outlasts engines and agents."""

    hangs: bool = False
    miscomputes: bool = False
    dies: bool = False
    """The engine is killed in every pass."""
    dies_in_answers: bool = False
    """It passes its tests, which need less memory."""
    exit_status: int = -signal.SIGKILL
    """The engine ends with this in both cases."""
    cannot_start: bool = False
    disk_stalls: bool = False
    """Each pass waits for an expert on the disk."""


class SimEngine:
    def __init__(
        self,
        world: World,
        device: SimDevice,
        engines: Mapping[NodeId, "SimEngine"],
        deadline_s: float,
        send: Callable[[events.EngineEvent], None],
        faults: Faults,
        on_death: Callable[[Death, int], None],
    ) -> None:
        self._world, self._device, self._engines, self._send = world, device, engines, send
        self.process = Process()
        self.faults, self._on_death = faults, on_death
        self.health = HealthTable(device.id, deadline_s, lambda: device.clock(world.now))
        self.health.on_change = lambda finding: send(HealthChanged(finding))
        self._steps, self._board = set[StepCounter](), RouteBoard()
        shape = world.demand.layers, world.demand.experts
        self._held = held = SimpleNamespace(shape=shape, requantized=0, whole=(), cold=0)
        self._router = Router(self.health, self._board, SimpleNamespace(held=held))
        self._requests: dict[str, _Request] = {}
        self._waiting, self._active = FairQueue[_Request](), list[_Request]()
        self._ping_until_s: dict[NodeId, float] = {}
        self.process.spawn(self._schedule())
        self.process.spawn(self._ping())

    @property
    def has_requests(self) -> bool:
        return bool(self._requests)

    def handle(self, command: commands.EngineCommand) -> None:
        match command:
            case commands.Ping():
                self._send(events.Pong(steps=tuple(step.report() for step in self._steps)))
            case KeepWaiting():
                self._worked_s = self._world.now
            case RunSelfTest():
                self.process.spawn(self._test())
            case SetHealth(finding):
                self.health.merge(finding)
            case commands.WatchPeer(node=node, is_overdue=True):
                self._want_pings([node, *self._engines])
            case commands.Generate(id=ident, ask=ask):
                request = _Request(ident, ask, [*ask.relayed.tokens])
                table = self._device.table
                if table and table.missing_bytes and not ask.ticket.has_begun:
                    self._reply(request, Failure.of(not_covered(table.missing_bytes)))
                    return
                self._requests[ident] = request
                self._waiting.add(request, ask.ticket)
                self._reply(request, Admitted(1))
            case commands.CancelRequest(ident) if ident in self._requests:
                self._remove(self._requests[ident])
            case commands.WithdrawAnswer(trace_id=trace_id):
                for request in [*self._waiting]:
                    if request.ask.relayed.trace_id == trace_id:
                        self._fail(Withdrawn(), request)

    # Pings

    def _want_pings(self, nodes: Sequence[NodeId]) -> None:
        self._ping_until_s |= dict.fromkeys(nodes, self._world.now + PING_IDLE_S)

    def _reaches(self, node: NodeId) -> bool:
        """TCP repeats a lost packet by the next step."""
        is_lost = self._world.rng.random() < self._world.network.loss
        return self._world.connected(self._device.id, node) and not is_lost

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(STEP_S_MAX)
            silent = self.health.having(Condition.SILENT)
            for node, engine in self._engines.items():
                is_wanted = self._world.now < self._ping_until_s.get(node, 0) and engine is not self
                if (is_wanted or node in silent) and engine.process.runs and self._reaches(node):
                    self.health.ping_answered(node)
                elif is_wanted:
                    self.health.ping_missed(node)
                else:
                    self.health.clear(node, Condition.LATE)

    # The scheduler

    @contextmanager
    def _step(self) -> Iterator[StepCounter]:
        self._steps.add(step := StepCounter())
        step.count.value = int(1000 * self._world.now)  # its address may be that of an earlier one
        try:
            yield step
        finally:
            self._steps.remove(step)

    def _follow_table(self) -> None:
        if self._device.table and self._device.table is not self._board.table:
            self._router.follow(self._device.table)
            self._board.pin(self._device.table)

    async def _schedule(self) -> None:
        self._worked_s = self._world.now
        while True:
            await asyncio.sleep(TOKEN_S)
            self._follow_table()
            while request := self._waiting.pop(lambda _client: len(self._active) < REQUESTS_MAX):
                self._active.append(request)
                self._reply(request, PromptProgress(0, 0))
            if why := self._router.own_wrong_result():
                self._fail(WrongResult(why))
            try:
                batch = self._batch()
                nodes = await self._pass(batch) if batch else []
                for request in filter(self._active.__contains__, batch):
                    if request.kills(KILLS_COORDINATOR):
                        await self._die((request.work(in_pass=False),), -signal.SIGABRT)
                    self._emit(request, nodes)
                self._worked_s = self._world.now
            except Diverged as error:
                if not self._router.exclude(error):
                    self._fail(WrongResult(str(error)))
            except PeerError as error:
                self._router.failed(error)
                if self._router.waits_for_hung():
                    self._worked_s = self._world.now
                if self._world.now - self._worked_s > PATIENCE_S:
                    self._fail(NotCovered(str(error)))

    def _batch(self) -> list[_Request]:
        table, suspected = self._device.table, []
        for request in [*self._active] if table else ():
            request.attempt, trace_id = next(ATTEMPTS), request.ask.relayed.trace_id
            if refusal := table.refusal(trace_id):
                self._fail(refusal, request)
            elif len(request.tokens) < table.suspected_requests.get(trace_id, 0):
                suspected.append(request)
        return suspected[:1] or [*self._active]

    async def _die(self, work: Death, status: int) -> None:
        self._on_death(work, status)
        await asyncio.sleep(0)

    async def _test(self) -> None:
        self._follow_table()
        passed = None
        try:
            passed = bool(await self._pass([]))
        except Diverged as error:
            passed = None if self._router.exclude(error) else False
        except PeerError as error:
            self._router.failed(error)
        self._send(SelfTestEnded(passed))

    async def _pass(self, batch: Sequence[_Request]) -> list[NodeId]:
        """Return the devices that have computed it. An empty batch stands for a test."""
        is_whole = self._device.warm == self._world.demand.all_lots
        self._held.whole = range(self._world.demand.layers * is_whole)
        self._held.bits, self._router.is_testing = self._device.serving, not batch
        route, self._router.is_testing = self._router.route(), False
        self._router.check(route)
        nodes = [node for stage in route.stages for node in ranks(stage)]
        blocks = (block for stage in route.stages for block in stage)
        for node, lots in shares(blocks, self._world.demand.experts).items():
            if self._engines[node].process.is_alive and lots & ~self._world.devices[node].serving:
                raise PeerRefused("its experts are not loaded")
        await self._await_ranks([node for node in nodes if node != self._device.id], batch)
        if wrong := [node for node in nodes if self._engines[node].faults.miscomputes]:
            raise Diverged("it has diverged", wrong[0] if 2 * len(wrong) < len(nodes) else None)
        return nodes

    async def _compute(self, batch: Sequence[_Request]) -> None:
        work = tuple(request.work(in_pass=True) for request in batch)
        if self.faults.dies or (self.faults.dies_in_answers and batch):
            await self._die(work, self.faults.exit_status)
        for prompt, status in (KILLS_RANKS, -signal.SIGSEGV), (EXHAUSTS_MEMORY, -signal.SIGKILL):
            if any(request.kills(prompt) for request in batch):
                await self._die(work, status)
        with self._step() as step:
            while self.faults.hangs or self.faults.disk_stalls:
                step.wait_limits_s = [] if self.faults.hangs else [DISK_STALL_S]
                await asyncio.sleep(TOKEN_S)

    async def _await_ranks(self, nodes: Sequence[NodeId], batch: Sequence[_Request]) -> None:
        engines, waited_s = {node: self._engines[node] for node in nodes}, 0.0
        for node, engine in engines.items():
            if not engine.process.is_alive and self._reaches(node):
                raise PeerGone("connection refused", node)
        is_fatal = any(request.kills(KILLS_RANKS, EXHAUSTS_MEMORY) for request in batch)
        passes = {
            node: engine.process.spawn(engine._compute(batch))
            for node, engine in engines.items()
            if engine.process.is_alive and (engine.faults != Faults() or is_fatal)
        }
        await self._compute(batch)
        with self._step() as step:
            while True:
                await asyncio.sleep(0)
                for node in [*filter(self._reaches, engines)]:
                    if not engines[node].process.is_alive:
                        raise PeerGone("connection lost", node)
                    if engines[node].process.runs and (node not in passes or passes[node].done()):
                        del engines[node]
                if not engines:
                    return
                await asyncio.sleep(STEP_S_MAX)
                waited_s += STEP_S_MAX
                step.count.value += 1
                self._want_pings([*(self._engines if waited_s >= PING_S + DOUBT_S else engines)])
                for node in engines:
                    if why := self.health.judge_rank(node, None, waited_s, self.health.deadline_s):
                        raise PeerSlow(why, node)

    def _emit(self, request: _Request, nodes: Sequence[NodeId]) -> None:
        if len(request.tokens) < request.ask.max_tokens:
            request.tokens.append(token := next_token(request.ask.prompt, request.tokens))
            self._reply(request, TextDelta(f"{token} "))
            self._reply(request, TokensSent((token,)))
            return
        self._remove(request)
        counts = {"prompt_tokens": 1, "cached_tokens": 0, "completion_tokens": len(request.tokens)}
        unused = dict.fromkeys(("decode_split", "wire", "requantized"), {})  # noqa: RUF024
        times = {"prefill_s": 0.0, "decode_s": 0.0, "stalls": []}
        self._reply(
            request, Done(finish_reason="length", devices=(*nodes,), **counts, **unused, **times)
        )

    def _fail(self, error: CoeldError, *requests: _Request) -> None:
        for request in requests or [*self._active]:
            self._remove(request)
            self._reply(request, Failure.of(error))

    def _remove(self, request: _Request) -> None:
        del self._requests[request.id]
        self._waiting.discard(request)
        self._active = [each for each in self._active if each is not request]

    def _reply(self, request: _Request, payload: events.Payload) -> None:
        self._send(events.RequestOutput(request.id, payload))
