"""Predicts how long a tensor-parallel layer waits for its busiest rank. Pure.

A token that uses eight experts on four ranks gives each two on average, but the busiest three or
four. Slices and stripes even that out, and so do replicas, which go to the rank that is done first.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from math import comb, prod, sqrt
from typing import Final, NamedTuple

DEALING_EXCESS: Final = 0.3
"""The busiest rank exceeds its share by this many pieces when every piece has two holders."""


class ExpertChoice(NamedTuple):
    """A pass uses `chosen` of `among` experts, each of which is cut into so many `pieces`."""

    pieces: int
    among: int = 1
    chosen: int = 1


def busiest_ns(choice: ExpertChoice, fractions: Sequence[float], part_ns: Sequence[int]) -> int:
    """Return the expected time of the slowest rank. Each has a fraction of all pieces, and needs
    `part_ns` for one.

    The ranks' loads are taken as independent. They are in fact anticorrelated, which widens the
    excess over the mean by the factor that holds for normal distributions. That is within 8 % of
    the mean over all choices of experts.
    """
    return _busiest_ns(choice, tuple(fractions), tuple(part_ns))


@lru_cache(maxsize=1024)
def _busiest_ns(
    choice: ExpertChoice, fractions: tuple[float, ...], part_ns: tuple[int, ...]
) -> int:
    """A search prices many groups of equal devices, which share this result."""
    ranks = zip(fractions, part_ns, strict=True)
    times = [[(count * ns, p) for count, p in _loads(choice, share)] for share, ns in ranks]
    # The maximum is within a limit if all ranks are, which gives its distribution.
    expected = below = 0.0
    limits = sorted({ns for rank in times for ns, _ in rank})
    for limit in limits:
        within = prod(sum(p for ns, p in rank if ns <= limit) for rank in times)
        expected += limit * (within - below)
        below = within
    mean = max(sum(ns * p for ns, p in rank) for rank in times)
    widened = mean + (expected - mean) * sqrt(len(times) / max(1, len(times) - sum(fractions)))
    return round(min(widened, limits[-1]))


def balanced_ns(choice: ExpertChoice, part_ns: Sequence[int]) -> int:
    """Return the time of the slowest rank if every piece has a replica."""
    rate = sum(1 / max(1, ns) for ns in part_ns)
    even_ns = choice.pieces * choice.chosen / rate
    return round(max(min(part_ns), even_ns + DEALING_EXCESS * len(part_ns) / rate))


@lru_cache(maxsize=1024)
def _loads(choice: ExpertChoice, fraction: float) -> list[tuple[int, float]]:
    """Return each number of pieces that a rank may compute in a pass, with its probability."""
    pieces, among, chosen = choice
    # The rank has `whole` pieces of every expert, and one more piece of `extra` experts. Where that
    # is no integer, some layers round it down and others up.
    whole, extra = divmod(round(fraction * pieces * among, 6), among)
    probabilities = defaultdict[int, float](float)
    for owned, weight in ((int(extra), 1 - extra % 1), (int(extra) + 1, extra % 1)):
        if not weight:
            continue
        # The number of chosen experts among the owned ones is hypergeometric.
        for hits in range(max(0, chosen + owned - among), min(owned, chosen) + 1):
            ways = comb(owned, hits) * comb(among - owned, chosen - hits)
            probabilities[int(whole) * chosen + hits] += weight * (ways / comb(among, chosen))
    return list(probabilities.items())
