"""Describes the decision core for `/status`. Pure."""

import hashlib
from typing import Final

from coeld.diagnosis.problems import problems, table_at_risk
from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import from_bytes, lot_runs
from coeld.swarm.deployment.fleet import miss_exponent
from coeld.swarm.deployment.standby import takeover_s
from coeld.swarm.models.conflicts import served_models
from coeld.swarm.snapshot import Swarm
from coeld.swarm.summary import predict, route_of, summary
from coeld.swarm.view import PlacementView, SlotView
from coeld.wire.health import FAULTS
from coeld.wire.layout import Layout, ranks, shares
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord, Status
from coeld.wire.rollout import Versions
from coeld.wire.status_node import (
    DeliveryStatus,
    DraftStatus,
    GpuOfferStatus,
    MemberState,
    MemberStatus,
    NodeStatus,
    OpenModelStatus,
    PruningStatus,
    RatesPerMinute,
    RolloutStatus,
    RoutesStatus,
    ScheduleStatus,
    StageStatus,
    TokenTimeStatus,
    WorkloadStatus,
)
from coeld.wire.workload import Rates

STATES: Final[dict[Status, MemberState]] = {
    Status.ALIVE: "alive",
    Status.SUSPECT: "suspect",
    Status.DEAD: "dead",
    Status.LEFT: "left",
}


def describe(slot: SlotView) -> NodeStatus:
    """Describe the devices, the model, the layout and any problems."""
    devices, state, swarm = slot.devices, slot.placement, slot.swarm
    demand = state.demand if state else None
    routes, takeovers, owners = RoutesStatus(), {}, {}
    if state and swarm:
        routes, takeovers = _placed(state, swarm), _takeovers(state, swarm)
        owners = {n: lot_runs(swarm.serving(n), swarm.demand.experts) for n in swarm.records}
    lost, at_risk = slot.lost_weights(), table_at_risk(demand, slot.offers)
    return NodeStatus(
        me=devices.me.origin,
        incarnation=devices.me.incarnation,
        members=_members(slot, takeovers),
        model=_model(demand),
        routes=routes,
        troubles=[*problems(demand, slot.offers), *filter(None, [lost, at_risk])],
        lost_weights=lost,
        table_at_risk=at_risk,
        owners=owners,
        pruning=_pruning(swarm),
        counters={
            **devices.counters,
            "table_full": devices.table_full,
            "stale_engine_reports": state.stale_reports if state else 0,
            "ignored_bids": state.auction.ignored if state else 0,
        },
    )


def token_time(slot: SlotView) -> TokenTimeStatus | None:
    """Compare the swarm's latest time per token with the prediction."""
    if (predicted_us := predicted_token_us(slot)) is None:
        return None
    if (decode := swarm.decode if (swarm := slot.swarm) else None) is None:
        return TokenTimeStatus(predicted_us, None, None)
    error_percent = round(100 * (predicted_us / max(1, decode.plain_token_us) - 1), 1)
    drafts = DraftStatus(decode.draft_right_percent / 100, decode.draft_gain_percent / 100)
    return TokenTimeStatus(
        predicted_us, decode.token_us, error_percent, drafts if drafts.gain else None
    )


def predicted_token_us(slot: SlotView) -> int | None:
    """Predict a token's time for a lone request at this device; None while there is no route."""
    state, swarm = slot.placement, slot.swarm
    if state is None or swarm is None or (layout := state.layout) is None:
        return None
    found = predict(swarm, layout, route_of(swarm, layout, state.failover.absent))
    return found and found.token_us


def _pruning(swarm: Swarm | None) -> PruningStatus:
    """Describe the model's pruning schedules, or how far the furthest search for them is."""
    offers = swarm.records.values() if swarm else ()
    percents = {offer.model.pruning.search_percent for offer in offers}
    return PruningStatus(
        schedules=tuple(ScheduleStatus(*each) for each in swarm.schedules) if swarm else (),
        search_percent=max((each for each in percents if each is not None), default=None),
    )


