"""Divides the work of a layer among the devices of a group. Pure.

A layer consists of experts and of *shards* of its attention: some heads of keys and values, their
queries, and the columns of the matrix behind them. Each shard belongs to one of the layer's lots,
its *carrier*, and is in memory wherever that is. So a device with a consecutive third of a
layer's experts holds a third of its attention, and the auction shares out both. A shared expert,
which every token uses, is carried in the same way, in slices of its neurons.

Attention with two KV heads would leave two of four ranks idle. Such a shard can have two carriers.
Their ranks both keep its KV cache, and each computes the queries of half the tokens.

An expert that several ranks hold goes, in every pass, to the one that is done first with it
(coeld/engine/model/native/operators/experts.c).
"""

from collections.abc import Sequence
from itertools import accumulate
from math import ceil, gcd
from typing import Final

GROUP_MAX: Final = 32
"""A group has at most this many devices, as in step.h."""
WORK_MAX: Final = 1 << 31
"""A device's relative speed is capped, so that kernels can multiply with it."""
SHARDS_MAX: Final = 8
"""A layer's attention has at most this many shards: narrower ones would slow down a device that
computes all."""


def shard_count(units: int, columns: int, block: int) -> int:
    """Return the most shards that evenly divide `units` heads of keys and values, or channels,
    and the `columns` of their last matrix, whose blocks cannot be cut."""
    counts = range(SHARDS_MAX, 1, -1)
    return next((n for n in counts if units % n == 0 and columns % (n * block) == 0), 1)


def carriers(layer: int, experts: int, shards: int) -> list[int]:
    """Return the expert that carries each shard. They lie evenly apart, and shift by the golden
    ratio from layer to layer, so that what a device gets too much in one it gets too little in
    another. An expert on the border between two quarters of a layer carries none, so that two or
    four equal devices get equally many shards whatever the number of experts."""
    shift, parts = layer * 618 % 1000 * experts // 1000, gcd(shards, 4)
    found = []
    for shard in range(shards):
        expert, part = (shard * experts + shift) // shards, shard * parts // shards
        first, last = ceil(part * experts / parts), (part + 1) * experts // parts - 1
        found.append(min(max(expert, first), last) if first <= last else expert)
    return found


def shard_carriers(layer: int, experts: int, shards: int, each: int) -> list[list[int]]:
    """Return `each` carriers for every shard. They are neighbours, so that a shard stays on one
    rank while there are no more ranks than shards."""
    found = carriers(layer, experts, shards * each)
    return [found[at : at + each] for at in range(0, len(found), each)]


def borders(count: int, works: Sequence[int]) -> list[int]:
    """Return the borders that divide `count` things in proportion to `works`, with both ends."""
    return [count * done // sum(works) for done in accumulate(works, initial=0)]
