"""Simulated swarms with several models and clients that ask for them.

The world checks by itself that no device exceeds its budget, and that no answer loses its model.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from coeld.ids import Lot, ModelHash
from coeld.sizing.facts import ModelDemand, NodeConfig
from coeld.sizing.lot_sets import LotForm
from coeld.swarm import events
from coeld.swarm.models.selection import sized
from coeld.swarm.sim.device import SimDevice, Spec
from coeld.swarm.sim.world import PROBE_S, World
from coeld.wire.ipc.node import DropLots, LoadLots, LotsLoaded, SetRoutes

OPEN_S = 0.5
LOT_BYTES = 10_000_000


def model(name: str, layers: int) -> ModelDemand:
    """40 MB a layer."""
    return ModelDemand(
        ModelHash(name.encode().hex().ljust(64, "0")), name, layers, 4, LOT_BYTES, 1000
    )


@dataclass(eq=False)
class Held:
    """A slot of an engine."""

    demand: ModelDemand
    lots: set[Lot] = field(default_factory=set)
    """Also those that are being loaded."""


@dataclass(eq=False)
class Request:
    device: SimDevice
    name: str
    answer_s: float
    came: float
    then: Callable[[], None]
    began: float | None = None
    done: bool = False
    missing_bytes: int | None = None


class DemandWorld(World):
    """The first device has all models installed, and the first model is its default."""

    def __init__(
        self,
        seed: int,
        budgets_mb: Sequence[int],
        *models: ModelDemand,
        idle_s: float = 0.0,
        alias: str = "",
        requantize: bool = False,
    ) -> None:
        """With `alias`, all devices have that as their default, with the models as its targets."""
        self.alias = alias
        specs = [Spec(mb * 1_000_000) for mb in budgets_mb]
        super().__init__(seed, specs, config=NodeConfig(idle_s=idle_s, requantize=requantize))
        self.introductions = len(budgets_mb) - 1
        self.demands = {demand.name: demand for demand in models}
        self.held: dict[str, dict[int, Held]] = {id: {} for id in self.devices}
        self.open_s: dict[str, float] = {}
        self.requests: dict[int, Request] = {}
        self.openings = Counter[str]()
        """On the first device."""
        self.all = [*self.devices.values()]
        self.stores = {device.id: {} for device in self.all} | {self.all[0].id: dict(self.demands)}
        if alias:
            self.stores = {device.id: dict(self.demands) for device in self.all}
        self._numbers = itertools.count()
        self.start_all()
        self.run(15)

    def start_engine(self, device: SimDevice, life: int) -> None:
        self.held[device.id] = {}
        self.feed(device, events.EngineStarted(None, f"{device.id}.local", 9000))
        if self.alias:
            aliases = {self.alias: tuple(self.demands)}
            self.feed(device, events.SharedTableChanged(fallback_aliases=aliases))
        self._list(device)

    def _list(self, device: SimDevice) -> None:
        store = self.stores[device.id]
        default = next(iter(store), "") if device is self.all[0] else ""
        self.feed(
            device, events.StoreListed(tuple(map(sized, store.values())), self.alias or default)
        )

    def open_models(self) -> set[str]:
        """They must be the same on all devices."""
        (names,) = {frozenset(s.demand.name for s in self.held[d.id].values()) for d in self.up()}
        return set(names)

    def ask(
        self,
        name: str,
        at: int = 0,
        answer_s: float = 2.0,
        keep_alive_s: float | None = None,
        then: Callable[[], None] = lambda: None,
    ) -> Request:
        number, device = next(self._numbers), self.all[at]
        if name == self.alias:
            name = device.node.view.models.target(name)
            self.feed(device, events.AliasRequested(self.alias, keep_alive_s))
        request = self.requests[number] = Request(device, name, answer_s, self.now, then)
        if device.node is not None:  # as the agent does
            queued = events.RequestQueued(number, name, keep_alive_s)
            for outcome in device.node.admit(queued, self.now)[1]:
                self._perform(device, outcome)
            self.feed(device, events.Tick())
        return request

    def client(self, name: str, at: int, pause_s: float = 0.2, answer_s: float = 2.0) -> None:
        """Asks again and again."""
        again = name, at, pause_s, answer_s
        self.ask(name, at, answer_s, then=lambda: self.after(pause_s, self.client, *again))

    def _perform(self, device: SimDevice, effect: events.Effect) -> None:
        slots = self.held[device.id]
        match effect:
            case events.AssignSlot(name, slot=slot):
                self._assign(device, slot, name)
            case LoadLots(lots, slot=slot):
                slots[slot].lots.update(() if effect.form is LotForm.STORED else lots)
                used = sum(len(held.lots) for held in slots.values()) * LOT_BYTES
                assert used <= device.spec.budget_bytes, f"{device.id} loads {used} bytes"
                device.lots_loaded += len(lots)
                read_s = len(lots) * LOT_BYTES / (device.spec.disk_mb_per_s * 1e6)
                self.after(read_s, self._notify, device, slots[slot], LotsLoaded(lots, slot=slot))
            case DropLots(lots, slot=slot):
                slots[slot].lots.difference_update(lots)
            case SetRoutes(table):
                self.after(PROBE_S, self._measure, device, table)
            case events.BeginRequest(number, slot):
                request = self.requests[number]
                assert slots[slot].demand.name == request.name
                request.began = self.now
                self.after(request.answer_s, self._end, number)
            case events.RefuseRequest(number, missing_bytes):
                self.requests[number].missing_bytes = missing_bytes
                self.after(
                    0, self.feed, device, events.RequestEnded(number, self.requests[number].name)
                )
            case events.DeleteModel(name):
                del self.stores[device.id][name]
                self.after(0, self._list, device)
            case _:
                super()._perform(device, effect)

    def _measure(self, device: SimDevice, table) -> None:
        device.table = table
        self.measure_links(device)

    def _assign(self, device: SimDevice, slot: int, name: str) -> None:
        if closed := self.held[device.id].pop(slot, None):
            running = [
                r for r in self.requests.values() if r.began and not r.done and r.device.node
            ]
            assert closed.demand.name not in {r.name for r in running}, "an answer lost its model"
        if name:
            held = self.held[device.id][slot] = Held(self.demands[name])
            self.openings[name] += device is self.all[0]
            started = events.EngineStarted(held.demand, f"{device.id}.local", 9000, slot=slot)
            self.after(self.open_s.get(device.id, OPEN_S), self._notify, device, held, started)

    def _notify(self, device: SimDevice, held: Held, event: events.SlotEvent) -> None:
        if self.held[device.id].get(event.slot) is held:
            self.feed(device, event)

    def _end(self, number: int) -> None:
        request = self.requests[number]
        request.done = True
        self.feed(request.device, events.RequestEnded(number, request.name))
        if request.device.node:
            request.then()
