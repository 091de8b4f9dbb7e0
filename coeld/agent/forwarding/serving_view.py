"""Finds the layout that serves a model, also for an entry whose own engine is down. Pure."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.swarm.snapshot import Swarm
from coeld.swarm.update.switchover import failover, served
from coeld.swarm.view import SlotView
from coeld.wire.layout import Layout, decode_layout


class ServingView(NamedTuple):
    swarm: Swarm
    layout: Layout
    absent: frozenset[NodeId]
    """Standbys replace these holders."""


def own_view(slot: SlotView) -> ServingView | None:
    """Return what this device's route table says, unless it has no layout that fits."""
    table = slot.placement.table if slot.placement else None
    if table is None or table.layout is None or table.missing_bytes or not (swarm := slot.swarm):
        return None
    return ServingView(swarm, table.layout, table.absent)


def view_of_others(slot: SlotView, versions: Iterable[ModelDemand]) -> ServingView | None:
    """Derive the same from the others' records, if they serve one of the `versions` completely."""
    for swarm in _swarms(slot, versions):
        for layout in sorted(_in_use(swarm), key=lambda each: each.bid_order, reverse=True):
            absent = failover(swarm, layout).absent
            if served(swarm, layout, absent) == swarm.demand.all_lots:
                return ServingView(swarm, layout, absent)
    return None


def others_have_room(slot: SlotView, versions: Iterable[ModelDemand]) -> bool:
    """Return whether the devices that have the model open could serve it, if they do not yet."""
    return any(
        not swarm.demand.missing_bytes(swarm.room_bytes(node, True) for node in swarm.records)
        for swarm in _swarms(slot, versions)
    )


def _swarms(slot: SlotView, versions: Iterable[ModelDemand]) -> Iterator[Swarm]:
    return (Swarm(demand, slot.offers, slot.devices.name_of) for demand in versions)


def _in_use(swarm: Swarm) -> Iterator[Layout]:
    models = [offer.model for offer in swarm.records.values()]
    for bid in {bid for model in models for bid in model.bids}:
        with suppress(ValueError):
            layout = decode_layout(bid, swarm.demand.layers, swarm.demand.experts)
            if any(model.generation == layout.generation for model in models):
                yield layout
