"""The placement a device would choose for the whole swarm, found alike by all who know the same.

What a layer costs is a maximum over devices, so what one lot is worth here depends on where the
others are, and no price per lot can say that. Instead every device works out the same whole
placement from the same gossiped facts and bids for its own part of it
(coeld.swarm.deployment.auction): the proposal is advice, the auction is law. Where views differ for
a moment, a device is missing or a lot does not load, the law still gives every lot one owner.

**Whole layers** are placed in blocks of consecutive ones, so that a request hops seldom. Which
devices: the cheapest first, until their rooms cover the model. Devices that cost the same share
equally, unless using fewer of them saves more than 5 %, as it does where a hop is dear. How many
layers each takes follows from facts alone, and so does the order of the blocks (a hash of the
device): the placement stays the same while it is carried out. What fits only if some layers lose
bits is placed in blocks as well (coeld.swarm.deployment.widths).

**Layers in parts** (coeld.swarm.deployment.parts): all of them over the group that is quickest in
step, or a block on each of some islands, if that is predicted to gain clearly over links all of
which have been measured. Else only as many as do not fit whole.

What is served now is priced as well, completed where there are holes. Moving costs time, so whether
the fresh placement is worth it is decided elsewhere (coeld.swarm.update.lots), and borders do not
wander with every newcomer.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import Final, NamedTuple

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, NodeId
from coeld.swarm.deployment import parts
from coeld.swarm.deployment.cost import CostModel, Device, Links
from coeld.swarm.deployment.parts import Placed
from coeld.swarm.deployment.routing import spans_of
from coeld.swarm.deployment.ways import (
    STEP_GAIN_PERCENT,
    Members,
    Way,
    Ways,
    candidates,
    gains,
    islands,
)
from coeld.swarm.deployment.widths import quotas

FEWER_GAIN_PERCENT: Final = 5
"""What leaving a device out must gain."""
CACHE_TOKENS: Final = 2048
"""Context of the requests whose KV cache a device makes room for: one of every asker."""


@dataclass(frozen=True, slots=True)
class Facts:
    """All that a proposal depends on, equal at all devices once news has spread."""

    demand: ModelDemand
    devices: tuple[Device, ...]
    """By id."""
    links: Links
    split: bool = False
    """Place layers in parts for any gain, however small."""
    spans: bool = True
    """Devices serve consecutive whole layers in one call. Without, layers are placed in parts only
    where whole ones do not fit."""
    narrow: bool = False
    """The lots fit these devices only if some are held in fewer bits."""
    measured: bool = True
    """All links are. What is assumed of the others is too good for a slow network or a device whose
    one core is busy, and layers in parts send most: they wait until it is known."""
    copies: int = 1
    """Of each lot, where memory allows."""

    @property
    def offloading(self) -> bool:
        """Some devices have quotas in place of memory (coeld.swarm.deployment.offloading)."""
        return any(device.disk_mb_per_s for device in self.devices)

    def measured_anew(self, before: "Facts") -> bool:
        """Has nothing changed since but what is measured of the same devices?"""
        return self._given() == before._given()

    def _given(self) -> tuple[object, ...]:
        rooms = [(device.node, device.memory_bytes) for device in self.devices]
        return self.demand.model, self.split, self.spans, self.narrow, rooms

    def index(self) -> dict[NodeId, int]:
        return {device.node: index for index, device in enumerate(self.devices)}

    def model(self) -> CostModel:
        return _model(self)


@lru_cache(maxsize=16)
def _model(facts: Facts) -> CostModel:
    return CostModel(facts.demand, facts.devices, facts.links, facts.spans)


class Proposal(NamedTuple):
    """Who should own every lot, and what a token then costs, summed over askers by weight."""

    owners: Mapping[Lot, NodeId]
    price_ns: int
    placed: Placed


@lru_cache(maxsize=65536)
def tie(node: NodeId, of: int | NodeId) -> int:
    """Highest random weight (Thaler, Ravishankar, 1998) of a device for a layer, or for those of
    another device, 16 bits."""
    return int.from_bytes(hashlib.sha256(f"{node}/{of}".encode()).digest()[:2], "big")


@lru_cache(maxsize=4)
def fresh(facts: Facts) -> Proposal | None:
    """The best placement. None: the model does not fit; then bids alone decide."""
    model = facts.model()
    if not facts.narrow and sum(model.rooms) < len(facts.demand.lots()):
        return None
    whole = blocks(model, _layers_that_fit(facts), _order(facts))
    whole = _with_real_borders(facts, whole) if _by_size(facts) else whole
    found = _proposal(facts, parts.with_rest(model, whole))
    if facts.narrow or not (facts.spans and facts.measured):
        return found
    gain = 0 if facts.split else STEP_GAIN_PERCENT
    placed = _in_step(facts, found.price_ns * (100 - gain) // 100)
    return _proposal(facts, placed) if placed else found


def _in_step(facts: Facts, limit_ns: int) -> Placed | None:
    """The cheapest placement for working in step, if one costs less than `limit_ns`."""
    model, demand, best = facts.model(), facts.demand, None
    rooms = [parts.room_for_parts(model, device) for device in range(len(model.devices))]

    def suffice(members: Members) -> bool:
        return sum(rooms[device] for device in members) >= demand.layers * demand.experts

    ranked = [device for device, room in enumerate(rooms) if room]
    ranked.sort(key=lambda device: (-model.works[device], -rooms[device]))
    for members in candidates(model, ranked, suffice):
        exchanges_ns = 2 * demand.layers * sum(model.exchange(members))
        if exchanges_ns * sum(model.askers.values()) < limit_ns:
            placed = parts.in_ranges(model, members)
            if (price_ns := placement_ns(facts, placed)) < limit_ns:
                best, limit_ns = placed, price_ns
    placed = _on_islands(facts, rooms)
    return placed if placed and placement_ns(facts, placed) < limit_ns else best


def _on_islands(facts: Facts, rooms: Sequence[int]) -> Placed:
    """Blocks as of whole layers, with an island in place of each device. Empty: there is no room,
    or that is nothing new."""
    model, demand, order = facts.model(), facts.demand, _order(facts)
    found = islands(model, (device for device, room in enumerate(rooms) if room))
    found.sort(key=lambda island: min(order[device] for device in island))

    def fit(members: Members) -> int:
        return sum(rooms[device] for device in members) // demand.experts

    def quickest(island: Members, layers: int) -> Members:
        firsts = (island[: count + 1] for count in range(len(island)))
        return min((some for some in firsts if fit(some) >= layers), key=model.even_layer_ns)

    prices = [model.even_layer_ns(quickest(i, min(fit(i), demand.layers))) for i in found]
    alike = [[at for at, ns in enumerate(prices) if ns == price] for price in sorted({*prices})]
    counts = _counts(alike, [*map(fit, found)], demand.layers, share=True)
    used = {quickest(found[at], count): count for at, count in sorted(counts.items()) if count}
    if sum(used.values()) < demand.layers or not 1 < len(used) < sum(map(len, used)):
        return ()
    return tuple(layer for block in used.items() for layer in parts.in_ranges(model, *block))


def kept(facts: Facts, served: Mapping[Lot, NodeId], best: Proposal) -> Proposal | None:
    """What is `served`, with the owners of `best`, or whoever has room, where nobody does.

    Where layers are best whole, one that is not served whole counts as not served, unless most are
    in parts: then the swarm lives with that, and a change has to pay. None: it does not fit.
    """
    model, demand = facts.model(), facts.demand
    index = {device.node: i for i, device in enumerate(facts.devices) if device.memory_bytes}
    places = {lot: index.get(node) for lot, node in served.items()}
    there = [[*map(places.get, demand.lots_of(layer))] for layer in range(demand.layers)]
    if facts.narrow or not (parts.mostly_torn(there) or None in _whole_at(best.placed)):
        wanted = [layer[0] for layer in best.placed]
        whole = completed(model, _whole_at(there), *_layer_rooms(facts), wanted)
        placed = parts.with_rest(model, whole) if whole else None
    else:
        placed = parts.filled(model, there, best.placed)
    return _proposal(facts, placed) if placed else None


def placement_ns(facts: Facts, placed: Placed) -> int:
    """A token and its part of a prompt, summed over askers by weight: from owner to owner, or where
    layers are in parts in step, with the replicas that fit."""
    model, at = facts.model(), _whole_at(placed)
    ways = Ways(model, parts.with_replicas(model, placed, facts.copies if facts.spans else 1))

    def open_to(asker: int) -> list[Way]:
        across = ways.across(asker, ways.holders) if facts.spans and None in at else []
        if facts.spans and parts.mostly_torn(placed):
            return across or ways.through(asker, ways.holders)
        places = (asker if device is None or not facts.spans else device for device in at)
        return [Way(asker, tuple(spans_of(enumerate(places)))), *across]

    return sum(weight * min(map(ways.price_ns, open_to(a))) for a, weight in model.askers.items())


@lru_cache(maxsize=4)
def _proposal(facts: Facts, placed: Placed) -> Proposal:
    placed = parts.fitted(facts.model(), placed) if _by_size(facts) else placed
    nodes = (facts.devices[device].node for layer in placed for device in layer)
    owners = dict(zip(facts.demand.lots(), nodes, strict=True))
    return Proposal(owners, placement_ns(facts, placed), placed)


def _whole_at(served: parts.Served) -> list[int | None]:
    """Who has each layer whole, if anybody."""
    return [layer[0] if len({*layer}) == 1 else None for layer in served]


# ---- whole layers --------------------------------------------------------------------------------


def _order(facts: Facts) -> list[tuple[int, int]]:
    return [(tie(device.node, 0), index) for index, device in enumerate(facts.devices)]


@lru_cache(maxsize=256)
def _block_ns(model: CostModel, device: int, layers: int) -> int:
    """Consecutive layers at a device, summed over askers by weight. Without spans the two exchanges
    of each layer count as a call."""
    busy_ns, calls = sum(model.whole(device, layers)), 1 if model.spans else layers
    askers = model.askers.items()
    return sum(weight * (busy_ns + calls * model.reach_ns(a, device)) for a, weight in askers)


def _layers_that_fit(facts: Facts) -> list[int]:
    """Whole layers that each device has room for, or takes if some are narrow; with the KV caches
    of spans if all layers fit so: one that cannot be in a span costs two exchanges."""
    demand, rooms = facts.demand, [device.memory_bytes for device in facts.devices]
    if facts.narrow:
        return quotas(demand, rooms, _order(facts))
    if facts.spans:
        roomy = [layers_with_caches(demand, room, len(facts.model().askers)) for room in rooms]
        if sum(roomy) >= demand.layers:
            return roomy
    return [room // max(1, demand.lot_bytes) // demand.experts for room in rooms]


def _by_size(facts: Facts) -> bool:
    """Whether lots differ in size. Narrow layers all count as the largest."""
    return bool(facts.demand.expert_sizes) and not facts.narrow


def _layer_rooms(facts: Facts) -> tuple[Sequence[int], Sequence[int]]:
    """Each device's room for whole layers and each layer's size: in layers if all are alike, else
    in bytes, less the KV caches of spans if all layers fit so."""
    demand, counts = facts.demand, _layers_that_fit(facts)
    if not _by_size(facts):
        return counts, [1] * demand.layers
    rooms = [lots and lots * demand.lot_bytes + demand.slack_bytes for lots in facts.model().rooms]
    askers = len(facts.model().askers) if facts.spans else 0
    roomy = [room - cache_bytes(demand, n, askers) for room, n in zip(rooms, counts, strict=True)]
    most = {device: demand.layers for _tie, device in sorted(_order(facts))}
    fits = len(_fill_in_order(demand.layer_bytes, roomy, most)) == demand.layers
    return roomy if fits else rooms, demand.layer_bytes


def _with_real_borders(facts: Facts, whole: Sequence[int]) -> list[int]:
    """Blocks for layers of unequal size: as near to `whole` as fits, else with its devices filled
    up, else with all devices. Layers that fit nowhere are left out."""
    (rooms, sizes), layers = _layer_rooms(facts), facts.demand.layers
    ends = {device: layer + 1 for layer, device in enumerate(whole)}
    everybody = [device for _tie, device in sorted(_order(facts))]
    tries = ends, dict.fromkeys(ends, layers), dict.fromkeys(everybody, layers)
    return max((_fill_in_order(sizes, rooms, each) for each in tries), key=len)


def _fill_in_order(
    sizes: Sequence[int], rooms: Sequence[int], ends: Mapping[int, int]
) -> list[int]:
    """Each device of `ends` takes the next layers that fit, up to its end."""
    placed: list[int] = []
    for device, end in ends.items():
        placed += [device for used in accumulate(sizes[len(placed) : end]) if used <= rooms[device]]
    return placed


def cache_bytes(demand: ModelDemand, layers: int, askers: int) -> int:
    """KV cache of `layers` served as spans to so many askers, beyond the cache of one decoder.

    That one is not part of the budget: a device always needs it for what it is asked itself.
    """
    one = demand.kv_bytes_per_token * CACHE_TOKENS
    return max(0, one * layers * askers // max(1, demand.layers) - one)


def layers_with_caches(demand: ModelDemand, room_bytes: int, askers: int) -> int:
    """How many whole layers fit beside the trunk with their KV caches, so that all can be spans."""
    layer_bytes = max(1, demand.experts * demand.lot_bytes)
    layers = min(demand.layers, room_bytes // layer_bytes)
    while layers and layers * layer_bytes + cache_bytes(demand, layers, askers) > room_bytes:
        layers -= 1
    return layers


def blocks(model: CostModel, rooms: Sequence[int], order: Sequence[object]) -> list[int]:
    """The device of every layer that there is room for. `rooms`: layers that fit at each.

    `order` gives each device's place along the layers: any comparable values that differ.
    """
    layers = model.demand.layers
    places = sorted(range(len(rooms)), key=order.__getitem__)  # type: ignore[arg-type]
    alike: dict[int, list[int]] = {}
    for device in places:
        if most := min(rooms[device], layers):
            alike.setdefault(_block_ns(model, device, most) // most, []).append(device)
    groups = [devices for _, devices in sorted(alike.items())]
    shared, filled = (_counts(groups, rooms, layers, share) for share in (True, False))
    few, many = (sum(_block_ns(model, *it) for it in c.items()) for c in (filled, shared))
    counts = filled if gains(many, few, FEWER_GAIN_PERCENT) else shared
    return [device for device in places for _ in range(counts.get(device, 0))]


def _counts(
    groups: Sequence[Sequence[int]], rooms: Sequence[int], layers: int, share: bool
) -> dict[int, int]:
    """Layers of each device: groups one after the other, inside a group equally or one by one."""
    counts: dict[int, int] = {}
    for group in groups:
        waiting = sorted(group, key=rooms.__getitem__) if share else list(group)
        while waiting and layers:
            fair = -(-layers // len(waiting)) if share else layers
            device = waiting.pop(0)
            counts[device] = min(rooms[device], fair)
            layers -= counts[device]
    return counts


def completed(
    model: CostModel,
    served: Sequence[int | None],
    rooms: Sequence[int],
    sizes: Sequence[int],
    wanted: Sequence[int],
) -> list[int] | None:
    """What is served, as far as it has room, and each other layer at the device where it costs
    least. None: there is no room.

    A device that has a neighbouring layer saves the hop; of equals the `wanted` one.
    """
    left, placed = list(rooms), list(served)
    for layer, device in enumerate(served):
        if device is not None and left[device] >= sizes[layer]:
            left[device] -= sizes[layer]
        else:
            placed[layer] = None
    alone = [_block_ns(model, device, 1) for device in range(len(left))]
    beside = [_block_ns(model, device, 2) - alone[device] for device in range(len(left))]
    for layer in [layer for layer, device in enumerate(placed) if device is None]:
        near = {placed[at] for at in (layer - 1, layer + 1) if 0 <= at < len(placed)}
        prices = [(beside if d in near else alone)[d] for d in range(len(left))]
        free = [d for d, room in enumerate(left) if room >= sizes[layer]]
        if not free:
            return None
        chosen = min(free, key=lambda d: (prices[d], d != wanted[layer], d))
        placed[layer] = chosen
        left[chosen] -= sizes[layer]
    return [device for device in placed if device is not None]


def whole_layers(demand: ModelDemand, lots: Iterable[Lot]) -> set[int]:
    """Layers of which all lots are there."""
    counts = Counter(lot.layer for lot in lots)
    return {layer for layer, count in counts.items() if count >= demand.experts}


def is_whole(owners: Mapping[Lot, NodeId]) -> bool:
    """Is every layer at one device?"""
    first: dict[int, NodeId] = {}
    return all(first.setdefault(lot.layer, node) == node for lot, node in owners.items())
