"""Makes one open model's decisions on one device: bids, loads, drops and routes. Pure.

A slot sees each device as an `Offer`, as if its model were the only one. Deployment finds the
layout, update carries it out, and the slot advertises the outcome in its `ModelRecord`.
"""

from dataclasses import replace
from typing import Final

from coeld.diagnosis.problems import problems
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import from_bytes, to_bytes
from coeld.swarm.deployment.auction import Auction, BidderState
from coeld.swarm.deployment.bursts import BurstMeter, Volunteer
from coeld.swarm.deployment.chunks import ChunkChooser
from coeld.swarm.deployment.slow_holders import changed_works, left_out
from coeld.swarm.events import (
    Answered,
    AnswersRunning,
    DraftHeadFound,
    Drained,
    Effect,
    EndRequests,
    EngineStarted,
    NanConfirmed,
    OpenVersion,
    ReleaseFound,
    Report,
    SlotEffect,
    SlotEvent,
    StoreChecked,
    TableChecked,
    UsageEvent,
    VersionReplaced,
    WeightsChecked,
)
from coeld.swarm.models.release import Rollout
from coeld.swarm.perception.decode_speed import DecodeMeter
from coeld.swarm.perception.devices_view import DevicesView
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.perception.thresholds import RateMeter, moved
from coeld.swarm.perception.workload import WorkloadMeter
from coeld.swarm.snapshot import Swarm
from coeld.swarm.summary import PlacementLog, predict, route_of
from coeld.swarm.update.grace import grace_periods_s, graces
from coeld.swarm.update.holdings import Holdings
from coeld.swarm.update.switchover import Switchover
from coeld.swarm.view import PlacementView, SlotView
from coeld.wire.copying import updated
from coeld.wire.deaths import fatal_requests, stopped_requests, suspected_requests
from coeld.wire.ipc.node import (
    KeepWaiting,
    LoadFailed,
    LotsLoaded,
    MissRateMeasured,
    OpenFailed,
    ProtectionChanged,
    PruningChanged,
    RequestsCounted,
    SetRoutes,
)
from coeld.wire.offer import Offer, offer_for
from coeld.wire.records import NO_MODEL, DeviceRecord, ModelRecord
from coeld.wire.rollout import Versions
from coeld.wire.routes import RouteTable

NEVER: Final = float("inf")
JOIN_S: Final = 0.5
"""The first bid waits so long after the engine's start, for the other devices' records."""
ADDRESSES_S: Final = 0.3
"""Route tables that differ only in their addresses are at least so far apart."""
PASSES_MAX: Final = 3
"""One decision repeats at most so often: a change of the own record may allow the next step."""


class Placement:
    """Holds a model's state from the moment it is open until the engine closes it."""

    def __init__(self, demand: ModelDemand, auction: Auction) -> None:
        self.demand, self.auction = demand, auction
        self.switchover = Switchover(left_out)
        self.holdings = Holdings(demand)
        self.table = RouteTable(demand.model, None)
        self.table_at = -NEVER
        self.decode_meter = DecodeMeter()
        self.log = PlacementLog()
        self.chunks = ChunkChooser()
        self.volunteer = Volunteer()

    def view(self) -> PlacementView:
        each, holdings = self.switchover, self.holdings
        layouts = each.layout, each.next, each.failover, each.served
        held = holdings.kept_on_disk, holdings.stale_reports
        return PlacementView(self.demand, self.table, self.auction.view(), *layouts, *held)


