"""The decision core of one device: what happened in, what to do out. Pure; holds no policy.

`step` hears what happened, looks at the snapshot of the swarm that follows, and decides: what to
claim, to load and to drop, and the route table. Perception merges what was heard and tells who is
there; deployment says what to bid; update turns wins into loads and drops. (Compression works in
the data path.) The same code runs in the daemon and in the simulator: the same events at the same
times with the same Random give the same effects.
"""

from functools import partial
from random import Random
from typing import Any

from coeld.common.facts import ModelDemand, NodeConfig
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.lot_sets import ranges
from coeld.common.records import NOTHING, Record, Release
from coeld.common.routes import RouteTable
from coeld.swarm.deployment.auction import Quiet
from coeld.swarm.deployment.cost import LAN
from coeld.swarm.deployment.fleet import trunk_complaint
from coeld.swarm.deployment.room import Room
from coeld.swarm.deployment.spans import OwnSpans
from coeld.swarm.deployment.widths import Widths, capacity, in_narrow
from coeld.swarm.events import (
    BrokersReached,
    CallFailed,
    Drained,
    Effect,
    EngineStarted,
    EngineStopped,
    Event,
    LinksMeasured,
    LoadFailed,
    LotsDropped,
    LotsLoaded,
    MessageReceived,
    Moved,
    NeighbourLost,
    OpenModel,
    ReleaseFound,
    Report,
    ResourcesSampled,
    SwapRoutes,
    Tick,
    Used,
)
from coeld.swarm.node_status import describe
from coeld.swarm.perception.gossip import releases
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.perception.telling import Asking, Squeeze, links_told, resources_told
from coeld.swarm.snapshot import Bidder, Swarm
from coeld.swarm.update.lots import BATCH_BYTES, LINGER_S, Migration, Wanted, Wish, wanted
from coeld.swarm.update.release import Rollout, release_of
from coeld.swarm.update.table import Switchover

__all__ = ["Node", "NodeConfig"]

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
    """How many lots of a model this device could hold, be it in fewer bits."""
    if record.stays_wide or not demand.narrow_lot_bytes:
        return capacity(record.memory_budget_bytes, demand)
    lots = capacity(record.memory_budget_bytes, in_narrow(demand))
    return lots // demand.experts * demand.experts  # layers are narrow as a whole


