"""How long a tensor-parallel layer waits for its busiest rank. Pure.

A token that uses eight experts on four ranks gives each two on average, but the busiest three or
four. Slices and stripes even that out, and so do replicas, which go to the rank that is done first.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from math import comb, prod, sqrt
from typing import Final, NamedTuple

DEALING_EXCESS: Final = 0.3
"""Parts by which the busiest rank exceeds its share when every part has two holders."""


class Choice(NamedTuple):
    """A pass uses `chosen` of `among` experts, each of which is cut into so many `pieces`."""

    pieces: int
    among: int = 1
    chosen: int = 1


def busiest_ns(choice: Choice, fractions: Sequence[float], part_ns: Sequence[int]) -> int:
    """The expected time of the slowest rank. Each has a fraction of all parts, and needs `part_ns`
    for one.

    The ranks' loads are taken as independent. They are in fact anticorrelated, which widens the
    excess over the mean by the factor that holds for normal distributions. That is within 8 % of
    the mean over all choices of experts.
    """
    ranks = zip(fractions, part_ns, strict=True)
    times = [[(count * ns, p) for count, p in _loads(choice, share)] for share, ns in ranks]
    expected = below = 0.0
    limits = sorted({ns for rank in times for ns, _ in rank})
    for limit in limits:
        within = prod(sum(p for ns, p in rank if ns <= limit) for rank in times)
        expected, below = expected + limit * (within - below), within
    mean = max(sum(ns * p for ns, p in rank) for rank in times)
    widened = mean + (expected - mean) * sqrt(len(times) / max(1, len(times) - sum(fractions)))
    return round(min(widened, limits[-1]))


def balanced_ns(choice: Choice, part_ns: Sequence[int]) -> int:
    """The time of the slowest rank if every part has a replica."""
    rate = sum(1 / max(1, ns) for ns in part_ns)
    even_ns = choice.pieces * choice.chosen / rate
    return round(max(min(part_ns), even_ns + DEALING_EXCESS * len(part_ns) / rate))


@lru_cache(maxsize=1024)
def _loads(choice: Choice, fraction: float) -> list[tuple[int, float]]:
    """How many parts of a pass a rank computes, with the probability of each count. It has some
    pieces of all experts, and one more piece of `arc` experts, rounded either way by layer."""
    pieces, among, chosen = choice
    whole, arc = divmod(round(fraction * pieces * among, 6), among)
    found = defaultdict[int, float](float)
    for owned, weight in ((int(arc), 1 - arc % 1), (int(arc) + 1, arc % 1)):
        for hits in range(max(0, chosen + owned - among), min(owned, chosen) + 1) if weight else ():
            ways = comb(owned, hits) * comb(among - owned, chosen - hits)
            found[int(whole) * chosen + hits] += weight * (ways / comb(among, chosen))
    return [*found.items()]
