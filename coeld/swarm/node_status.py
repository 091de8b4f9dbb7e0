"""What `/status` shows of the decision core: a plain JSON value, for people and tools. Pure."""

from typing import Any

from msgspec.structs import replace

from coeld.common.facts import ModelDemand
from coeld.common.ids import NodeId
from coeld.common.lot_sets import lot_runs
from coeld.common.records import SPEEDS, Record, Status, Versions
from coeld.common.routes import RouteTable
from coeld.swarm.deployment.takeover import takeovers_s
from coeld.swarm.perception.slot_view import SlotView
from coeld.swarm.perception.troubles import troubles

_MEASURED = "memory_budget_bytes", "cpu_load_percent", "celsius", "disk_mb_per_s", *SPEEDS
AS_TOLD = "name", "data_port", *_MEASURED, "sparing", "stays_wide", "probed", "offload_bytes"
"""Fields of records that are shown as they are."""


def describe(
    view: SlotView,
    demand: ModelDemand | None,
    table: RouteTable | None,
    stale_reports: int,
) -> dict[str, Any]:
    """Devices, model, routes, who serves what as {node: [[layer, first expert, count], …]}, and
    what is wrong between devices."""
    perception, records = view.device, {record.origin: record for record in view.present()}
    serving = [record for record in records.values() if demand and record.model == demand.model]
    return {
        "me": perception.me.origin,
        "incarnation": perception.me.incarnation,
        "members": _members(view, _takeovers(demand, serving)),
        "model": _model(demand),
        "routes": _routes(demand, table, view.me.fingerprint),
        "troubles": troubles(demand, view.present()),
        "owners": {record.origin: lot_runs(record.serving) for record in serving},
        "counters": {
            **perception.counters,
            "table_full": perception.membership.ignored_full,
            "stale_engine_reports": stale_reports,
        },
    }


def _takeovers(demand: ModelDemand | None, records: list[Record]) -> dict[NodeId, float | None]:
    held, disks = [r.serving for r in records], [r.disk_mb_per_s for r in records]
    found = takeovers_s(held, disks, demand.lot_bytes if demand else 0)
    return {record.origin: seconds for record, seconds in zip(records, found, strict=True)}


def _members(view: SlotView, takeovers: dict[NodeId, float | None]) -> list[dict[str, Any]]:
    """With the view's model, but each with its whole budget."""

    def shown(device: Record, slot: Record) -> Record:
        return replace(slot, memory_budget_bytes=device.memory_budget_bytes)

    me = shown(view.device.me, view.me)
    rows = [_member(me.origin, me, me.incarnation, Status.ALIVE)]
    for member in view.device.membership.members.values():
        record = member.record if member.seq else None  # of this life
        record = record and shown(record, view.of(record))
        rows.append(
            _member(member.node, record, member.incarnation, member.status, member.suspicions)
        )
    rows = [row | {"takeover_s": takeovers.get(row["node"])} for row in rows]
    return sorted(rows, key=lambda row: str(row["node"]))


def _member(
    node: NodeId, record: Record | None, incarnation: int, status: Status, suspicions: int = 0
) -> dict[str, Any]:
    known = record or Record(node, incarnation, 0)
    here = status <= Status.SUSPECT  # of who is gone the last record is history
    return {name: getattr(known, name) for name in AS_TOLD} | {
        "node": node,
        "gpu": known.gpu and known.gpu._asdict(),
        "status": status.name.lower(),
        "suspicions": suspicions,
        "incarnation": incarnation,
        "host": known.data_host or known.mqtt_host,
        "cores": list(known.cores),
        "links": [list(link) for link in known.links],
        "asked_per_min": _asked(known) if here else None,
        "serving": len(known.serving) if here else 0,
        "narrow": _narrow(known) if here else 0,
        "claimed": len(known.claims) if here else 0,
        "engine": here and known.data_port > 0,
        "versions": _versions(known.versions) if here else None,
    }


def _versions(versions: Versions) -> dict[str, Any]:
    """Of a device on its way from one version of the model to the next, in words."""
    following = versions.next
    return {
        "model": versions.name,
        "open": versions.version,
        "requests": versions.phase.name.lower(),
        "next": following.version if following else None,
        "progress": versions.progress.name.lower() if following else None,
    }


def _asked(record: Record) -> dict[str, float]:
    """What it told of how much it is asked for, in steps of a factor of two."""
    return {name: round(rate / 60, 2) for name, rate in record.asked.rates._asdict().items()}


def _narrow(record: Record) -> int:
    """How many of the lots that it serves it holds in fewer bits than stored, or is about to."""
    layers = {layer for run in record.narrow for layer in range(*run)}
    return sum(lot.layer in layers for lot in record.serving)


def _model(demand: ModelDemand | None) -> dict[str, Any] | None:
    if demand is None:
        return None
    sizes = "layers", "experts", "slices", "lot_bytes", "narrow_lot_bytes", "trunk_bytes"
    told = {name: getattr(demand, name) for name in ("name", "version", *sizes)}
    return told | {"hash": demand.model}


def _routes(
    demand: ModelDemand | None, table: RouteTable | None, fingerprint: str
) -> dict[str, Any]:
    return {
        "epoch": table.epoch if table else 0,
        "fingerprint": fingerprint,
        "covered": len(table.owners) if table else 0,
        "total": demand.layers * demand.experts if demand else 0,
        "narrow": len(table.narrow) * demand.experts if table and demand else 0,
        "missing_bytes": table.missing_bytes if table else 0,
        "group": list(table.group.devices) if table and table.group else [],
    }
