"""One open model's decisions on one device: what to claim, load and drop, and the routes. Pure.

A slot sees the records as if its model were the only one, and each device's share of memory for it
as that device's budget. Deployment says what to bid; update turns wins into loads and drops.
"""

from functools import partial
from typing import Any

from msgspec.structs import replace

from coeld.common.facts import ModelDemand, NodeConfig
from coeld.common.ids import Lot
from coeld.common.lot_sets import ranges
from coeld.common.records import NOTHING, Record, Versions
from coeld.common.routes import RouteTable
from coeld.swarm.deployment.auction import Quiet
from coeld.swarm.deployment.fleet import trunk_complaint
from coeld.swarm.deployment.offloading import lots_max
from coeld.swarm.deployment.room import Room
from coeld.swarm.deployment.spans import OwnSpans
from coeld.swarm.deployment.widths import Widths, capacity, in_narrow
from coeld.swarm.events import (
    Drained,
    Effect,
    EngineStarted,
    LoadFailed,
    LotsDropped,
    LotsLoaded,
    OpenModel,
    ReleaseFound,
    Report,
    SlotEffect,
    SlotEvent,
    SwapRoutes,
    Used,
)
from coeld.swarm.node_status import describe
from coeld.swarm.perception.slot_view import SlotView
from coeld.swarm.perception.telling import Asking
from coeld.swarm.snapshot import Bidder, Swarm
from coeld.swarm.update.lots import BATCH_BYTES, LINGER_S, Migration, Wanted, Wish, wanted
from coeld.swarm.update.release import Rollout, release_of
from coeld.swarm.update.table import Switchover

NEVER = float("inf")
ROUND_S = 0.02
"""Shortest time between two bids of this device: longer saves messages where they are slow."""
GATHER_S = 0.1
"""Longest that a route table waits for more of what others serve as well: while a swarm loads, all
tell of it every moment, and each table costs a Raspberry Pi tens of milliseconds."""
JOIN_S = 0.5
"""After its engine started a device bids at once and loads this much later, so that devices started
together share the work instead of the first taking all it can."""


