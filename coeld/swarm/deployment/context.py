"""Finds a layout's longest request, and the memory that standby lots must leave for it. Pure.

Each device holds the KV cache of its own heads and layers: beside its budget, and in what its share
leaves of the budget. Standby lots give up at most half of that. The result travels in the layout,
so it is the same on all devices and changes only with a placement round.
"""

from msgspec.structs import replace

from coeld.ids import NodeId
from coeld.sizing.context import SHARED_TOKENS_MAX, TOKENS_MIN, CacheShare, cache_share
from coeld.sizing.facts import buffer_bytes
from coeld.sizing.lot_sets import LotSet
from coeld.swarm.deployment.fleet import Fleet
from coeld.wire.layout import Layout, shares


def with_context(fleet: Fleet, layout: Layout) -> Layout:
    """Add the context length to a layout, unless a holder has not published its memory."""
    demand = fleet.demand
    owned = shares(layout.primary, demand.experts) | dict.fromkeys(layout.replicas, demand.all_lots)
    caches: dict[NodeId, CacheShare] = {}
    beside_budget: dict[NodeId, int] = {}
    rooms: dict[NodeId, int] = {}
    for node, lots in owned.items():
        device = fleet.devices[node]
        if not device.cache_bytes:
            return layout
        caches[node] = cache_share(demand, lots)
        # The cache's limit leaves a batch's buffers free, also while a prefill has them in use.
        margin = buffer_bytes(demand)
        beside_budget[node] = device.spare_bytes - demand.overhead_bytes(device.asks) - margin
        room = _room_bytes(fleet, layout, lots, device.memory_bytes, beside_budget[node])
        rooms[node] = min(room, device.cache_bytes)

    def longest_request(kv_bits: int) -> int:
        fitting = min(caches[node]._replace(kv_bits=kv_bits).tokens(rooms[node]) for node in owned)
        return min(max(fitting, TOKENS_MIN), demand.context_max, SHARED_TOKENS_MAX)

    longest = {bits: longest_request(bits) for bits in (16, 8)}
    reserved = []
    for node in owned:
        # Any device may ask for either precision.
        needed = max(caches[node]._replace(kv_bits=bits).bytes(n) for bits, n in longest.items())
        reserved.append((node, max(0, min(needed, rooms[node]) - beside_budget[node])))
    return replace(layout, context_tokens=(longest[16], longest[8]), cache_bytes=tuple(reserved))


def _room_bytes(fleet: Fleet, layout: Layout, lots: LotSet, budget: int, beside: int) -> int:
    """Return the memory for the KV cache on a device that owns these lots."""
    demand = fleet.demand
    free = budget - demand.bytes_of(lots, layout.requantized_lots)
    if free < 0:
        # A device that offloads experts halves its memory between them and the KV cache.
        return (budget + beside - lots.bit_count() * demand.carried_bytes) // 2
    if demand.draft_head_bytes <= free:
        free -= demand.draft_head_bytes
    for_standby = min(free // 2, demand.bytes_of(demand.all_lots & ~lots))
    return beside + free - for_standby