def _takeovers(state: PlacementView, swarm: Swarm) -> dict[NodeId, float | None]:
    if (layout := state.layout) is None:
        return {}
    return {
        node: takeover_s(
            swarm.demand, layout, node, swarm.serving(node), offer.device.disk_mb_per_s
        )
        for node, offer in swarm.records.items()
    }


def _members(slot: SlotView, takeovers: dict[NodeId, float | None]) -> list[MemberStatus]:
    """Describe every known device with the slot's model, but with its whole memory budget."""
    me = slot.devices.me
    models = served_models(m for r in slot.devices.present for m in r.installed).values()
    rows = [_member(slot.offer_of(me), me.incarnation, Status.ALIVE)]
    for member in slot.devices.members.values():
        record = member.record
        if record is None or not member.seq:  # no record of this incarnation has arrived
            record = DeviceRecord(member.node, member.incarnation, 0)
        row = _member(slot.offer_of(record), member.incarnation, member.status, member.suspicions)
        if record.seq:
            unreadable = (model for model in models if not record.can_read(model))
            row.unreadable_models = {model.name: model.release.version for model in unreadable}
        rows.append(row)
    for row in rows:
        row.takeover_s = takeovers.get(row.node)
    return sorted(rows, key=lambda row: row.node)


def _member(offer: Offer, incarnation: int, status: Status, suspicions: int = 0) -> MemberStatus:
    device, model = offer.device, offer.model
    here = status <= Status.SUSPECT  # the last record of a device that is gone is outdated
    return MemberStatus(
        name=device.name,
        data_port=device.data_port,
        memory_budget_bytes=device.memory_budget_bytes,
        spare_bytes=device.spare_bytes,
        cache_bytes=device.cache_bytes,
        cpu_load_percent=device.cpu_load_percent,
        celsius=device.celsius,
        readings=device.readings,
        clock_ahead_s=device.clock_ahead_s if here else 0,
        kernel_mb_per_s=device.pace.of(device.kernel_mb_per_s),
        row_mb_per_s=device.pace.of(device.row_mb_per_s),
        speed_percent=device.pace.percent,
        busy=here and device.pace.busy,
        delivered=delivered(offer) if here else None,
        relapses=device.relapses.count,
        relapse_cause=device.relapses.cause,
        untested=device.relapses.untested,
        keeps_slowing=device.relapses.keeps_slowing and device.pace.percent < 100,
        keeps_dying=here and device.relapses.keeps_dying,
        computes_nan=here and model.computes_nan,
        lacks_kv_memory=device.lacks_kv_memory,
        requests_max=device.requests_max,
        requests_per_stage=device.requests_per_stage,
        cut_us=device.cut_us,
        sparing=device.sparing,
        requantize_off=device.requantize_off,
        probed=device.probed,
        disk_mb_per_s=device.disk_mb_per_s,
        disk_free_bytes=device.disk_free_bytes,
        offload_bytes=device.offload_bytes,
        read_only=device.read_only,
        disk_full=device.disk_full,
        damaged_file=device.damaged_file,
        node=device.origin,
        coeld_version=device.coeld_version,
        gpu_name=device.gpu_name,
        gpu_memory_bytes=device.gpu_memory_bytes,
        gpu=device.gpu and GpuOfferStatus(*device.gpu.slowed(device.pace.percent / 100)),
        status=STATES[status],
        suspicions=suspicions,
        incarnation=incarnation,
        host=device.data_host or (device.host if device.mqtt_port else ""),
        api_url=api_url(device) if here else None,
        cores=device.cores,
        links=device.links,
        asked_per_min=_per_minute(model.request_rates) if here else None,
        serving=from_bytes(model.serving).bit_count() if here else 0,
        requantized=from_bytes(model.requantized).bit_count() if here else 0,
        failing=here and bool(model.failing),
        opening=here and model.opening,
        lacks_kv_copies=here and model.lacks_kv_copies,
        spill_fault=model.spill_fault if here else "",
        offloading=here and model.offloading,
        claimed=model.claimed if here else 0,
        engine=here and device.data_port > 0,
        versions=_versions(model.versions) if here else None,
    )