class Node:
    """One device. Feed it events with a monotonic clock; do what it returns, in that order."""

    def __init__(self, node_id: NodeId, incarnation: int, config: NodeConfig, rng: Random) -> None:
        self.node_id = node_id
        self.config = config
        self.perception = Perception(node_id, incarnation, config, rng)
        self.squeeze = Squeeze()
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
        self._planned_for: object = None
        """The same of loads, drops and routes."""
        self._bid_at = self._joined_at = self._planned_at = self._routed_at = -NEVER
        self._losses = 0
        """Of what others served, those that the route table knows of."""
        self._decided: object = None
        self._left = False
        self._due = self._now = self._decide_at = -NEVER
        self._rests = False
        """Did the last step find nothing to do before the next Tick?"""
        self._set_back_s = 0.0
        """How far the clock has been set back altogether."""
        self._out: list[Effect] = []

    # ---- in and out ------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """When the next Tick is due, on the clock that `step` is given."""
        return self._due - self._set_back_s

    def step(self, event: Event, now: float) -> list[Effect]:
        """What to do about `event`; `now` in seconds. If it goes back, time stood still."""
        if self._left:
            return []
        heard = event if isinstance(event, MessageReceived) else None
        if heard and self._rests and now < self.deadline:
            at = now + self._set_back_s
            if at >= self._now and self.perception.expected(heard.sender, heard.message, at):
                self._now = at
                return []
        self._set_back_s = max(self._set_back_s, self._now - now)
        reached = self._due if now >= self.deadline else self._now  # whatever sums round to
        now = self._now = max(now + self._set_back_s, reached)
        if now >= self._due > -NEVER:
            self.perception.membership.woke(now - self._due, now)
        if heard:
            self.perception.hear(heard.sender, heard.message, now)
        else:
            self._absorb(event, now)
        if now >= self.asking.due:
            self._tell_asked(now)
        self._rests = bool(
            heard and now < self._due and self._same(now) and self.perception.silent(self._due)
        )
        if self._rests:
            return []
        self.perception.membership.tick(now)
        if not self._same(now):
            self._decide(now)
        self._out += self.perception.flush(now)
        out, self._out = self._out, []
        self._due = min(self.perception.due, self._decide_at)
        return out

    def leave(self) -> list[Effect]:
        """A clean goodbye; afterwards the node does nothing any more."""
        self._left = True
        return self.perception.leave()

    def still_needed(self) -> bool:
        """For one about to leave: does nobody else serve some lot yet, though others have room?"""
        if self.demand is None or not self._room().others_suffice:
            return False
        return not self.swarm.taken_over(self.migration.serving)[0] >= {*self.migration.serving}

    def holders(self) -> list[tuple[ModelHash, str, int]]:
        """Which model the other devices have, and where each serves its blobs."""
        told = releases(self.perception.present()[1:])
        return [(release.model, host, port) for _name, release, host, port in told]

    def releases(self, name: str) -> list[tuple[Release, str, int]]:
        """Which versions of a model the other devices have, and where each serves its blobs."""
        told = releases(self.perception.present()[1:])
        return [(release, host, port) for of, release, host, port in told if of == name]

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
        suspects = self.perception.suspects()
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

    def _versions(self) -> tuple[int, int, int]:
        """Of all that is said: claims and what bids depend on, what is served, the rest."""
        return self.perception.market, self.perception.supply, self.perception.marks

    def _same(self, now: float) -> bool:
        """Is everything as it was when this device last decided?"""
        return now < self._decide_at and self._versions() == self._decided

    def _decide(self, now: float) -> None:
        self._decided = self._versions()  # what it says itself it looks at once more
        if self.demand is None:  # it runs no model
            self._decide_at = self.asking.due
            return
        self._bid(self.demand, now)
        self._plan(self.demand, now)
        self._release(now)
        self._decide_at = self._next_due()

    def _next_due(self) -> float:
        outdated = self._bid_for != self._versions()[:2]
        timers = [at for at in self._timers() if at > self._planned_at]
        if self._planned_for != self.perception.supply:
            timers.append(self._routed_at + GATHER_S)
        due = self.migration.retry_at(self._planned_at), self.asking.due, self.rollout.due
        return min(self._bid_at if outdated else NEVER, *due, *timers)

    def _bid(self, demand: ModelDemand, now: float) -> None:
        """Deployment: claim the best lots that nobody else bids more for."""
        if (barred := self.migration.barred(now)) != self._barred:
            self._barred, self._bid_for = barred, None
        self._heed_claims(now)
        if now < self._bid_at or self._bid_for == self._versions()[:2]:
            return
        if self.perception.me.model == demand.model:
            before, swarm = self._bidder.thought, self.swarm
            go_on_at = self._bidder.think(swarm, now)
            if self._bidder.thought is not before:
                self._planned_for = None  # what there is room for may have changed
            if go_on_at is not None:
                self._bid_at = go_on_at
                self._quiet.disturb(now)
                return
            self.perception.tell(claims=self._bidder.claims(swarm, self._barred))
            self._heed_claims(now)
        self._bid_for = self._versions()[:2]
        self._bid_at = now + ROUND_S

    def _heed_claims(self, now: float) -> None:
        """While claims change the auction does not rest."""
        if self._market != self.perception.market:
            self._market = self.perception.market
            self._quiet.disturb(now)

    def _plan(self, demand: ModelDemand, now: float) -> None:
        """Update: load what was won, drop what is no longer needed, publish the routes."""
        perception, migration = self.perception, self.migration
        before, self._planned_at = self._planned_at, now
        same = self._planned_for == perception.supply
        if not any(before < at <= now for at in self._timers()):
            if same:
                self._swap(self.switchover.agree(demand, perception.present()))
            waits = self._planned_for is not None and self._losses == perception.losses
            if same or (waits and now < self._routed_at + GATHER_S):
                return
        self._routed_at, self._losses = now, perception.losses
        urgent, settled = (now >= max(at, self._joined_at) for at in self._quiet.rests)
        effects: list[Effect] = []
        if perception.me.model is not None:
            effects = migration.plan(self._lots_wanted(demand, urgent, settled, now), demand.size)
            narrow = ranges(migration.narrow_layers | self.widths.narrow)
            perception.tell(serving=migration.serving, narrow=narrow)
            self._tell_spans(demand, urgent and not migration.busy)
        self._route(demand, settled and self._complete(demand))
        self._out += effects  # after the routes: they name nothing that goes
        self._planned_for = perception.supply

    def _lots_wanted(self, demand: ModelDemand, urgent: bool, settled: bool, now: float) -> Wish:
        room, swarm, migration = self._room(), self.swarm, self.migration
        held = migration.narrow_layers
        narrow = self.widths.want(demand, swarm.won, room.beside_trunk_bytes, held, now)
        whole = self._bidder.whole and not migration.has_parts(demand.experts)
        sizes = room.capacity_bytes, room.fill_bytes(self._bidder.most, whole)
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
        self._swap(self.switchover.update(*known, self._missing_bytes, find_way))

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

    def _absorb(self, event: Event, now: float) -> None:
        if isinstance(event, Tick):
            return
        self._decided = self._bid_for = self._planned_for = None  # bid and plan again in this step
        match event:
            case NeighbourLost(node):
                self.perception.lost(node, now)
            case BrokersReached(reached):
                self.perception.membership.listen(reached, now)
            case Moved(host):
                me = self.perception.me
                mqtt_host, data_host = me.mqtt_host and host, me.data_host and host
                self.perception.tell(mqtt_host=mqtt_host, data_host=data_host, blob_host=host)
            case CallFailed(node):
                self.perception.membership.suspect(node, now)
            case ResourcesSampled(resources):
                budget_bytes = self.squeeze.budget(resources, now)
                told = resources_told(self.perception.me, resources, budget_bytes)
                self.perception.tell(urgent=False, **told)
            case LinksMeasured(links):
                nodes = [record.origin for record in self.swarm.records]
                told = links_told(self.perception.me, links, nodes, LAN)
                self.perception.tell(urgent=False, **told)
            case EngineStarted():
                self._engine_started(event, now)
            case EngineStopped():
                self._engine_lost()
                self._tell_gone(data_host="", data_port=0)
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
        self._joined_at = now + JOIN_S
        self._missing_bytes = 0
        complaint = trunk_complaint(demand, self.perception.me.memory_budget_bytes)
        self._out += [Report(complaint)] if complaint else []
        model = demand.model if demand else None
        if self.asking.model != model:
            self.asking = Asking(model)
            self.perception.tell(asked=NOTHING)
        self._tell_gone(data_host=event.data_host, data_port=event.data_port)
        self.perception.tell(model=model, versions=self.rollout.versions)

    def _tell_asked(self, now: float) -> None:
        asked = self.asking.news(self.perception.me.asked, now)
        self.perception.tell(urgent=False, asked=asked)

    # ---- views -----------------------------------------------------------------------------

    def _complete(self, demand: ModelDemand) -> bool:
        """Is the model open here, everybody's record known, and nobody still on the way to this
        version? Else what is missing may come yet."""
        if self.perception.me.model != demand.model or not self.perception.complete:
            return False
        told = [record.versions for record in self.swarm.present if record.model is None]
        return (demand.name, release_of(demand)) not in [(each.name, each.next) for each in told]

    def _timers(self) -> tuple[float, ...]:
        return (*self._quiet.rests, self._joined_at, self.widths.due, self.migration.due)

    def _room(self) -> Room:
        return self._bidder.room(self.swarm)