def fits(record: Record, demand: ModelDemand) -> int:
    """How many lots of a model this device could serve, be it from disk or in fewer bits."""
    budget_bytes = record.memory_budget_bytes
    on_disk = lots_max(demand, budget_bytes - demand.trunk_bytes, record.offload_bytes)
    if record.stays_wide or not demand.narrow_lot_bytes:
        return max(on_disk, capacity(budget_bytes, demand))
    lots = capacity(budget_bytes, in_narrow(demand))
    return max(on_disk, lots // demand.experts * demand.experts)  # layers are narrow as a whole


class Slot:
    """`name`: the model that was assigned to it; None: it takes whatever the engine opens."""

    def __init__(self, view: SlotView, config: NodeConfig, name: str | None = None) -> None:
        node_id = view.device.me.origin
        self.perception, self.config, self.name = view, config, name
        self.cramped = False
        """Another model still holds some of this one's memory, so nothing may be loaded."""
        self.join_s = JOIN_S
        self.due = NEVER
        self.asking = Asking()
        self.migration = Migration(BATCH_BYTES, LINGER_S if config.spans else 0.0)
        self.switchover = Switchover(node_id)
        self.widths = Widths()
        self.rollout = Rollout(config.drain_ms / 1000)
        self.own_spans = OwnSpans(node_id, config.spans)
        self.demand: ModelDemand | None = None
        self._swarm: Swarm | None = None
        self._spans: frozenset[int] = frozenset()
        """Layers that are to be served as spans."""
        self._borders: frozenset[int] = frozenset()
        """Layers before which one ends."""
        self._bidder = Bidder()
        self._quiet = Quiet()
        self._missing_bytes = 0
        self._barred: set[Lot] = set()
        self._market = -1
        """The version of claims that `_quiet` knows."""
        self._bid_for: object = None
        """The versions that the present claims are made for; None: bid anew."""
        self._waits_for: int | None = None
        """While it waits for a device that is opening the model: the version that lacks it."""
        self._planned_for: object = None
        """The same of loads, drops and routes."""
        self._bid_at = self._joined_at = self._planned_at = self._routed_at = -NEVER
        self._losses = 0
        """Of what others served, those that the route table knows of."""
        self._out: list[Effect] = []
        if name is not None:
            view.name = name
            view.clear()
            view.tell(opening=bool(name), versions=Versions(name))

    def effects(self) -> list[Effect]:
        """Those since the last call."""
        out, self._out, index = self._out, [], self.perception.index
        return [replace(e, slot=index) if isinstance(e, SlotEffect) else e for e in out]

    @property
    def ready(self) -> bool:
        """Whether a request would be answered, or refused for lack of memory."""
        table, demand = self.switchover.table, self.demand
        if table is None or demand is None or table.model != self.perception.me.model:
            return False
        return bool(table.missing_bytes) or len(table.owners) == demand.layers * demand.experts

    @property
    def exceeds_share(self) -> bool:
        if self.demand is None:
            return False
        return self.migration.bytes(self.demand.size) > self._room().wide_bytes

    def reconsider(self) -> None:
        """Bid and plan again in the next `decide`."""
        self._bid_for = self._planned_for = None

    def still_needed(self) -> bool:
        """For one about to leave: does nobody else serve some lot yet, though others have room?"""
        if self.demand is None or not self._room().others_suffice:
            return False
        return not self.swarm.taken_over(self.migration.serving)[0] >= {*self.migration.serving}

    def wanted_on_disk(self) -> Wanted:
        """Which lots this device's disk is needed for, and on how many other disks they are."""
        ours = [*self.migration.serving, *self.migration.loading]
        return wanted(ours, self.swarm.records, self.swarm.suspects, self.perception.me.blob_host)

    def status(self) -> dict[str, Any]:
        """A plain JSON value: devices, model, routes, owners, counters of what was ignored."""
        table, stale = self.switchover.table, self.migration.stale_reports
        return describe(self.perception, self.demand, table, stale)

    # ---- the decision ----------------------------------------------------------------------

    @property
    def swarm(self) -> Swarm:
        """The snapshot: the same until something is said that is new."""
        present, before = self.perception.present(), self._swarm
        suspects = self.perception.device.suspects()
        if (
            before is None
            or before.present is not present
            or before.demand is not self.demand
            or before.suspects != suspects
        ):
            self._swarm = before = Swarm(
                self.demand, present, suspects, self.config.spans, before, self.config.replicas_max
            )
        return before

    def _versions(self) -> tuple[int, int]:
        """Of claims and what bids depend on, and of what is served."""
        return self.perception.device.market, self.perception.device.supply

    def decide(self, now: float) -> None:
        if now >= self.asking.due:
            self._tell_asked(now)
        if self.demand is None:  # it runs no model
            self.due = self.asking.due
            return
        self._bid(self.demand, now)
        self._plan(self.demand, now)
        self._release(now)
        self.due = self._next_due()

    def _next_due(self) -> float:
        outdated = self._bid_for != self._versions()
        timers = [at for at in self._timers() if at > self._planned_at]
        if self._planned_for != self.perception.device.supply:
            timers.append(self._routed_at + GATHER_S)
        due = self.migration.retry_at(self._planned_at), self.asking.due, self.rollout.due
        return min(self._bid_at if outdated else NEVER, *due, *timers)

    def _bid(self, demand: ModelDemand, now: float) -> None:
        """Deployment: claim the best lots that nobody else bids more for."""
        if (barred := self.migration.barred(now)) != self._barred:
            self._barred, self._bid_for = barred, None
        self._heed_claims(now)
        if self._waits_for not in (None, self._market):
            self._bid_at, self._waits_for = min(self._bid_at, now), None
        if now < self._bid_at or self._bid_for == self._versions():
            return
        if self.perception.me.model == demand.model:
            before, swarm = self._bidder.thought, self.swarm
            go_on_at = self._bidder.think(swarm, now)
            if self._bidder.thought is not before:
                self._planned_for = None  # what there is room for may have changed
            if go_on_at is not None:
                self._bid_at = go_on_at
                self._waits_for = self._market if swarm.opening else None
                self._quiet.disturb(now)
                return
            self.perception.tell(claims=self._bidder.claims(swarm, self._barred))
            self._heed_claims(now)
        self._bid_for = self._versions()
        self._bid_at = now + ROUND_S

    def _heed_claims(self, now: float) -> None:
        """While claims change the auction does not rest."""
        if self._market != self.perception.device.market:
            self._market = self.perception.device.market
            self._quiet.disturb(now)

    def _plan(self, demand: ModelDemand, now: float) -> None:
        """Update: load what was won, drop what is no longer needed, publish the routes."""
        perception, migration = self.perception, self.migration
        before, self._planned_at = self._planned_at, now
        same = self._planned_for == perception.device.supply
        if not any(before < at <= now for at in self._timers()):
            if same:
                self._swap(self.switchover.agree(demand, perception.present()))
            waits = self._planned_for is not None and self._losses == perception.device.losses
            if same or (waits and now < self._routed_at + GATHER_S):
                return
        self._routed_at, self._losses = now, perception.device.losses
        earliest = NEVER if self.cramped else self._joined_at
        urgent, settled = (now >= max(at, earliest) for at in self._quiet.rests)
        effects: list[Effect] = []
        if perception.me.model is not None:
            effects = migration.plan(self._lots_wanted(demand, urgent, settled, now), demand.size)
            narrow = ranges(migration.narrow_layers | self.widths.narrow)
            perception.tell(serving=migration.serving, narrow=narrow)
            self._tell_spans(demand, urgent and not migration.busy)
        self._route(demand, settled and self._complete(demand))
        self._out += effects  # after the routes: they name nothing that goes
        self._planned_for = perception.device.supply

    def _lots_wanted(self, demand: ModelDemand, urgent: bool, settled: bool, now: float) -> Wish:
        room, swarm, migration = self._room(), self.swarm, self.migration
        held = migration.narrow_layers
        narrow = self.widths.want(demand, swarm.won, room.wide_bytes, held, now)
        whole = self._bidder.whole and not migration.has_parts(demand.experts)
        sizes = room.keep_bytes, room.fill_bytes(self._bidder.most, whole)
        there, gone = swarm.taken_over(migration.serving)
        moving = settled and self.rollout.serving
        return Wish(swarm.won, there, *sizes, urgent, moving, narrow, now, gone)

    def _tell_spans(self, demand: ModelDemand, rests: bool) -> None:
        """Which layers are served as spans, anew when the auction `rests` and nothing loads: what
        was loaded in an emergency is announced with it."""
        if rests and self._bidder.facts is not None:
            self._spans = self.own_spans.wanted(self._bidder.facts, self.swarm.records)
            self._borders = self.own_spans.borders(self.swarm.owners)
        whole = self.migration.staying(demand.experts)
        self.perception.tell(spans=ranges(self._spans.intersection(whole), self._borders))

    def _route(self, demand: ModelDemand, settled: bool) -> None:
        swarm, here = self.swarm, self.migration.staying(demand.experts)
        unclaimed = {*demand.lots()} - swarm.owners.keys()
        missing = self._room().missing_bytes(len(unclaimed))
        self._missing_bytes = missing if settled else min(missing, self._missing_bytes)
        records, suspects, owners = swarm.present, swarm.suspects, {*swarm.owners.values()}
        find_way = partial(self.own_spans.way, demand, records, suspects, owners, here)
        known = demand, records, suspects, swarm.owners
        budget_bytes = max(1, swarm.me.memory_budget_bytes) if swarm.me.offload_bytes else 0
        disk = budget_bytes, self._bidder.offloading
        self._swap(self.switchover.update(*known, self._missing_bytes, find_way, *disk))

    def _swap(self, table: RouteTable | None) -> None:
        if table is not None:
            self._out.append(SwapRoutes(table))
            fingerprint = self.switchover.fingerprint
            self.perception.tell(urgent=False, epoch=table.epoch, fingerprint=fingerprint)

    def _release(self, now: float) -> None:
        """Update: go over to a newer version of the model together with the others."""
        effects = self.rollout.step(self.perception.present(), fits, self.migration.rests, now)
        if any(isinstance(effect, OpenModel) for effect in effects):
            self._engine_lost()
            self._tell_gone()
        self._out += effects
        self.perception.tell(versions=self.rollout.versions)

    # ---- events ----------------------------------------------------------------------------

    def take(self, event: SlotEvent, now: float) -> None:
        match event:
            case EngineStarted(demand) if demand is None or self.name in (None, demand.name):
                self._engine_started(event, now)
            case LoadFailed(lots) if not lots:
                self.perception.tell(opening=False)
            case LotsLoaded(lots):
                self.migration.loaded(lots)
            case LotsDropped(lots):
                self.migration.dropped(lots)
            case LoadFailed(lots, why):
                if wait_s := self.migration.failed(lots, now, why):
                    text = f"{len(lots)} lots could not be loaded ({why}): others may take them,"
                    self._out.append(Report(f"{text} next attempt here in {wait_s:.0f} s"))
            case ReleaseFound(demand, progress):
                self.rollout.found(demand, progress)
                self.perception.tell(versions=self.rollout.versions)
            case Drained():
                self.rollout.drained()
                self.perception.tell(versions=self.rollout.versions)
            case Used():
                self.asking.count(event, now)
                self._tell_asked(now)

    def engine_stopped(self) -> None:
        self._engine_lost()
        self._tell_gone(data_host="", data_port=0)

    def _engine_lost(self) -> None:
        """Nothing is in memory any more."""
        self.migration.engine_lost()
        self._spans, self.widths = frozenset(), Widths()

    def _tell_gone(self, **address: Any) -> None:
        """Nobody can call this device's engine any more."""
        gone: dict[str, Any] = dict.fromkeys(("claims", "serving", "spans", "narrow"), ())
        self.perception.tell(model=None, **gone | address)

    def _engine_started(self, event: EngineStarted, now: float) -> None:
        self._engine_lost()
        self._out += self.rollout.opened(event.demand)
        self.switchover.forget()
        demand = self.demand = event.demand
        self._bidder = Bidder()
        self._joined_at = now + self.join_s
        self._missing_bytes = 0
        complaint = trunk_complaint(demand, self.perception.me.memory_budget_bytes)
        self._out += [Report(complaint)] if complaint else []
        model = demand.model if demand else None
        if self.asking.model != model:
            self.asking = Asking(model)
            self.perception.tell(asked=NOTHING)
        self._tell_gone(data_host=event.data_host, data_port=event.data_port)
        if demand is not None:
            self.perception.name = demand.name
            self.perception.tell(model=model, opening=False, versions=self.rollout.versions)

    def _tell_asked(self, now: float) -> None:
        asked = self.asking.news(self.perception.me.asked, now)
        self.perception.tell(urgent=False, asked=asked)

    # ---- views -----------------------------------------------------------------------------

    def _complete(self, demand: ModelDemand) -> bool:
        """Is the model open here, everybody's record known, and nobody still on the way to this
        version? Else what is missing may come yet."""
        if self.perception.me.model != demand.model or not self.perception.device.complete:
            return False
        if any(r.opening and r.versions.name == demand.name for r in self.swarm.present):
            return False
        told = [record.versions for record in self.swarm.present if record.model is None]
        return (demand.name, release_of(demand)) not in [(each.name, each.next) for each in told]

    def _timers(self) -> tuple[float, ...]:
        return (*self._quiet.rests, self._joined_at, self.widths.due, self.migration.due)

    def _room(self) -> Room:
        return self._bidder.room(self.swarm)