class Slot:
    """Decides for the model `name`, or with None for whichever model the engine opens."""

    def __init__(self, perception: Perception, index: int, name: str | None = None) -> None:
        self.perception = perception
        self.index = index
        self.name = name
        self.memory_factor = 1.0
        """See BackendChanged."""
        self.cramped = False
        """Another model still holds some of this one's memory, so nothing may be loaded."""
        self.idle = self.dormant = False
        """`Swarm` explains these two."""
        self.join_s = JOIN_S
        self.due = NEVER
        self.rate_meter = RateMeter()
        self.workload_meter = WorkloadMeter()
        self._burst_meter = BurstMeter()
        self._is_stored = False
        """All weights of the model are on this device's disk."""
        self.rollout = Rollout()
        self.placement: Placement | None = None
        self._decided_for: object = None
        self._demand_seen = 0
        self._placement_due = NEVER
        self._out: list[Effect] = []
        self._model_name = name or ""
        """Other devices' records are searched for this name: the assigned or the open model's."""
        self._offers: tuple[Offer, ...] = ()
        self._offers_from: tuple[DeviceRecord, ...] = ()
        if name is not None:
            self.advertise(ModelRecord(opening=bool(name), versions=Versions(name)))

    @property
    def record(self) -> ModelRecord:
        """Return what this device advertises about the slot."""
        models = self.perception.me.models
        return models[self.index] if self.index < len(models) else NO_MODEL

    def advertise(self, record: ModelRecord, urgent: bool = True) -> None:
        """Replace this slot's part of the device's record."""
        me = self.perception.me
        models = *me.models[: self.index], record, *me.models[self.index + 1 :]
        if models != me.models:
            self.perception.advertise(updated(me, models=models), urgent)

    def offer_of(self, device: DeviceRecord) -> Offer:
        """Return a device's offer for this slot's model."""
        me = self.perception.me
        if device is me:
            return Offer(device, self.record)
        return offer_for(self._model_name, device, me.installed)

    def offers(self) -> tuple[Offer, ...]:
        """Return the offers of all present devices, this one first."""
        devices = self.perception.present()
        if devices is not self._offers_from:
            self._offers = tuple(map(self.offer_of, devices))
            self._offers_from = devices
        return self._offers

    def effects(self) -> list[Effect]:
        """Return the effects since the last call."""
        out, self._out = self._out, []
        return [updated(e, slot=self.index) if isinstance(e, SlotEffect) else e for e in out]

    @property
    def swarm(self) -> Swarm | None:
        """Return the present snapshot for placement, or None while no model is open."""
        if self.placement is None:
            return None
        device = self.perception
        suspects = frozenset(device.suspects())
        return Swarm(
            self.placement.demand,
            self.offers(),
            device.name_of,
            suspects,
            device.complete,
            self.idle,
            self.dormant,
        )

    @property
    def ready(self) -> bool:
        """Return whether a request would be answered, or refused for lack of memory."""
        if (state := self.placement) is None:
            return False
        return bool(state.table.missing_bytes) or state.switchover.served == state.demand.all_lots

    @property
    def lacks_memory(self) -> bool:
        return bool(self.placement and self.placement.table.missing_bytes)

    @property
    def computes_nan(self) -> bool:
        return any(offer.model.computes_nan for offer in self.offers())

    @property
    def is_ready_for_test(self) -> bool:
        """Return whether the layout is settled, and this device has loaded its share of it."""
        state, swarm = self.placement, self.swarm
        if not (state and swarm and self.ready) or self.lacks_memory:
            return False
        layout = state.switchover.layout
        if layout is None or layout != state.auction.outcome:
            return False
        is_settled = state.auction.state in (BidderState.STEADY, BidderState.WAITING)
        is_loading = state.holdings.busy or swarm.me.origin in swarm.lacking(layout)
        return is_settled and not is_loading

    @property
    def exceeds_share(self) -> bool:
        state, swarm = self.placement, self.swarm
        if state is None or swarm is None:
            return False
        return state.holdings.bytes > swarm.room_bytes(swarm.me.origin, offloading=True)

    def view(self, devices: DevicesView, now: float) -> SlotView:
        state = self.placement
        placement, error = (state.view(), state.holdings.load_error(now)) if state else (None, "")
        name, dormant = self._model_name, self.dormant
        return SlotView(devices, self.index, name, placement, self.ready, error, dormant)

    def reconsider(self) -> None:
        """Decide again in the next `decide`, even if no record has changed."""
        self._decided_for = None

    def decide(self, now: float) -> None:
        if now >= self.rate_meter.due:
            self._advertise_rates(now)
        if now >= self.workload_meter.due and (swarm := self.swarm):
            self._end_period(swarm, now)
        device = self.perception
        if self._demand_seen != device.demand and self.placement and (swarm := self.swarm):
            self._demand_seen = device.demand
            if self._update_volunteer(self.placement, swarm, now):
                self.reconsider()
        for _ in range(PASSES_MAX):
            current = (
                self._decided_for == (device.market, device.supply) and now < self._placement_due
            )
            if current or self.placement is None or (swarm := self.swarm) is None:
                break
            self._decided_for = device.market, device.supply
            self._place(self.placement, swarm, now)
        self._release(now)
        self._update_due()

    def _update_due(self) -> None:
        open_due = min(self._placement_due, self.workload_meter.due) if self.placement else NEVER
        self.due = min(self.rate_meter.due, open_due)

    def _place(self, state: Placement, swarm: Swarm, now: float) -> None:
        """Take one step of placement: bid, choose the layout, load and route, then advertise."""
        auction, switchover = state.auction, state.switchover
        served_before = switchover.served
        serving = self.rollout.serving  # False while the model switches to another version

        self.workload_meter.watch(swarm, now)
        if serving:
            auction.step(swarm, now)
        switchover.update(swarm, auction.outcome, auction.known)

        self._update_volunteer(state, swarm, now)
        self._burst_meter.update(now)

        may_load = serving and not (self.cramped or self.dormant)
        wish = switchover.wish(swarm, state.volunteer.is_replica)
        loads_and_drops = state.holdings.plan(wish, now, may_load)
        timers = state.holdings.due, state.volunteer.due, self._burst_meter.due
        self._placement_due = min(auction.due if serving else NEVER, *timers)
        was_short = bool(state.table.missing_bytes)
        self._out += map(Report, state.log.news(swarm, auction, switchover, was_short))
        self._send_routes(state, swarm, now)
        self._out += loads_and_drops  # after the routes, so that no route uses a dropped lot

        still_loading = switchover.served != state.demand.all_lots
        if still_loading and switchover.served != served_before:
            self._out.append(KeepWaiting())
        self._advertise_progress(state, swarm, now)

    def _update_volunteer(self, state: Placement, swarm: Swarm, now: float) -> bool:
        in_use = state.switchover.layout if self.rollout.serving else None
        running = self._burst_meter.running
        return state.volunteer.update(swarm, in_use, self._is_stored, running, now)

    def _send_routes(self, state: Placement, swarm: Swarm, now: float) -> None:
        """Give the engine the route table if it has changed. New addresses alone may wait."""
        table = _route_table(state, swarm)
        is_needed = table.layout or table.missing_bytes or _cold_start(swarm)
        if table == state.table or not is_needed:
            return
        only_addresses = updated(table, addresses=state.table.addresses) == state.table
        if only_addresses and state.auction.best is not state.auction.winner:
            return  # they go with the layout when the round is over
        if only_addresses and now < state.table_at + ADDRESSES_S:
            self._placement_due = min(self._placement_due, state.table_at + ADDRESSES_S)
            return
        state.table = table
        state.table_at = now
        self._out.append(SetRoutes(table))

    def _advertise_progress(self, state: Placement, swarm: Swarm, now: float) -> None:
        """Progress travels with the next heartbeat, unless other devices are waiting for it."""
        holdings = state.holdings
        layout = state.switchover.layout
        old = swarm.me.model
        prepared = old.prepared
        if next_layout := state.switchover.next:
            prepared = next_layout.fingerprint if holdings.is_blocked else ""
        new = updated(
            self.record,
            bids=state.auction.carried(swarm, [layout]),
            serving=to_bytes(holdings.serving),
            requantized=to_bytes(holdings.requantized),
            claimed=holdings.claimed,
            prepared=prepared,
            failing=holdings.is_failing(now),
            generation=layout.generation if layout else old.generation,
            burst_requests=self._burst_meter.advertised(swarm, layout),
            is_burst_replica=state.volunteer.is_replica,
            is_busy_replica=state.volunteer.is_busy,
        )
        if layout and not swarm.late | swarm.suspects:  # reading ahead must not end the period
            new = updated(new, graces=graces(swarm, layout, holdings))
        is_whole = holdings.serving == swarm.demand.all_lots
        others_wait = (
            any(bid not in old.bids for bid in new.bids)
            or new.prepared not in ("", old.prepared)
            or new.failing != old.failing
            or new.demand() != old.demand()
            or new.is_burst_replica != old.is_burst_replica
            or (new.is_burst_replica and new.serving != old.serving and is_whole)
            or holdings.is_urgent(swarm.serving(swarm.me.origin))
        )
        self.advertise(new, urgent=others_wait)

    def _release(self, now: float) -> None:
        """Switch to a newer version of the model together with the other devices."""
        idle = not (self.placement and self.placement.holdings.busy)
        was_serving = self.rollout.serving
        effects = self.rollout.step(self.offers(), idle) if self.rollout.versions.next else []
        if any(isinstance(effect, OpenVersion) for effect in effects):
            self.close()
        if self.rollout.serving != was_serving:
            self._placement_due = now
        self._out += effects
        self._advertise_versions()

    def take(self, event: SlotEvent, now: float) -> None:
        match event:
            case EngineStarted(demand) if demand is None or self.name in (None, demand.name):
                self._engine_started(event, now)
            case OpenFailed():
                self.advertise(updated(self.record, opening=False))
            case LotsLoaded(lots) if self.placement:
                self.placement.holdings.loaded(lots)
            case LoadFailed(lots, why, is_fetch) if self.placement:
                wait_s = self.placement.holdings.failed(lots, why, now, is_fetch)
                text = f"{len(lots)} experts could not be loaded ({why})"
                self._out.append(Report(f"{text}: next attempt in {wait_s:.0f} s"))
            case WeightsChecked() if self.placement:
                self.placement.holdings.forget_failures()
            case VersionReplaced(model) if self.name and self.record.hash != model:
                why = f"This device's copy of {self.name} was damaged, and is repaired. Ask again."
                self.close()
                self._out += EndRequests(why), OpenVersion(self.name, model)
            case ReleaseFound(demand, progress):
                self.rollout.found(demand, progress)
                self._advertise_versions()
            case Drained():
                self.rollout.drained()
                self._advertise_versions()
            case MissRateMeasured(found) if moved(self.record.miss_exponent, found, 0.9, 1.1):
                self.advertise(updated(self.record, miss_exponent=round(found, 1)), urgent=False)
            case TableChecked(model, holding) if model == self.record.hash:
                self.advertise(updated(self.record, table=holding))
            case DraftHeadFound(model, size_bytes) if self.placement and model == self.record.hash:
                self.placement.demand = replace(self.placement.demand, draft_head_bytes=size_bytes)
            case PruningChanged(state) if self.placement:
                self.advertise(updated(self.record, pruning=state), urgent=bool(state.schedules))
            case ProtectionChanged(lacks_kv_copies, spill_fault, offloads):
                new = updated(self.record, lacks_kv_copies=lacks_kv_copies, spill_fault=spill_fault)
                self.advertise(updated(new, offloading=offloads), urgent=False)
            case NanConfirmed():
                self.advertise(updated(self.record, computes_nan=True))
            case StoreChecked(is_complete):
                self._is_stored = is_complete

    def count(self, event: UsageEvent, now: float) -> None:
        """Feed the meters. No decision is needed before `due`."""
        match event:
            case RequestsCounted():
                self.advertise(updated(self.record, computes_nan=False))
                self.rate_meter.count(event, now)
                self._advertise_rates(now)
            case Answered():
                self.workload_meter.count(event, now)
                self._advertise_decode(event)
            case AnswersRunning(running):
                self._burst_meter.count(running, now)
                due = now if self.record.is_burst_replica else self._burst_meter.due
                self._placement_due = min(self._placement_due, due)
        self._update_due()

    def close(self) -> None:
        """Note that nothing of the model is in memory any more, and withdraw its lots and bids."""
        self.placement = None
        record = self.record
        kept = ModelRecord(
            versions=record.versions,
            opening=record.opening,
            reserved_bytes=record.reserved_bytes,
            generation=record.generation,
            request_rates=record.request_rates,
            period=self.workload_meter.period,
            workload=self.workload_meter.summary,
        )
        self.advertise(kept)

    def _engine_started(self, event: EngineStarted, now: float) -> None:
        demand = event.demand
        self._out += self.rollout.opened(demand)
        self.close()
        me = updated(self.perception.me, data_host=event.data_host, data_port=event.data_port)
        self.perception.advertise(me)
        if demand is None:
            return
        self.placement = Placement(demand, Auction(now + self.join_s))
        self._model_name = demand.name
        versions = self.rollout.versions
        self.advertise(updated(self.record, hash=demand.model, opening=False, versions=versions))
        self._out += map(Report, problems(demand, [self.offer_of(self.perception.me)]))

    def _advertise_versions(self) -> None:
        """The rollout has no name until the model is open, but others wait for it by name."""
        versions = self.rollout.versions
        if not versions.name:
            versions = Versions(self.name or "")
        if self.record.versions != versions:
            self.advertise(updated(self.record, versions=versions))

    def _advertise_rates(self, now: float) -> None:
        rates = self.rate_meter.rates(self.record.request_rates, now)
        self.advertise(updated(self.record, request_rates=rates), urgent=False)

    def _advertise_decode(self, answer: Answered) -> None:
        state, swarm = self.placement, self.swarm
        if not (answer.token_us and state and swarm and (layout := state.switchover.layout)):
            return
        route = route_of(swarm, layout, state.switchover.failover.absent)
        found = predict(swarm, layout, route, answer.context_tokens)
        if found and (new := state.decode_meter.add(answer, found.token_us, swarm.decode)):
            self.advertise(updated(self.record, decode=new), urgent=False)

    def _end_period(self, swarm: Swarm, now: float) -> None:
        meter = self.workload_meter
        meter.end_period(swarm, now)
        record = updated(self.record, period=meter.period, workload=meter.summary)
        self.advertise(record, urgent=False)


