"""Answers requests in a simulated swarm.

Gossip, placement, the health tables and both ends of forwarding are the daemon's own code. Only the
network, the clock and the engines' passes (lab.simulation.engine) are simulated.
"""

import asyncio
import signal
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Any
from unittest.mock import patch

from starlette.applications import Starlette

from coeld.agent.api.coordinating import Coordinating
from coeld.agent.engine_link.engine_client import PING_S, RESTART_S, EngineClient
from coeld.agent.forwarding import members
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.forwarding.window import RequestWindow
from coeld.agent.support.node_watch import NodeWatch
from coeld.errors import CoeldError, FetchFailed
from coeld.ids import NodeId
from coeld.settings.engine import EngineSettings
from coeld.swarm.events import Effect, Event, RelapsesRead, SaveRelapses
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim.device import SimDevice, SimStalls, Spec
from coeld.swarm.sim.world import MODEL
from coeld.wire.deaths import Death
from coeld.wire.fair_queue import Ticket
from coeld.wire.health import NO_RELAPSES, STEP_S_MAX, Condition, Finding, RelapseRecord
from coeld.wire.ipc.commands import EngineCommand
from coeld.wire.ipc.node import KeepWaiting, RunSelfTest, SetHealth
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.requests import Admitted, Done, GenerationRequest, TextDelta
from lab.simulation.engine import REQUESTS_MAX, Faults, SimEngine, next_token
from lab.simulation.simulated import World
from lab.simulation.virtual_loop import Process, VirtualLoop

DEMAND = replace(MODEL, layers=12, top_k=2, lot_bytes=40_000_000, hidden=256).carrying()
ENGINE_START_S = 2.0
ANSWER_S_MAX = 40.0
"""This is enough for restarts and tests, and less than the shortest bar."""
NO_SOCKET = socket.socket()
NO_SOCKET.close()


@dataclass
class Answer:
    """Records what a client sees."""

    entry: "Member"
    ask: GenerationRequest
    task: asyncio.Task[None] = field(init=False)
    text: str = ""
    times_s: list[float] = field(default_factory=list)
    done: Done | None = None
    error: CoeldError | None = None

    @property
    def expected(self) -> str:
        tokens: list[int] = []
        while len(tokens) < self.ask.max_tokens:
            tokens.append(next_token(self.ask.prompt, tokens))
        return "".join(f"{token} " for token in tokens)

    @property
    def pause_s(self) -> float:
        return max(later - earlier for earlier, later in pairwise(self.times_s))


class _EngineClient(EngineClient):
    engine: SimEngine

    def _send(self, command: EngineCommand) -> None:
        self.engine.process.send(self.engine.handle, command)


