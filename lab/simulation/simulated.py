"""Simulated swarms to which more happens than `coeld sim` can be told: engines that die alone,
loads that fail, devices that leave, requests, and new versions of the model."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotForm, lot_set
from coeld.swarm.events import (
    Admit,
    Drained,
    Effect,
    EngineStarted,
    EngineStopped,
    OpenVersion,
    ReleaseFound,
    Report,
    ResourcesSampled,
)
from coeld.swarm.sim.device import SimDevice as PlainDevice
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from coeld.swarm.sim.world import World as PlainWorld
from coeld.wire.ipc.node import DropLots, LoadFailed, LoadLots, SetRoutes
from coeld.wire.layout import Layout, shares
from coeld.wire.messages import Message, decode, encode
from coeld.wire.records import read_record
from coeld.wire.rollout import RolloutProgress

OPEN_S = 0.3
"""From letting one version go until the next is open."""


@dataclass(eq=False)
class Request:
    """Somebody's question, answered with one version of the model if it is answered."""

    model: ModelHash | None
    """None: it was refused."""
    outcome: str = ""
    """"done", "failed", or nothing yet."""


@dataclass
class Device(PlainDevice):
    chosen: ModelDemand | None = None
    """The version to open; None: the world's."""
    found: dict[ModelHash, ReleaseFound] = field(default_factory=dict)
    """Versions on its disk, or on the way there."""
    refusal: str = ""
    requests: list[Request] = field(default_factory=list)
    open_s: float = OPEN_S
    engines: int = 0
    """Engine processes started so far."""
    tables: int = 0
    """Route tables that its engine was sent."""


class World(PlainWorld):
    """Devices are numbered from 0; `seeds` are those whose brokers everyone is told of."""

    def __init__(
        self,
        seed: int,
        specs: Sequence[Spec],
        demand: ModelDemand = MODEL,
        config: Any = None,
        seeds: Sequence[int] = (0,),
    ) -> None:
        super().__init__(seed, specs, demand, config)
        self._read = lru_cache(2000)(read_record)  # it goes from device to device
        self.devices = {id: Device(id, known.spec) for id, known in self.devices.items()}
        self.seeds = [self.device(number).id for number in seeds]
        self.load_failure = 0.0
        """Probability that a batch fails to load."""
        self.broken_disks: set[NodeId] = set()
        self.reports: list[tuple[float, NodeId, str]] = []

    def device(self, number: int) -> Device:
        return [*self.devices.values()][number]

    def connected(self, one: NodeId, other: NodeId) -> bool:
        return self._reaches(one, other) and self._reaches(other, one)

    def run_until(self, done: Callable[[], bool], limit_s: float, step_s: float = 0.01) -> float:
        """Virtual seconds until `done`, to 10 ms; asserts that it happens within `limit_s`."""
        start = self.now
        while not done():
            assert self.now - start <= limit_s, f"not done after {limit_s} s"
            self.run(step_s)
        return self.now - start

    def start(self, device: Device) -> None:
        device.refusal = ""
        super().start(device)
        for seed in self.seeds:
            self._listen(device.id, seed)

    def start_engine(self, device: Device, life: int) -> None:
        if device.node is None or device.life != life or device.engine:
            return
        device.engines += 1
        device.engine = device.engines
        demand = device.demand = device.chosen or self.demand
        self.feed(device, EngineStarted(demand, f"{device.id}.local", 9000))
        for found in device.found.values():
            self.feed(device, found)

    def crash_engine(self, device: Device, restart_after_s: float = 1.0) -> None:
        if device.node is not None and device.engine:
            self._empty(device)
            self.feed(device, EngineStopped())
            self.after(restart_after_s, self.start_engine, device, device.life)

    def leave(self, device: Device) -> None:
        for effect in device.node.leave():
            self._perform(device, effect)
        self.crash(device, noticed=False)

    def release(self, device: Device, demand: ModelDemand, progress: RolloutProgress) -> None:
        """A newer version of the model is so far on the way to the device's disk."""
        device.found[demand.model] = found = ReleaseFound(demand, progress)
        self.feed(device, found)

    def ask(self, device: Device, for_s: float) -> Request:
        """A request that takes so long, begun at this device unless it is refused."""
        if device.demand is None or device.refusal:
            return Request(None)
        request = Request(device.demand.model)
        device.requests.append(request)
        self.after(for_s, self._end, device, request, "done")
        return request

    def _end(self, device: Device, request: Request, outcome: str) -> None:
        if request in device.requests:
            device.requests.remove(request)
            request.outcome = outcome
            self._report_drained(device)

    def _end_all(self, device: Device) -> None:
        for request in list(device.requests):
            self._end(device, request, "failed")

    def _report_drained(self, device: Device) -> None:
        if device.refusal and not device.requests:
            self.after(0, self._feed_life, device, device.life, Drained())

    def _perform(self, device: Device, effect: Effect) -> None:
        super()._perform(device, effect)
        match effect:
            case Admit(refusal):
                device.refusal = refusal
                self._report_drained(device)
            case OpenVersion(_, model):
                assert not device.loading, f"{device.id} lets go of what is on the way"
                device.chosen = device.found[model].demand
                self._empty(device)
                self.after(device.open_s, self.start_engine, device, device.life)
            case SetRoutes():
                device.tables += 1
            case Report(text):
                self.reports.append((self.now, device.id, text))

    def _say(self, device: Device, listeners: Iterable[NodeId], message: Message) -> None:
        """As it arrives: encoded and decoded."""
        super()._say(device, listeners, decode(encode(message), self._read))

    def _empty(self, device: Device) -> None:
        super()._empty(device)
        self._end_all(device)

    def _loaded(self, device: Device, engine: int, order: LoadLots) -> None:
        if self.rng.random() >= self.load_failure and device.id not in self.broken_disks:
            super()._loaded(device, engine, order)
        elif device.engine == engine:
            lots = lot_set(order.lots, device.demand.experts)
            device.loading &= ~lots
            device.hold(lots, LotForm.STORED)
            self.feed(device, LoadFailed(order.lots, "simulated read error"))

    def resample(self, device: Device, sparing: bool = False, **changes: int) -> None:
        """The device measures itself, perhaps with another Spec."""
        device.spec = replace(device.spec, **changes)
        self.feed(device, ResourcesSampled(replace(device.spec.resources(), sparing=sparing)))

    @property
    def layout(self) -> Layout:
        """The one that all engines use."""
        (layout,) = {device.table.layout for device in self.up() if device.spec.engine}
        return layout

    def owned(self) -> list[int]:
        """How many primary lots each device has."""
        lots = shares(self.layout.primary, self.demand.experts)
        return [lots.get(node, 0).bit_count() for node in self.devices]

    def placements(self, device: Device) -> list[str]:
        """The lines on layouts in a device's log."""
        return [
            text
            for _, node, text in self.reports
            if node == device.id and text.startswith(("auction ", "layout "))
        ]


def unbroken(world: World) -> None:
    """From now on no lot is dropped that no other device serves."""

    def kept(world: World, device: Device, effect: Effect) -> None:
        if isinstance(effect, DropLots):
            lost = lot_set(effect.lots, world.demand.experts)
            for other in world.up():
                lost &= ~other.serving if other is not device else -1
            assert not lost, f"{device.id} drops {lost.bit_count()} lots that nobody else serves"

    world.watchers.append(kept)
