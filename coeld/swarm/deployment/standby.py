"""Chooses the devices that stand in for each block of a layout. Pure.

A block is divided among several devices, so that none needs much spare memory for its weights and
the copies of its KV cache. The other ranks of a group come first. A device only needs memory for
the loss of one other, but its store holds all its standby. Where there is a choice, a device gets
the part that it holds already, and above all what it has owned: it serves that until the new owner
has loaded it.

A holder with room for the whole model has every lot in memory. Beside such a device, the others get
only what they can keep in memory too, so that no takeover waits for a disk without need.
"""

from collections.abc import Mapping, Sequence
from functools import partial, reduce
from itertools import chain, pairwise
from operator import or_
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotSet
from coeld.sizing.shares import GROUP_MAX, SHARDS_MAX
from coeld.swarm.deployment.context import standby_room_bytes
from coeld.swarm.deployment.fleet import Fleet
from coeld.swarm.deployment.partition import apportion, cut, cut_layers, layer_offsets, lot_offsets
from coeld.wire.layout import Block, Layout, Standing, shares

STAGES_MAX: Final = 3
"""At most this many stages replace one pipeline stage, since each costs a call."""


class PresentLots(NamedTuple):
    """Describes a device's lots in the present layout."""

    share: LotSet
    standby: LotSet
    in_memory: bool
    """Its standby lots fit beside its next share."""


def standby_for(
    fleet: Fleet, blocks: Sequence[Block], requantized: LotSet, present: Layout | None = None
) -> tuple[tuple[Block, ...], ...]:
    """Return for each block the parts that replace it, or none if there is no other device."""
    demand = fleet.demand
    owned = shares(blocks, demand.experts)
    used = {node: demand.bytes_of(lots, requantized) for node, lots in owned.items()}
    spare = {node: _spare_bytes(fleet, used) for node in owned}
    stores = {
        node: demand.storable_bytes(device.disk_bytes) - demand.bytes_of(owned.get(node, 0))
        for node, device in fleet.devices.items()
        if device.disk_bytes
    }
    held = _held(fleet, present, owned) if present else {}
    resident = {node: device.memory_bytes for node, device in fleet.devices.items()}
    resident |= {n: standby_room_bytes(fleet, n, lots, requantized) for n, lots in owned.items()}
    total = demand.bytes_of(demand.all_lots)
    complete = {n for n in owned if not requantized and used[n] + resident[n] >= total}
    candidates = {block: _candidates(fleet, blocks, block) for block in blocks}
    covered = {block for block in blocks if complete.intersection(candidates[block][0])}
    found = {}
    # Blocks that a complete holder can take come last, so the others get the scarce memory first.
    for block in sorted(blocks, key=covered.__contains__):
        rooms, preferred = spare[block.device], candidates[block][0]
        stored = [_within(room, stores) for room in rooms]
        limits = [*stored, rooms[-1]]  # a standby that must be downloaded is better than none
        choices = [(preferred, _within(stored[0], resident))] if block in covered else []
        choices += [(some, room) for room in limits for some in candidates[block]]
        tries = (_divided(fleet, block, some, room, held) for some, room in choices)
        found[block] = next(filter(None, tries), ())
        for node, lots in shares(found[block], demand.experts).items():
            for room in *rooms, stores, resident:
                if node in room:
                    room[node] -= demand.bytes_of(lots)
    return tuple(found[block] for block in blocks)


def _within(room: Mapping[NodeId, int], limits: Mapping[NodeId, int]) -> dict[NodeId, int]:
    return {node: min(size, limits.get(node, size)) for node, size in room.items()}


def _held(
    fleet: Fleet, present: Layout, owned: Mapping[NodeId, LotSet]
) -> dict[NodeId, PresentLots]:
    demand = fleet.demand
    before = shares(present.primary, demand.experts)
    standby = shares(chain(*present.standby), demand.experts)

    def held(node: NodeId) -> PresentLots:
        size = demand.bytes_of(owned.get(node, 0) | standby.get(node, 0))
        in_memory = size <= fleet.devices[node].memory_bytes
        return PresentLots(before.get(node, 0), standby.get(node, 0), in_memory)

    return {node: held(node) for node in fleet.devices.keys() & present.devices}