class Member:
    """Represents one life of a device's agent and engine."""

    def __init__(self, swarm: "ServingSwarm", device: SimDevice, deadline_ms: int) -> None:
        self._swarm, self.device, self.deadline_ms = swarm, device, deadline_ms
        self.id, self.name, self.agent, world = device.id, device.id[:4], Process(), swarm.world
        options = EngineOptions(
            store_dir="",
            node=self.id,
            swarm="",
            host="",
            port=0,
            calibration="",
            call_deadline_ms=deadline_ms,
        )
        self._client = client = _EngineClient(options, partial(world.after, 0, world.feed, device))
        self.faults = swarm.faults[self.id]
        self.engine_deaths = 0
        saved = swarm.saved_relapses.get(self.id, SaveRelapses(NO_RELAPSES, 0.0))
        world.after(0, world.feed, device, RelapsesRead(saved.record, saved.counted_at))
        self.health, self.node = client.health, NodeWatch(device.node.view)
        self.health.clock, merge = lambda: device.clock(world.now), self.health.merge
        self.health.merge = lambda finding: (swarm.findings.append(finding), merge(finding))
        self._start_engine()
        self._window = RequestWindow()
        self._forwarder = Forwarder(
            self.node,
            EngineSettings(),
            self.health,
            lambda record: (self, swarm.members[record.origin]),
            lambda _node: None,
        )
        self.app = Starlette(routes=Coordinating(self._forwarder, client, self.node).routes)
        self.agent.spawn(self._forwarder.run())
        self.agent.spawn(self._watch_engine())

    def ask(self, tokens: int, client: str = "", prompt: str = "", **options: Any) -> Answer:
        number = len(self._swarm.answers)
        ticket, prompt = Ticket(client, number), prompt or str(number)
        ask = GenerationRequest(prompt=prompt, max_tokens=tokens, ticket=ticket, **options)
        answer = Answer(self, ask)
        answer.task = self.agent.spawn(self._answer(answer))
        self._swarm.answers.append(answer)
        return answer

    @property
    def relapses(self) -> RelapseRecord:
        return self.device.node.perception.me.relapses

    def stall_agent(self, for_s: float) -> None:
        world = self._swarm.world
        self.agent.stall(for_s)
        self.device.stalls = SimStalls(1e9, begins=world.now, ends=world.now + for_s)

    def suspend(self, for_s: float) -> None:
        self._swarm.world.suspend(self.device, for_s)
        self.agent.suspend(for_s)
        self.engine.process.suspend(for_s)

    def kill(self) -> None:
        self.agent.kill()
        self.engine.process.kill()
        self._swarm.world.crash(self.device)

    def kill_engine(self, work: Death = (), status: int = -signal.SIGKILL) -> None:
        if self.engine.process.is_alive:
            self.engine.process.kill()
            self.agent.spawn(self._restart_engine(work, status))

    def _start_engine(self) -> None:
        swarm, client = self._swarm, self._client
        to_agent, deadline_s = partial(self.agent.send, client._handle), self.deadline_ms / 1000
        self.engine = client.engine = swarm.engines[self.id] = SimEngine(
            swarm.world,
            self.device,
            swarm.engines,
            deadline_s,
            to_agent,
            self.faults,
            self.kill_engine,
        )
        client._address, client._was_killed = ("", 0), False
        client.slots[0].engine_started(client._address)
        client.slots[0]._versions = [DEMAND]
        client.slots[0].model, client.slots[0].serves = DEMAND, (DEMAND.name, 4096)
        for finding in self.health.current():
            client._send(SetHealth(finding))

    async def _restart_engine(self, work: Death, status: int) -> None:
        self.engine_deaths += 1
        self._swarm.world._empty(self.device)
        self._client._gone(work, status)
        await asyncio.sleep(RESTART_S[0] + ENGINE_START_S)
        while self.faults.cannot_start:
            self._client._gone((), 1)
            await asyncio.sleep(RESTART_S[1])
        self._start_engine()
        self._swarm.world.start_engine(self.device, self.device.life)

    async def _watch_engine(self) -> None:
        while True:
            await asyncio.sleep(PING_S)
            if self.engine.process.is_alive and not self._client._check():
                self.kill_engine()

    async def _answer(self, answer: Answer) -> None:
        events = self._forwarder.generate(self._client.slots[0], answer.ask, lambda _name: None)
        try:
            with self._window.queued(answer.ask.ticket) as turn:
                await turn.wait()
                async for event in events:
                    if not isinstance(event, Admitted):
                        self._window.leave(turn)
                    if isinstance(event, TextDelta):
                        answer.text += event.text
                        answer.times_s.append(self._swarm.world.now)
                    elif isinstance(event, Done):
                        answer.done = event
        except CoeldError as error:
            answer.error = error


class SimConnection:
    """Stands in for an HttpConnection, and calls the other member's ASGI application."""

    has_old_key = is_on_old_path = False

    def __init__(self, world: World, peer: tuple[Member, Member]) -> None:
        self._world, self.peer = world, peer
        self._handler: asyncio.Task[None] | None = None

    async def stream(self, target: str, body: bytes) -> None:
        await self._travel()
        if not (server := self.peer[1]).agent.is_alive:
            raise ConnectionRefusedError
        path, _, query = target.partition("?")
        scope = {"type": "http", "method": "PUT", "path": path, "query_string": query.encode()}
        scope |= {
            "headers": [(b"content-length", b"%d" % len(body))],
            "state": {"socket": NO_SOCKET},
        }
        sent, received = asyncio.Queue[Any](), asyncio.Queue[Any]()
        self._received, self._pending, self._has_ended = received, None, False
        sent.put_nowait({"type": "http.request", "body": body})
        self._handler = server.agent.spawn(server.app(scope, sent.get, received.put))
        self._handler.add_done_callback(lambda _task: received.put_nowait({"type": "closed"}))
        if (status := (await self._receive())["status"]) != 200:
            raise FetchFailed(f"it answers HTTP {status}")

    async def request(self, target: str, _size_max: int, body: bytes) -> None:
        await self.stream(target, body)

    async def next_bytes(self) -> bytes:
        if self._has_ended:
            return b""
        message = await self._receive()
        self._has_ended = not message.get("more_body")
        return message["body"]

    read = next_bytes

    def close(self) -> None:
        if self._handler:
            self._handler.cancel()

    async def _receive(self) -> Any:
        self._pending = self._pending or await self._received.get()
        await self._travel()
        message, self._pending = self._pending, None
        if message["type"] == "closed":
            raise ConnectionResetError
        return message

    async def _travel(self) -> None:
        world, ends = self._world, [member.id for member in self.peer]
        while not world.connected(*ends) or world.rng.random() < world.network.loss:  # noqa: ASYNC110
            await asyncio.sleep(STEP_S_MAX)
        await asyncio.sleep(world.rng.uniform(*world.network.delay_s))