def delivered(offer: Offer) -> DeliveryStatus | None:
    found = offer.model.delivery
    if found is None or not (any(found.percents) or found.is_on_trial):
        return None
    decode, prefill = found.percents
    return DeliveryStatus(decode or None, prefill or None, found.is_on_trial)


def api_url(device: DeviceRecord) -> str | None:
    """A loopback address counts only in a swarm that runs on one machine."""
    host = device.api_host
    if not host or (host == "127.0.0.1" and device.host not in (host, "localhost")):
        return None
    return f"http://{f'[{host}]' if ':' in host else host}:{device.api_port}/"


def _versions(versions: Versions) -> RolloutStatus:
    """Describe a device's progress from one version of the model to the next."""
    following = versions.next
    return RolloutStatus(
        model=versions.name,
        open=versions.version,
        requests=versions.phase.name.lower(),
        next=following.version if following else None,
        progress=versions.progress.name.lower() if following else None,
    )


def _per_minute(rates: Rates) -> RatesPerMinute:
    """Convert advertised rates, which move in steps of a factor of 1.5, to rates per minute."""
    return RatesPerMinute(*(round(rate / 60, 2) for rate in rates))


def _model(demand: ModelDemand | None) -> OpenModelStatus | None:
    if demand is None:
        return None
    return OpenModelStatus(
        name=demand.name,
        version=demand.version,
        layers=demand.layers,
        experts=demand.experts,
        slices=demand.slices,
        lot_bytes=demand.lot_bytes,
        requantized_lot_bytes=demand.requantized_lot_bytes,
        trunk_bytes=demand.trunk_bytes,
        hash=demand.model,
        dense=demand.used == demand.experts,
    )


def _blocked_by(swarm: Swarm, layout: Layout) -> list[NodeId]:
    findings = (row for offer in swarm.present for row in offer.device.findings)
    faulty = swarm.untested.union(node for node, condition in findings if condition in FAULTS)
    whole = (
        swarm.serving(n, layout) == swarm.demand.all_lots for n in swarm.records.keys() - faulty
    )
    return [] if swarm.can_run(layout, faulty) or any(whole) else sorted(faulty & layout.devices)


def _placed(state: PlacementView, swarm: Swarm) -> RoutesStatus:
    demand, me = state.demand, swarm.me.origin
    total, missing_bytes = demand.layers * demand.experts, state.table.missing_bytes
    if (layout := state.layout) is None:
        return RoutesStatus(total=total, missing_bytes=missing_bytes)
    absent, following = state.failover.absent, state.next
    route, content = route_of(swarm, layout, absent), f"{layout.fingerprint} {sorted(absent)}"
    own = next((nodes for nodes in map(ranks, route) if me in nodes and nodes[1:]), [])
    primary = shares((block for stage in route for block in stage), layout.experts)
    alone = {*layout.replicas, *(n for n, o in swarm.records.items() if o.model.is_burst_replica)}
    if alone and len(layout.holders) == 1:
        alone |= layout.holders
    is_measured = any(offer.model.workload for offer in swarm.records.values())
    predicted = predict(swarm, layout, route)
    return RoutesStatus(
        total=total,
        missing_bytes=missing_bytes,
        epoch=layout.generation,
        fingerprint=hashlib.sha256(content.encode()).hexdigest()[:16],
        miss_exponent=miss_exponent(swarm.records.values()),
        decode_time_percent=swarm.decode.time_percent if swarm.decode else None,
        left_out=sorted(state.failover.slow),
        blocked_by=_blocked_by(swarm, layout),
        covered=state.served.bit_count(),
        requantized=layout.requantized_lots.bit_count(),
        group=sorted(own, key=lambda node: node != me),
        stages=[StageStatus(s[0].first, s[0].stop, ranks(s)) for s in route],
        primary={node: lot_runs(lots, demand.experts) for node, lots in primary.items()},
        answering_alone=sorted(alone.difference(absent)),
        summary=summary(swarm, layout, absent),
        next=summary(swarm, following, ()) if following else "",
        tuned_for=WorkloadStatus(*layout.workload),
        workload=WorkloadStatus(*swarm.workload) if is_measured else None,
        offload_slowdown=round(predicted.offload_slowdown, 1) if predicted else 1.0,
    )
