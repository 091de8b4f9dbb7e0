"""Layers in parts: which experts each device owns of them, and of which it holds replicas. Pure.

A device owns a range of neighbouring experts, for with it comes as large a part of the layer's
attention (coeld.common.shares). Everything is dealt out in proportion; nothing is searched for.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from heapq import heapify, heappop, heappush
from itertools import chain, islice

from coeld.common.ids import Lot
from coeld.swarm.deployment.cost import CostModel, Held
from coeld.swarm.deployment.ways import islands

Placed = tuple[tuple[int, ...], ...]
"""By layer and expert, the device that owns the lot."""
Served = Sequence[Sequence[int | None]]
"""The same of what is there; None: a hole."""


def mostly_torn(served: Served) -> bool:
    """Are most layers at several devices?"""
    return 2 * sum(len({*layer} - {None}) > 1 for layer in served) > len(served)


def room_for_parts(model: CostModel, device: int) -> int:
    """Lots that it may own. Room for one is left: full devices could not swap any."""
    return max(0, model.rooms[device] - 1)


def in_ranges(model: CostModel, members: Sequence[int], layers: int = 0) -> Placed:
    """So many layers, or all, each over devices that have room for them: by their speed as far as
    it fits."""
    layers, experts = layers or model.demand.layers, model.demand.experts
    left = Counter({device: room_for_parts(model, device) for device in sorted(members)})
    placed = []
    for to_come in range(layers, 0, -1):
        most = {device: min(experts, room // to_come) for device, room in left.items()}
        short = max(0, experts - sum(most.values()))
        for device in sorted(left, key=lambda device: -(left[device] % to_come))[:short]:
            most[device] += 1
        placed.append(_ranges(experts, tuple(most.items()), model.works))
        left.subtract(placed[-1])
    return tuple(placed)


@lru_cache(maxsize=64)
def _ranges(
    experts: int, most: tuple[tuple[int, int], ...], works: tuple[int, ...]
) -> tuple[int, ...]:
    """One layer, so that the last device is done as early as can be (D'Hondt)."""
    done = sorted(((nth + 1) / works[d], d) for d, count in most for nth in range(count))
    return tuple(sorted(device for _, device in done[:experts]))


def with_rest(model: CostModel, whole: Sequence[int]) -> Placed:
    """The first layers `whole` at these devices, the others in what room is left, the largest
    first: so few devices share each."""
    layers, experts = model.demand.layers, model.demand.experts
    left = Counter({d: room - experts * whole.count(d) for d, room in enumerate(model.rooms)})
    free = (device for device, room in left.most_common() for _ in range(room))
    torn = [tuple(islice(free, experts)) for _ in range(len(whole), layers)]
    return (*((device,) * experts for device in whole), *torn)


def filled(model: CostModel, served: Served, wanted: Placed) -> Placed | None:
    """What is `served`, and the holes of each layer at those who have less of it than is `wanted`,
    else where most room is. None: a device has no room for what it serves."""
    demand, left = model.demand, _free_bytes(model, served)
    if min(left) < -demand.slack_bytes:
        return None

    def layer_filled(index: int, layer: Sequence[int | None]) -> tuple[int, ...]:
        due = Counter(wanted[index]) - Counter(device for device in layer if device is not None)
        takers = (device for device in due.elements() if left[device] > 0)
        found = []
        for lot, device in zip(demand.lots_of(index), layer, strict=True):
            found.append(next(takers, left.index(max(left))) if device is None else device)
            left[found[-1]] -= demand.size(lot) if device is None else 0
        return tuple(found)

    return tuple(layer_filled(*each) for each in enumerate(served))


def _free_bytes(model: CostModel, served: Served) -> list[int]:
    """At each device; it may go below zero by the model's `slack_bytes`."""
    left = [room * model.demand.lot_bytes for room in model.rooms]
    for lot, device in zip(model.demand.lots(), chain(*served), strict=True):
        if device is not None:
            left[device] -= model.demand.size(lot)
    return left


def fitted(model: CostModel, placed: Placed) -> Placed:
    """A placement that was made by counting lots, corrected for their real sizes.

    Overfull devices hand lots to one with room, first of layers that are in parts anyway, and to a
    device that has a part of the layer if possible.
    """
    demand, left = model.demand, _free_bytes(model, placed)
    found, torn = [*map(list, placed)], [len({*layer}) > 1 for layer in placed]

    def order(lot: Lot) -> tuple[int, int]:
        return (0, lot.expert) if torn[lot.layer] else (1, -lot.layer)

    for lot in sorted(demand.lots(), key=order) if min(left) < -demand.slack_bytes else ():
        layer = found[lot.layer]
        if left[layer[lot.expert]] < -demand.slack_bytes:
            taker = max(range(len(left)), key=lambda d: (left[d] > 0, d in layer, left[d]))
            left[layer[lot.expert]] += demand.size(lot)
            left[taker] -= demand.size(lot)
            layer[lot.expert] = taker
    return tuple(map(tuple, found))


def with_replicas(model: CostModel, placed: Placed, copies: int) -> Held:
    """Up to so many `copies` of each lot among the owners on its island, if most layers there are
    in parts."""
    owned = Counter(device for layer in placed for device in layer)
    held = [[1 << device for device in layer] for layer in placed]
    for island in islands(model, owned):
        layers = [held[at] for at, layer in enumerate(placed) if {*layer} <= {*island}]
        if mostly_torn(layers):
            _copy(model, layers, {d: model.rooms[d] - owned[d] for d in sorted(island)}, copies)
    return held


def _copy(model: CostModel, held: list[list[int]], left: dict[int, int], copies: int) -> None:
    """As many in every layer, into the room that is `left`."""
    for _ in range(1, copies):
        for done, layer in enumerate(held):
            most = {device: room // (len(held) - done) for device, room in left.items()}
            takers = _takers(Counter(layer), most, model.works)
            for expert, holders in enumerate(layer):
                if takers[holders]:
                    device = takers[holders].pop()
                    layer[expert] |= 1 << device
                    left[device] -= 1


def _takers(
    sizes: Mapping[int, int], most: Mapping[int, int], works: Sequence[int]
) -> dict[int, list[int]]:
    """Who copies the lots of each range, of which `sizes` tells holders and length: all others by
    their speed, so that each can relieve each. They take neighbouring lots, and so their part of
    the carriers. Of equals every range begins with another."""
    left, found = dict(most), {holders: list[int]() for holders in sizes}
    turns = [
        (1 / (size * works[device]), (place - at) % len(most), holders, device, 1)
        for at, (holders, size) in enumerate(sizes.items())
        for place, device in enumerate(most)
        if most[device] > 0 and not holders >> device & 1
    ]
    heapify(turns)
    while turns:
        _, order, holders, device, nth = heappop(turns)
        if left[device] and len(found[holders]) < sizes[holders]:
            found[holders].append(device)
            left[device] -= 1
            turn = (nth + 1) / (sizes[holders] * works[device])
            heappush(turns, (turn, order, holders, device, nth + 1))
    return {holders: sorted(devices) for holders, devices in found.items()}
