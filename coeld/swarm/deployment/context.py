"""Finds a layout's longest request, and the memory that standby lots must leave for it. Pure.

Each device holds the KV cache of its own heads and layers: beside its budget, and in what its share
leaves of the budget. Standby lots give up at most half of that. The result travels in the layout,
so it is the same on all devices and changes only with a placement round.

While a holder is away, the next layouts keep its length, because a conversation may have reached
it. The survivors then offload experts as far as that conversation needs their memory.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from coeld.ids import NodeId
from coeld.sizing.context import SHARED_TOKENS_MAX, SURVIVOR_SHARE, TOKENS_MIN, cache_share
from coeld.sizing.facts import buffer_bytes
from coeld.sizing.lot_sets import LotSet
from coeld.swarm.deployment.fleet import Fleet
from coeld.wire.layout import PARTICIPANTS_MAX, Layout, Standing, shares


def with_context(fleet: Fleet, layout: Layout, present: Layout | None = None) -> Layout:
    """Add the context length to a layout that replaces `present`, unless a holder has not published
    its memory."""
    demand = fleet.demand
    owned = shares(layout.primary, demand.experts) | dict.fromkeys(layout.replicas, demand.all_lots)
    if not all(fleet.devices[node].cache_bytes for node in owned):
        return layout
    caches = {node: cache_share(demand, lots) for node, lots in owned.items()}
    rooms = {n: _room_bytes(fleet, n, lots, layout.requantized_lots) for n, lots in owned.items()}

    def longest_request(rooms: Mapping[NodeId, int], kv_bits: int) -> int:
        fitting = min(caches[node]._replace(kv_bits=kv_bits).tokens(rooms[node]) for node in owned)
        return min(max(fitting, TOKENS_MIN), demand.context_max, SHARED_TOKENS_MAX)

    longest = {bits: longest_request(rooms, bits) for bits in (16, 8)}
    reserved = []
    for node in owned:
        # Any device may ask for either precision.
        needed = max(caches[node]._replace(kv_bits=bits).bytes(n) for bits, n in longest.items())
        reserved.append((node, max(0, min(needed, rooms[node]) - _beside_budget(fleet, node))))
    layout = replace(layout, context_tokens=(longest[16], longest[8]), cache_bytes=tuple(reserved))
    if present is None or not (away := _away(fleet, present)):
        return layout
    rooms = {node: survivor_room_bytes(fleet, layout, node, lots) for node, lots in owned.items()}
    wide, narrow = (
        max(longest[bits], min(before, longest_request(rooms, bits)))
        for bits, before in zip((16, 8), present.context_tokens, strict=True)
    )
    if (wide, narrow) == layout.context_tokens and _has_newcomer(fleet, present):
        return layout  # it has replaced them
    return replace(layout, context_tokens=(wide, narrow), awaited=away)


def survivor_room_bytes(fleet: Fleet, layout: Layout, node: NodeId, lots: LotSet) -> int:
    """Return the most memory for the KV cache on a device that computes these lots while another is
    away."""
    demand, device = fleet.demand, fleet.devices[node]
    if not device.disk_bytes:
        return _room_bytes(fleet, node, lots, layout.requantized_lots)
    requantized = lots & layout.requantized_lots  # these stay in memory
    fixed = demand.bytes_of(requantized, requantized)
    fixed += (lots & ~requantized | layout.standby_lots(node)).bit_count() * demand.carried_bytes
    return int(SURVIVOR_SHARE * (device.memory_bytes + _beside_budget(fleet, node) - fixed))


def standby_room_bytes(fleet: Fleet, node: NodeId, lots: LotSet, requantized: LotSet) -> int:
    """Return the memory for resident standby lots on a device that owns these lots, at any context
    length."""
    demand = fleet.demand
    reserved = max(0, _room_bytes(fleet, node, lots, requantized) - _beside_budget(fleet, node))
    taken = demand.bytes_of(lots, requantized) + demand.draft_share_bytes(lots) + reserved
    return fleet.devices[node].memory_bytes - taken


def _away(fleet: Fleet, present: Layout) -> tuple[NodeId, ...]:
    """Return the devices on which a layout's context counts, and which are not fully back."""
    away = present.holders.union(present.awaited) - _ready(fleet) - fleet.released
    return tuple(sorted(away)[:PARTICIPANTS_MAX])


def _has_newcomer(fleet: Fleet, present: Layout) -> bool:
    known = {each.device for each in present.participants if each.standing is Standing.READY}
    return bool(_ready(fleet) - known - {*present.awaited})


def _ready(fleet: Fleet) -> set[NodeId]:
    return {node for node, device in fleet.devices.items() if device.standing is Standing.READY}


def _beside_budget(fleet: Fleet, node: NodeId) -> int:
    """The cache's limit leaves a batch's buffers free, also while a prefill has them in use."""
    demand, device = fleet.demand, fleet.devices[node]
    return device.spare_bytes - demand.overhead_bytes(device.asks) - buffer_bytes(demand)


def _room_bytes(fleet: Fleet, node: NodeId, lots: LotSet, requantized: LotSet) -> int:
    """Return the memory for the KV cache on a device that owns these lots."""
    demand, device = fleet.demand, fleet.devices[node]
    beside = _beside_budget(fleet, node)
    free = device.memory_bytes - demand.bytes_of(lots, requantized)
    if free < 0:
        # A device that offloads experts halves its memory between them and the KV cache.
        halved = (device.memory_bytes + beside - lots.bit_count() * demand.carried_bytes) // 2
        return min(halved, device.cache_bytes)
    if (head_bytes := demand.draft_share_bytes(lots)) <= free:
        free -= head_bytes
    for_standby = min(free // 2, demand.bytes_of(demand.all_lots & ~lots))
    return min(beside + free - for_standby, device.cache_bytes)
