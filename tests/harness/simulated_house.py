"""A simulated swarm with several models, whose clients ask as they would over HTTP.

Gossip, placement, residency, fallbacks, the choice of a target, the queue and both ends of
forwarding are the daemon's own code. The network, the clocks, the disks and the engines are
simulated. An engine here yields a token whenever it reaches owners for all lots of its model.
"""

import asyncio
import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from starlette.applications import Starlette

from coeld.agent.api.coordinating import Coordinating
from coeld.agent.catalogue.models import Models
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.forwarding import members
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.agent.shared_state.replica import Replica
from coeld.agent.support.node_watch import NodeWatch
from coeld.engine.parallel.transport.board import not_covered
from coeld.errors import CoeldError, NotCovered
from coeld.settings.config import Config
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotForm, lot_set
from coeld.swarm import events
from coeld.swarm.models.selection import sized
from coeld.swarm.sim.device import SimDevice, Spec
from coeld.swarm.sim.world import PROBE_S
from coeld.wire.health import NO_RELAPSES
from coeld.wire.ipc import commands
from coeld.wire.ipc import events as reports
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.node import (
    DropLots,
    KeepWaiting,
    LoadLots,
    LotsLoaded,
    RunSelfTest,
    SelfTestEnded,
    SetHealth,
    SetRoutes,
)
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.layout import shares
from coeld.wire.requests import Admitted, Done, GenerationRequest, TextDelta, TokensSent
from coeld.wire.routes import RouteTable
from lab.simulation.serving import SimConnection
from lab.simulation.simulated import World
from lab.simulation.virtual_loop import Process, VirtualLoop

ALIAS = "house"
ENGINE_START_S, OPEN_S, TEST_S, TOKEN_S = 2.0, 0.5, 1.0, 0.2
CONFIG = Config()


@dataclass(eq=False)
class OpenModel:
    demand: ModelDemand
    table: RouteTable | None = None
    resident: int = 0
    cold: int = 0
    progressed_at: float = 0.0


@dataclass(eq=False)
class Engine:
    process: Process = field(default_factory=Process)
    slots: dict[int, OpenModel] = field(default_factory=dict)
    answers: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    disk_free_at: float = 0.0

    def lots_of(self, demand: ModelDemand) -> int:
        return sum(s.resident | s.cold for s in self.slots.values() if s.demand == demand)


