"""How the devices of a group share the work of a layer. Pure.

A layer consists of experts and of *shards* of its attention: some heads of keys and values, their
queries, and the columns of the matrix behind them. Each shard belongs to one of the layer's lots,
its *carrier*, and is in memory wherever that is. So who holds a third of a layer's experts, one
beside the other, holds a third of its attention, and the auction shares out both. A shared
expert, which every token asks, is carried in the same way, in slices of its neurons.

What several devices of a group hold is dealt to the one that is done first with it: shards once,
experts for every pass anew (coeld/engine/native/experts.c).
"""

from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

from coeld.common.ids import Lot

GROUP_MAX: Final = 32
"""Devices; as in step.h."""
WORK_MAX: Final = 1 << 31
"""Of a device, so that kernels can multiply with it."""
SHARDS_MAX: Final = 8
"""Of a layer's attention: narrower ones would slow down a device that computes all."""


def shard_count(units: int, columns: int, block: int) -> int:
    """Of so many heads of keys and values, or neurons, whose last matrix has `columns`, in blocks
    that cannot be cut."""
    counts = range(SHARDS_MAX, 1, -1)
    return next((n for n in counts if units % n == 0 and columns % (n * block) == 0), 1)


def carriers(layer: int, experts: int, shards: int) -> list[int]:
    """The expert of each shard: evenly apart, and shifted by the golden ratio from layer to layer,
    so that what a device gets too much in one it gets too little in another."""
    shift = layer * 618 % 1000 * experts // 1000
    return [(shard * experts + shift) // shards for shard in range(shards)]


def dealt(holders: Sequence[int], works: Sequence[int]) -> list[int]:
    """The place of the device that computes each of some equal things, whose `holders` are a bit
    for each place, at least one. Devices do `works` in the same time. What few hold goes first."""
    found, loads = [0] * len(holders), [0] * len(works)
    for at in sorted(range(len(holders)), key=lambda at: holders[at].bit_count()):
        able = (place for place in range(len(works)) if holders[at] >> place & 1)
        found[at] = min(able, key=lambda place: (loads[place] + 1) / works[place])
        loads[found[at]] += 1
    return found


def balanced(holders: Sequence[int], works: Sequence[int]) -> list[int]:
    """As `dealt`; then the busiest device hands things to other holders, as long as these are still
    done before it. Dealing alone can be worse with replicas than without."""
    found, places = dealt(holders, works), range(len(works))
    loads = [found.count(place) for place in places]
    while True:
        busiest = max(places, key=lambda place: loads[place] / works[place])
        own = {holders[at]: at for at in reversed(range(len(found))) if found[at] == busiest}
        able = ((at, place) for bits, at in own.items() for place in places if bits >> place & 1)
        move = min((((loads[to] + 1) / works[to], at, to) for at, to in able), default=None)
        if move is None or move[0] >= loads[busiest] / works[busiest]:
            return found
        _end, at, taker = move
        found[at] = taker
        loads[taker] += 1
        loads[busiest] -= 1


def lot_bits(lots: Iterable[Lot], experts: int) -> int:
    """A set of lots as one number: a bit for each, layer after layer."""
    return sum(1 << layer * experts + expert for layer, expert in lots)


def layer_bits(layers: range, experts: int) -> int:
    """The same of whole layers."""
    return (1 << layers.stop * experts) - (1 << layers.start * experts)


def borders(count: int, works: Sequence[int]) -> list[int]:
    """Between shares of `count` things in proportion to `works`: one more than there are."""
    return [count * done // sum(works) for done in accumulate(works, initial=0)]