def _spare_bytes(fleet: Fleet, used: Mapping[NodeId, int]) -> list[dict[NodeId, int]]:
    """Return each device's spare room in three measures, to be tried in this order: in memory, with
    offloading, and regardless of room, which may grow. Whether a standby can really take over is
    decided when a device fails."""
    demand = fleet.demand
    total = demand.bytes_of(demand.all_lots)
    able = {n: d for n, d in fleet.devices.items() if d.standing is not Standing.LAST_RESORT}
    on_disk = {n: demand.servable_bytes(d.memory_bytes, d.disk_bytes) for n, d in able.items()}
    return [
        {node: device.memory_bytes - used.get(node, 0) for node, device in able.items()},
        {node: size - used.get(node, 0) for node, size in on_disk.items()},
        {node: total if node in used else 0 for node in able},
    ]


def takeover_s(
    demand: ModelDemand, layout: Layout, node: NodeId, held: LotSet, disk_mb_per_s: int
) -> float | None:
    """Return how long a device reads from its disk after the worst loss of one other, or None if
    there is something to read and the disk's speed is not known."""
    unheld = (layout.standby_lots(node, [other]) & ~held for other in layout.holders)
    size = max(map(demand.bytes_of, unheld))
    if not size:
        return 0.0
    return size / 1e6 / disk_mb_per_s if disk_mb_per_s else None


def _candidates(fleet: Fleet, blocks: Sequence[Block], block: Block) -> list[list[NodeId]]:
    """Return the sets of devices that may stand in, the preferred one first."""
    others = [node for node in fleet.devices if node != block.device]
    group = [each.device for each in blocks if each.layers == block.layers and each != block]
    if not group:
        return [others]
    near = [node for node in others if node not in group and fleet.can_group([*group, node])]
    return [group, (group + near)[:GROUP_MAX]]


def _divided(
    fleet: Fleet,
    block: Block,
    nodes: Sequence[NodeId],
    spare: Mapping[NodeId, int],
    held: Mapping[NodeId, PresentLots],
) -> tuple[Block, ...]:
    """Divide the block by speed among the fastest few devices that have room. Return no parts if
    they have too little."""
    demand = fleet.demand
    _, first, stop, begin, end = block
    whole = block.size == (stop - first) * demand.experts
    roomy = [node for node in nodes if spare.get(node, 0) >= demand.lot_bytes]
    lots = shares([block], demand.experts)[block.device]
    has = {n: held[n].share & lots or held[n].standby & lots for n in roomy if n in held}

    def preference(node: NodeId) -> tuple[int, bool, int, bool, NodeId]:
        has_loaded = bool(has.get(node)) and held[node].in_memory
        return -fleet.devices[node].work, not has_loaded, -spare[node], node < block.device, node

    roomy.sort(key=preference)
    if whole:
        few = STAGES_MAX if fleet.pipelines else 1
        offsets = layer_offsets(demand)[first : stop + 1]
    else:
        few = SHARDS_MAX
        offsets = lot_offsets(demand, block.layers)[begin : end + 1]
    # If a few devices have too little room, all are tried, unless only one stage is allowed.
    attempts = [roomy[:few]] if few == 1 else [roomy[:few], roomy]
    for chosen in (_in_order(some, lots, has) for some in attempts):
        caps = [spare[node] for node in chosen]
        works = [fleet.devices[node].work for node in chosen]
        wanted = apportion(offsets[-1] - offsets[0], works, caps)
        divide = partial(cut_layers, demand, block.layers) if whole else partial(cut, offsets)
        borders = divide(wanted, caps) or []
        parts = [
            (node, a, b) for node, (a, b) in zip(chosen, pairwise(borders), strict=False) if a < b
        ]
        if parts and whole:
            return tuple(Block(n, a, b, 0, (b - a) * demand.experts) for n, a, b in parts)
        if parts:
            return tuple(Block(n, first, stop, begin + a, begin + b) for n, a, b in parts)
    return ()


def _in_order(nodes: Sequence[NodeId], lots: LotSet, has: Mapping[NodeId, LotSet]) -> list[NodeId]:
    """Sort the standbys of these lots by the middles of what each `has` of them. Those with nothing
    go where nobody has any."""
    vacant = lots & ~reduce(or_, (has.get(node, 0) for node in nodes), 0)

    def place(node: NodeId) -> tuple[int, NodeId]:
        some = has.get(node) or vacant
        return (some & -some).bit_length() + some.bit_length(), node

    return sorted(nodes, key=place)
