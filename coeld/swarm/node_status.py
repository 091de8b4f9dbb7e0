"""Describes the decision core for `/status`, as a plain JSON value. Pure."""

import hashlib
from typing import Any

from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import from_bytes, lot_runs
from coeld.swarm.deployment.fleet import miss_exponent
from coeld.swarm.deployment.standby import takeover_s
from coeld.swarm.perception.problems import problems, table_at_risk
from coeld.swarm.slot import Placement, Slot
from coeld.swarm.snapshot import Offer, Swarm
from coeld.swarm.summary import predict, route_of, summary
from coeld.wire.layout import ranks, shares
from coeld.wire.records import DeviceRecord, Rates, Status, Versions

_MEMORY = "memory_budget_bytes", "spare_bytes", "cache_bytes"
_MEASURED = *_MEMORY, "cpu_load_percent", "celsius", "kernel_mb_per_s", "row_mb_per_s", "cut_us"
_DISK = "disk_mb_per_s", "disk_free_bytes", "offload_bytes", "read_only", "damaged_file"
SHOWN_FIELDS = "name", "data_port", *_MEASURED, "sparing", "stays_wide", "probed", *_DISK
"""These fields of a device's record are shown unchanged."""
NO_ROUTES: dict[str, Any] = {
    **dict.fromkeys(("epoch", "covered", "total", "narrow", "missing_bytes", "miss_exponent"), 0),
    **dict.fromkeys(("fingerprint", "summary", "next"), ""),
    **dict.fromkeys(("group", "stages"), ()),
    "primary": {},
}


def describe(slot: Slot) -> dict[str, Any]:
    """Describe the devices, the model, the layout and any problems. `owners` lists who serves what,
    as {node: [[layer, first expert, count], …]}. `routes.primary` lists, in the same form, what
    this device's requests use; the rest are standby copies."""
    perception, state, swarm = slot.perception, slot.placement, slot.swarm
    demand = state.demand if state else None
    placed, takeovers, owners = {}, {}, {}
    if state and swarm:
        placed, takeovers = _placed(state, swarm), _takeovers(state, swarm)
        owners = {n: lot_runs(swarm.serving(n), swarm.demand.experts) for n in swarm.records}
    lost, at_risk = slot.lost_weights(), table_at_risk(demand, slot.offers())
    return {
        "me": perception.me.origin,
        "incarnation": perception.me.incarnation,
        "members": _members(slot, takeovers),
        "model": _model(demand),
        "routes": NO_ROUTES | placed,
        "troubles": [*problems(demand, slot.offers()), *filter(None, [lost, at_risk])],
        "lost_weights": lost,
        "table_at_risk": at_risk,
        "owners": owners,
        "pruning": _pruning(swarm),
        "counters": {
            **perception.counters,
            "table_full": perception.membership.ignored_full,
            "stale_engine_reports": state.holdings.stale_reports if state else 0,
            "ignored_bids": state.auction.ignored if state else 0,
        },
    }


def token_time(slot: Slot, measured_us: int) -> dict[str, Any] | None:
    """Compare a lone request's measured time per token with the prediction for its route."""
    if (predicted_us := predicted_token_us(slot)) is None:
        return None
    found = {"predicted_us": predicted_us, "measured_us": measured_us or None}
    off = predicted_us / measured_us - 1 if measured_us else None
    return found | {"error_percent": None if off is None else round(100 * off, 1)}


def predicted_token_us(slot: Slot) -> int | None:
    """Predict a token's time for a lone request at this device; None while there is no route."""
    state, swarm = slot.placement, slot.swarm
    if state is None or swarm is None or (layout := state.switchover.layout) is None:
        return None
    found = predict(swarm, layout, route_of(swarm, layout, state.switchover.failover.absent))
    return found and found.token_us


def _pruning(swarm: Swarm | None) -> dict[str, Any]:
    """Describe the model's pruning schedules, or how far the furthest search for them is."""
    offers = swarm.records.values() if swarm else ()
    percents = {offer.model.pruning.search_percent for offer in offers}
    return {
        "schedules": [each._asdict() for each in swarm.schedules] if swarm else [],
        "search_percent": max((each for each in percents if each is not None), default=None),
    }


def _takeovers(state: Placement, swarm: Swarm) -> dict[NodeId, float | None]:
    if (layout := state.switchover.layout) is None:
        return {}
    return {
        node: takeover_s(
            swarm.demand, layout, node, swarm.serving(node), offer.device.disk_mb_per_s
        )
        for node, offer in swarm.records.items()
    }