class ServingSwarm:
    """Holds one tensor-parallel group, with a device for each call deadline."""

    def __init__(
        self, seed: int, deadlines_ms: Sequence[int], layers: float = 10, offloads: bool = False
    ) -> None:
        """Each device has memory for so many of the 12 `layers`."""
        budget_bytes = DEMAND.trunk_bytes + int(layers * DEMAND.experts * DEMAND.lot_bytes)
        spec = Spec(budget_bytes, 4000, 5000, offload_bytes=10**11 * offloads)
        config = NodeConfig(requantize=False, spans=False, requests_max=REQUESTS_MAX)
        self.world = World(seed, [spec] * len(deadlines_ms), DEMAND, config)
        self._deadlines_ms = deadlines_ms
        self.members: dict[NodeId, Member] = {}
        self.engines: dict[NodeId, SimEngine] = {}
        self.answers: list[Answer] = []
        self.findings: list[Finding] = []
        """Lists every change of any member's health table."""
        self.faults = {node: Faults() for node in self.world.devices}
        self.saved_relapses: dict[NodeId, SaveRelapses] = {}
        self.world.watchers.append(self._perform)
        self.world.observers.append(self._show)

    def _show(self, device: SimDevice, _event: Event) -> None:
        if member := self.members.get(device.id):
            member.node.show(device.node.view)

    def _perform(self, _world: World, device: SimDevice, effect: Effect) -> None:
        if isinstance(effect, SaveRelapses):
            self.saved_relapses[device.id] = effect
        elif isinstance(effect, SetHealth):
            self.members[device.id]._client.set_health(effect)
        elif isinstance(effect, RunSelfTest | KeepWaiting):
            self.members[device.id]._client.slots[0].perform(effect)

    def start(self, device: SimDevice, deadline_ms: int) -> None:
        self.world.start(device)
        self.members[device.id] = Member(self, device, deadline_ms)

    async def finish(self, within_s: float = 120.0) -> None:
        _, left = await asyncio.wait([each.task for each in self.answers], timeout=within_s)
        assert not left, f"{len(left)} requests do not end"

    def assert_all_answered(self) -> None:
        for answer in self.answers:
            assert (answer.error, answer.text) == (None, answer.expected), answer.error

    def blamed(self) -> set[tuple[NodeId, Condition]]:
        rows = (row for row in self.findings if row.why and row.condition is not Condition.LATE)
        return {(row.node, row.condition) for row in rows}

    async def assert_available(self) -> None:
        """If the running devices without a fault can hold the model, each answers a request."""
        running = (member for member in self.members.values() if member.agent.is_alive)
        sound = [member for member in running if member.faults == Faults()]
        specs = [member.device.spec for member in sound]
        rooms = [
            DEMAND.servable_bytes(s.budget_bytes - DEMAND.trunk_bytes, s.offload_bytes)
            for s in specs
        ]
        if DEMAND.missing_bytes(rooms):
            return
        answers = [member.ask(3) for member in sound]
        await asyncio.wait([each.task for each in answers], timeout=ANSWER_S_MAX)
        for answer in answers:
            states = [
                (m.name, m.faults, m.relapses) for m in self.members.values() if m.device.node
            ]
            assert answer.text == answer.expected, (answer.entry.name, answer.error, states)

    async def roles(self) -> list[Member]:
        """Ask every member, check that all agree, and return them with the coordinator first."""
        answers = [member.ask(1) for member in self.members.values() if member.agent.is_alive]
        await self.finish()
        (name,) = {answer.done.coordinator for answer in answers}
        return sorted(self.members.values(), key=lambda member: (member.name != name, member.id))

    def run(self, scene: Callable[["ServingSwarm"], Awaitable[None]]) -> None:
        errors = []

        async def main() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, found: errors.append(found))
            for each in zip(self.world.devices.values(), self._deadlines_ms, strict=True):
                self.start(*each)
            await asyncio.sleep(10)
            await scene(self)

        with (
            patch.object(members, "HttpConnection", partial(SimConnection, self.world)),
            asyncio.Runner(debug=False, loop_factory=partial(VirtualLoop, self.world)) as runner,
        ):
            runner.run(main())
            assert not errors, errors


def run(scene: Callable[[ServingSwarm], Awaitable[None]], count: int = 3, **fleet: Any) -> None:
    ServingSwarm(0, [1000] * count, **fleet).run(scene)