def _route_table(state: Placement, swarm: Swarm) -> RouteTable:
    offers = swarm.records.items()
    addresses = {node: (offer.device.data_host, offer.device.data_port) for node, offer in offers}
    ngram_parts = {
        node: from_bytes(offer.model.table.held) for node, offer in offers if offer.model.table
    }
    budget_bytes = max(1, swarm.me.budget_bytes) if swarm.me.device.offload_bytes else 0
    drafting = state.demand.last_layer(state.holdings.draft_head)
    deaths = [offer.device.relapses.all_deaths for offer in swarm.present]
    return RouteTable(
        state.demand.model,
        state.switchover.layout,
        addresses,
        state.switchover.failover.absent,
        state.auction.missing_bytes,
        budget_bytes,
        drafting if state.demand.draft_head_bytes else None,
        ngram_parts,
        swarm.schedules,
        upcoming=state.switchover.next.primary if state.switchover.next else (),
        grace_s=grace_periods_s(swarm),
        late=swarm.late - state.switchover.failover.absent,
        slow=state.switchover.failover.slow,
        works=changed_works(swarm, layout) if (layout := state.switchover.layout) else {},
        fatal_requests=fatal_requests(offer.device.relapses.deaths for offer in swarm.present),
        stopped_requests=stopped_requests(deaths),
        suspected_requests=suspected_requests(deaths),
        chunk_sizes=state.chunks.sizes(swarm, layout, state.switchover.failover.absent),
        is_burst_replica=state.volunteer.is_replica,
    )


def _cold_start(swarm: Swarm) -> bool:
    """Return whether the engine needs addresses to measure links before there is any layout."""
    bids = any(offer.model.bids for offer in swarm.records.values())
    return swarm.complete and len(swarm.records) > 1 and not bids