def _members(slot: Slot, takeovers: dict[NodeId, float | None]) -> list[dict[str, Any]]:
    """Describe every known device with the slot's model, but with its whole memory budget."""
    me = slot.perception.me
    rows = [_member(slot.offer_of(me), me.incarnation, Status.ALIVE)]
    for member in slot.perception.membership.members.values():
        record = member.record
        if record is None or not member.seq:  # no record of this incarnation has arrived
            record = DeviceRecord(member.node, member.incarnation, 0)
        offer = slot.offer_of(record)
        rows.append(_member(offer, member.incarnation, member.status, member.suspicions))
    rows = [row | {"takeover_s": takeovers.get(row["node"])} for row in rows]
    return sorted(rows, key=lambda row: str(row["node"]))


def _member(offer: Offer, incarnation: int, status: Status, suspicions: int = 0) -> dict[str, Any]:
    device, model = offer.device, offer.model
    here = status <= Status.SUSPECT  # the last record of a device that is gone is outdated
    return {name: getattr(device, name) for name in SHOWN_FIELDS} | {
        "node": device.origin,
        "coeld_version": device.coeld_version,
        "gpu_name": device.gpu_name,
        "gpu_memory_bytes": device.gpu_memory_bytes,
        "gpu": device.gpu and device.gpu._asdict(),
        "status": status.name.lower(),
        "suspicions": suspicions,
        "incarnation": incarnation,
        "host": device.data_host or (device.host if device.mqtt_port else ""),
        "cores": list(device.cores),
        "links": [list(link) for link in device.links],
        "asked_per_min": _per_minute(model.request_rates) if here else None,
        "serving": from_bytes(model.serving).bit_count() if here else 0,
        "narrow": from_bytes(model.requantized).bit_count() if here else 0,
        "failing": here and bool(model.failing),
        "opening": here and model.opening,
        "claimed": model.claimed if here else 0,
        "engine": here and device.data_port > 0,
        "versions": _versions(model.versions) if here else None,
    }


def _versions(versions: Versions) -> dict[str, Any]:
    """Describe a device's progress from one version of the model to the next."""
    following = versions.next
    return {
        "model": versions.name,
        "open": versions.version,
        "requests": versions.phase.name.lower(),
        "next": following.version if following else None,
        "progress": versions.progress.name.lower() if following else None,
    }


def _per_minute(rates: Rates) -> dict[str, float]:
    """Convert advertised rates, which move in steps of a factor of 1.5, to rates per minute."""
    return {name: round(rate / 60, 2) for name, rate in rates._asdict().items()}


def _model(demand: ModelDemand | None) -> dict[str, Any] | None:
    if demand is None:
        return None
    sizes = "layers", "experts", "slices", "lot_bytes", "narrow_lot_bytes", "trunk_bytes"
    shown = {name: getattr(demand, name) for name in ("name", "version", *sizes)}
    return shown | {"hash": demand.model, "dense": demand.used == demand.experts}


def _placed(state: Placement, swarm: Swarm) -> dict[str, Any]:
    demand, switchover, me = state.demand, state.switchover, swarm.me.origin
    found = {"total": demand.layers * demand.experts, "missing_bytes": state.table.missing_bytes}
    if (layout := switchover.layout) is None:
        return found
    absent, following = switchover.failover.absent, switchover.next
    route, content = route_of(swarm, layout, absent), f"{layout.fingerprint} {sorted(absent)}"
    own = next((nodes for nodes in map(ranks, route) if me in nodes and nodes[1:]), [])
    primary = shares((block for stage in route for block in stage), layout.experts)
    return found | {
        "epoch": layout.generation,
        "fingerprint": hashlib.sha256(content.encode()).hexdigest()[:16],
        "miss_exponent": miss_exponent(swarm.records.values()),
        "covered": switchover.served.bit_count(),
        "narrow": layout.requantized_lots.bit_count(),
        "group": sorted(own, key=lambda node: node != me),
        "stages": [{"first": s[0].first, "stop": s[0].stop, "devices": ranks(s)} for s in route],
        "primary": {node: lot_runs(lots, demand.experts) for node, lots in primary.items()},
        "summary": summary(swarm, layout, absent),
        "next": summary(swarm, following, ()) if following else "",
    }