class HouseMember:
    """Represents one life of a device's agent, and its engines."""

    def __init__(self, house: "House", device: SimDevice) -> None:
        self._house, self.device, self.id, self.node = house, device, device.id, device.node
        self.agent, self.engine = Process(), Engine()
        self.engine.process.kill()
        place = {"store_dir": str(house.folder), "node": self.id, "host": "", "port": 0}
        options = EngineOptions(**place, swarm="", calibration="", call_deadline_ms=1000)
        self._client = client = EngineClient(options, self._deliver)
        for sender in client, *client.slots, *(slot.requests for slot in client.slots):
            sender._send = lambda command: self.engine.process.send(self._command, command)
        self.watch = NodeWatch(self.node.view)
        self._deliver(events.RelapsesRead(NO_RELAPSES, 0.0))
        client.health.clock = lambda: device.clock(house.now)
        syncs = [SimpleNamespace(fetching="", open_error="") for _ in client.slots]
        parts = client, self.watch, SimpleNamespace(syncs=syncs)
        self._models = Models(*parts, CONFIG, Replica(house.folder), self._deliver)
        forwarder = Forwarder(
            self.watch,
            CONFIG.engine,
            client.health,
            lambda record: (self, house.members[record.origin]),
            lambda _node: None,
        )
        self._queue = RequestQueue(
            self._models, *parts, forwarder, CONFIG.engine.patience_s, self._deliver, lambda: False
        )
        self.app = Starlette(routes=Coordinating(forwarder, client, self.watch).routes)
        self.agent.spawn(forwarder.run())
        self.agent.spawn(self._start_engine())
        targets = tuple(house.demands)
        self._deliver(events.SharedTableChanged("", (), {ALIAS: targets} if house.alias else {}))
        listed = tuple(map(sized, house.demands.values()))
        self._deliver(events.StoreListed(listed, house.alias or targets[0], True))

    def ask(self) -> "asyncio.Task[str]":
        """Ask the default. The result names the model that has answered, or else the error."""
        return self.agent.spawn(self._answer())

    def is_ready(self, name: str) -> bool:
        return any(s.name == name and s.ready and not s.lacks_memory for s in self.node.slots)

    @property
    def is_healthy(self) -> bool:
        """Return what /health says."""
        return self._models.is_ready

    def kill_engine(self) -> None:
        if self.engine.process.is_alive:
            self.engine.process.kill()
            self.engine.slots.clear()
            self._client._gone((), -signal.SIGKILL)
            self.agent.spawn(self._start_engine())

    def perform(self, effect: events.Effect) -> None:
        """Perform an effect as `NodeDriver` does."""
        match effect:
            case events.BeginRequest() | events.RefuseRequest():
                self._queue.decided(effect)
            case SetHealth():
                self._client.set_health(effect)
            case events.AssignSlot(name, slot=slot):
                self._client.slots[slot].assign(name)
                self.engine.slots.pop(slot, None)
                self._open(slot)
            case LoadLots(lots, form, slot=slot):
                self._client.slots[slot].load(lots, form)
            case RunSelfTest():
                self._house.after(TEST_S, self._deliver, SelfTestEnded(True))
            case _:
                self._client.slots[effect.slot].perform(effect)

    # The agent

    def _deliver(self, event: events.Event) -> None:
        house = self._house
        if self.device.node is not self.node:
            return
        if isinstance(event, events.ModelEvent):
            view, outcomes = self.node.admit(event, self.device.clock(house.now))
            self.watch.show(view)
            for outcome in outcomes:
                self._queue.decided(outcome)
            event = events.Tick()
        house.after(0, house._feed_life, self.device, self.device.life, event)

    async def _answer(self) -> str:
        asks = (GenerationRequest(prompt=str(self._house.now), max_tokens=3),)
        if choice := self._models.choice(None):
            answer = choice.generate(lambda model: self._queue.generate(model.name, asks), None)
        else:
            answer = self._queue.generate(self._models.default, asks)
        try:
            (done,) = [event async for event in answer if isinstance(event, Done)]
        except CoeldError as error:
            return repr(error)
        return done.answered_by_model or self._models.default

    # The engine

    async def _start_engine(self) -> None:
        await asyncio.sleep(ENGINE_START_S)
        self.engine = Engine()
        self._client._address = "", 0
        self._deliver(events.EngineStarted(None, f"{self.id}.local", 9000))
        for client in self._client.slots:
            self._open(client.index)

    def _open(self, slot: int) -> None:
        client, engine = self._client.slots[slot], self.engine
        if not (client.name and engine.process.is_alive):
            return
        opened = engine.slots[slot] = OpenModel(demand := self._house.demands[client.name])
        self._house.openings[demand.name] += 1

        def finish() -> None:
            if engine.slots.get(slot) is opened:
                client.model, client.serves = demand, (demand.name, 4096)
                client.emit(events.EngineStarted(demand, f"{self.id}.local", 9000))

        self._house.after(OPEN_S, finish)

    def _command(self, command: commands.EngineCommand) -> None:
        house, engine = self._house, self.engine
        opened = engine.slots.get(getattr(command, "slot", -1))
        match command:
            case commands.Ping():
                self.agent.send(self._client._handle, reports.Pong())
            case commands.CancelRequest(ident) if ident in engine.answers:
                engine.answers.pop(ident).cancel()
            case commands.Generate() if opened:
                engine.answers[command.id] = engine.process.spawn(self._generate(opened, command))
            case KeepWaiting() if opened:
                opened.progressed_at = self.device.clock(house.now)
            case SetRoutes(table=table) if opened:
                opened.table = self.device.table = table
                house.after(PROBE_S, house.measure_links, self.device)
            case DropLots(lots=lots) if opened:
                kept = ~lot_set(lots, opened.demand.experts)
                opened.resident, opened.cold = opened.resident & kept, opened.cold & kept
            case LoadLots() if opened:
                engine.process.spawn(self._load(opened, command))

    async def _load(self, opened: OpenModel, order: LoadLots) -> None:
        """The disk reads for one order at a time. Cold lots read only what they carry."""
        demand, engine, now = opened.demand, self.engine, asyncio.get_running_loop().time()
        lots, is_cold = lot_set(order.lots, demand.experts), order.form is LotForm.COLD
        each_bytes = demand.carried_bytes if is_cold else demand.lot_bytes
        size = (lots & ~opened.resident).bit_count() * each_bytes
        self._house.read_bytes[demand.name] += size
        read_s = size / (self.device.spec.disk_mb_per_s * 1e6)
        engine.disk_free_at = max(now, engine.disk_free_at) + read_s
        await asyncio.sleep(engine.disk_free_at - now)
        opened.cold = opened.cold | lots if is_cold else opened.cold & ~lots
        opened.resident = opened.resident & ~lots if is_cold else opened.resident | lots
        if engine.slots.get(order.slot) is opened:
            self._client.slots[order.slot].emit(LotsLoaded(order.lots))

    async def _generate(self, opened: OpenModel, order: commands.Generate) -> None:
        def reply(payload: reports.Payload) -> None:
            self.agent.send(self._client._handle, reports.RequestOutput(order.id, payload))

        if opened.table and opened.table.missing_bytes and not order.ask.ticket.has_begun:
            reply(Failure.of(not_covered(opened.table.missing_bytes)))
            return
        reply(Admitted(1))
        clock, count = asyncio.get_running_loop().time, len(order.ask.relayed.tokens)
        opened.progressed_at = clock()
        while count < order.ask.max_tokens:
            await asyncio.sleep(TOKEN_S)
            if self._reaches_all_lots(opened):
                opened.progressed_at, count = clock(), count + 1
                reply(TextDelta("a"))
                reply(TokensSent((1,)))
            elif clock() - opened.progressed_at > CONFIG.engine.patience_s:
                reply(Failure.of(NotCovered("some experts have no owner")))
                return
        counts = {"prompt_tokens": 1, "cached_tokens": 0, "completion_tokens": count}
        unused = {"decode_split": {}, "wire": {}, "requantized": {}, "stalls": [], "devices": ()}
        reply(Done(finish_reason="length", prefill_s=0.0, decode_s=0.0, **counts, **unused))

    def _reaches_all_lots(self, opened: OpenModel) -> bool:
        house, table, demand = self._house, opened.table, opened.demand
        blocks = table and table.layout and table.layout.blocks(table.absent)
        return bool(blocks) and all(
            house.connected(self.id, node)
            and not lots & ~house.members[node].engine.lots_of(demand)
            for node, lots in shares(blocks, demand.experts).items()
        )


