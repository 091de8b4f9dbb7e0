"""Cuts a row of layers or lots into consecutive parts, by speed as far as memory allows. Pure."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, chain

from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import layer_set

Offsets = Sequence[int]
"""Offsets count the bytes before each item of a row, and after the last."""


def apportion(total: float, weights: Sequence[float], caps: Sequence[float]) -> list[float]:
    """Return shares in proportion to the weights, none above its cap. They add up to less than the
    total only if the caps do."""
    found = [0.0] * len(caps)
    waiting = sorted(range(len(caps)), key=lambda i: caps[i] / weights[i])
    for position, index in enumerate(waiting):
        fair = total * weights[index] / sum(weights[other] for other in waiting[position:])
        found[index] = min(caps[index], fair)
        total -= found[index]
    return found


def cut(offsets: Offsets, wanted: Sequence[float], caps: Sequence[int]) -> list[int] | None:
    """Return the borders of parts that have about the `wanted` bytes and at most `caps`: one more
    than there are parts. Return None if no such cut exists."""
    # Filling the parts from the end gives the earliest place of each border.
    earliest = [len(offsets) - 1]
    for cap in reversed(caps):
        earliest.insert(0, bisect_left(offsets, offsets[earliest[0]] - cap))
    if earliest[0]:
        return None
    borders = [0]
    for ideal, cap, least in zip(accumulate(wanted), caps, earliest[1:], strict=True):
        most = bisect_right(offsets, offsets[borders[-1]] + cap) - 1
        borders.append(min(most, max(least, borders[-1], _nearest(offsets, offsets[0] + ideal))))
    return borders


def _nearest(offsets: Offsets, position: float) -> int:
    above = min(len(offsets) - 1, max(1, bisect_left(offsets, position)))
    below = above - 1
    return below if position - offsets[below] < offsets[above] - position else above


@lru_cache(maxsize=4)
def layer_offsets(demand: ModelDemand) -> Offsets:
    sizes = (demand.bytes_of(layer_set([layer], demand.experts)) for layer in range(demand.layers))
    return [*accumulate(sizes, initial=0)]


def lot_offsets(demand: ModelDemand, layers: range) -> Offsets:
    """Return the offsets of the layers' lots, in the order in which a Block counts them."""
    if not demand.expert_sizes:
        return range(0, len(layers) * demand.experts * demand.lot_bytes + 1, demand.lot_bytes)
    return _mixed_offsets(demand, _first_alike(demand)[layers.start : layers.stop])


@lru_cache(maxsize=4)
def _first_alike(demand: ModelDemand) -> tuple[int, ...]:
    """Return for each layer the first whose lots have the same sizes, so that stages of such layers
    share their cached offsets."""
    stored, _ = demand.expert_sizes
    return tuple(map(stored.index, stored))


@lru_cache(maxsize=64)
def _mixed_offsets(demand: ModelDemand, layers: tuple[int, ...]) -> Offsets:
    stored, _ = demand.expert_sizes
    experts = chain.from_iterable(zip(*(stored[layer] for layer in layers), strict=True))
    return array("q", accumulate(map(demand.carried_bytes.__add__, experts), initial=0))


def cut_layers(
    demand: ModelDemand, layers: range, wanted: Sequence[float], caps: Sequence[int]
) -> list[int] | None:
    """Cut these layers into stages as `cut` does, and return the layers at the borders. A tail
    stays with the layers whose caches it reads."""
    allowed = [*range(layers.start, min(layers.stop, demand.last_border + 1)), layers.stop]
    offsets = layer_offsets(demand)
    borders = cut([offsets[layer] for layer in allowed], wanted, caps)
    return borders and [allowed[at] for at in borders]
