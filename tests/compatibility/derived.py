"""Computes what all members must derive alike, from inputs in the form that devices exchange.

The record comes from the baseline's own copy of this file, so keep the names of the results.
"""

from collections.abc import Callable
from hashlib import sha256
from typing import Any

import msgspec

from coeld.sizing.lot_sets import to_bytes
from coeld.sizing.shares import borders, shard_carriers
from coeld.store.manifest import parse_manifest
from coeld.swarm.models.conflicts import conflicts, served_models
from coeld.swarm.models.selection import missing_bytes, select, sized
from coeld.swarm.perception.spreading import View
from coeld.swarm.table.key_changes import current_key
from coeld.swarm.table.replication import digest, merged
from coeld.trust.join_token import parse
from coeld.trust.sealing import Sealer
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.layout import decode_layout, leader, shares, stages
from coeld.wire.records import MemberEntry, read_record
from coeld.wire.shared_table import SharedTable

Json = dict[str, Any]
SIZES = "trunk_bytes", "lots_bytes", "least_bytes", "offloaded_bytes", "slack_bytes", "shape"


def bids(case: Json) -> Json:
    """The order of bids, their fingerprints, and each device's lots with and without a failure."""
    shape = case["layers"], case["experts"]
    layouts = [decode_layout(bytes.fromhex(data), *shape) for data in case["bids"]]
    winner = max(layouts, key=lambda layout: layout.bid_order)
    holders, works = sorted(winner.holders), [each.work for each in winner.participants]

    def lots(without: list[str]) -> dict[str, str]:
        owned = shares(winner.blocks(without) or (), winner.experts)
        return {node: to_bytes(each).hex() for node, each in owned.items()}

    return {
        "order": [layout.fingerprint for layout in sorted(layouts, key=lambda b: b.bid_order)],
        "lots": lots([]),
        "lots after a loss": {node: lots([node]) for node in holders},
        "requantized lots": to_bytes(winner.requantized_lots).hex(),
        "leaders": [leader(stage, holders[0]) for stage in stages(winner.primary)],
        "rows of the head": borders(1000, works),
    }


def views(case: Json) -> Json:
    """The fingerprint and the checksums by which devices compare their membership tables."""
    view = View(heartbeat_s=0.5)
    for entry in msgspec.convert(case["members"], list[MemberEntry]):
        view.note(entry.node, entry.incarnation, entry.seq, entry.status)
    return {"fingerprint": view.fingerprint, "sums": view.sums()}


def tables(case: Json) -> Json:
    """The digest of two merged copies of the shared table, and the swarm key that follows."""
    table = merged(*msgspec.convert(case["copies"], list[SharedTable]))
    return {"digest": digest(table), "key": current_key(table, case["key"])}


def open_models(case: Json) -> Json:
    """The models that are open, given all members' records."""
    records = [read_record(bytes.fromhex(data)) for data in case["records"]]
    listed = [model for record in records for model in record.installed]
    models, wants = served_models(listed), [want for record in records for want in record.wants]
    return {
        "open": select(wants, models, [record.memory_budget_bytes for record in records]),
        "served": {name: model.release for name, model in models.items()},
        "missing bytes": {name: missing_bytes(model, records) for name, model in models.items()},
        "conflicts": conflicts(listed),
    }


def models(case: Json) -> Json:
    """A model's hash, its manifest as it is sent, and the sizes and shards of its lots."""
    manifest = parse_manifest(case["manifest"])
    demand = manifest.demand()
    return {
        "hash": manifest.hash,
        "sent": sha256(manifest.to_json().encode()).hexdigest(),
        "lots": [demand.layers, demand.experts],
        "lot bytes": [demand.size(lot) for lot in demand.lots()],
        "requantized lot bytes": [demand.size(lot, requantized=True) for lot in demand.lots()],
        "carriers": [
            shard_carriers(layer, demand.experts, cache.shards, cache.carriers)
            for layer, cache in enumerate(demand.caches)
        ],
        "last border": demand.last_border,
    } | {name: getattr(sized(demand), name) for name in SIZES}


def secrets(case: Json) -> Json:
    """What a join token and the swarm key yield, and the content of a sealed message."""
    key = msgspec.convert(case["key"], SwarmKey)
    return {
        "token": parse(case["token"], "the record").record,
        "authority": key.derive("authority").hex(),
        "message": Sealer(key).open(case["topic"], bytes.fromhex(case["sealed"])).hex(),
    }


DERIVATIONS: dict[str, Callable[[Json], Json]] = {
    each.__name__: each for each in (bids, views, tables, open_models, models, secrets)
}


def derive(kind: str, case: Json) -> Json:
    return msgspec.json.decode(msgspec.json.encode(DERIVATIONS[kind](case)))