class House(World):
    """All devices store all models. Their default is the alias for the models in their order, or
    without `alias` the first model. `folder` is an empty directory."""

    def __init__(
        self,
        folder: Path,
        seed: int,
        specs: Sequence[Spec],
        models: Sequence[ModelDemand],
        alias: bool = True,
    ) -> None:
        super().__init__(seed, specs)
        self.config = replace(self.config, requantize=False)
        self.introductions = len(specs) - 1
        self.folder, self.alias = folder, ALIAS if alias else ""
        self.demands = {demand.name: demand for demand in models}
        self.members: dict[str, HouseMember] = {}
        self.read_bytes, self.openings = Counter[str](), Counter[str]()
        """These are by model, for all devices together."""
        self.observers.append(self._show)

    def _show(self, device: SimDevice, _event: events.Event) -> None:
        if member := self.members.get(device.id):
            member.watch.show(device.node.view)

    def member(self, number: int) -> HouseMember:
        return self.members[self.device(number).id]

    def play(self, scene: Callable[["House"], Awaitable[None]], start_s: float = 40.0) -> None:
        """Start all devices, and after `start_s` the counts and the scene."""
        errors: list[object] = []

        async def main() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, found: errors.append(found))
            for device in self.devices.values():
                self.start(device)
            await asyncio.sleep(start_s)
            self.read_bytes.clear()
            self.openings.clear()
            await scene(self)

        with (
            patch.object(members, "HttpConnection", partial(SimConnection, self)),
            asyncio.Runner(debug=False, loop_factory=partial(VirtualLoop, self)) as runner,
        ):
            runner.run(main())
        assert not errors, errors

    async def disturb(self, fault: str, number: int, for_s: float) -> None:
        """Apply a fault to a device, or with "switch" to all, and return when it has ended."""
        device, member = self.device(number), self.member(number)
        match fault:
            case "switch":
                self.split([each] for each in self.devices.values())
            case "link":
                self.split([[], [device]])
            case "sleep":
                self.suspend(device, for_s)
                member.agent.suspend(for_s)
                member.engine.process.suspend(for_s)
            case "power":
                member.agent.kill()
                member.engine.process.kill()
                member.engine.slots.clear()
                self.crash(device, noticed=False)
            case "engine":
                member.kill_engine()
        await asyncio.sleep(for_s)
        self.split([])
        if fault == "power":
            self.start(device)

    def start(self, device: SimDevice) -> None:
        super().start(device)
        self.members[device.id] = HouseMember(self, device)

    def start_engine(self, device: SimDevice, life: int) -> None:
        """Its member does that."""

    def _perform(self, device: SimDevice, effect: events.Effect) -> None:
        if isinstance(effect, events.SlotEffect | events.Admission | SetHealth):
            self.members[device.id].perform(effect)
        else:
            super()._perform(device, effect)
