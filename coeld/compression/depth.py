"""Divides a KL budget among the layers and the ways to prune them, from few measurements. Pure.

A prompt matters to its answer only through its keys and values, and those of late layers depend
little on the blocks just before them. How little differs by model, so it is measured:

1. Each way to prune is applied hard to a band of layers, alone. A few such probes give each layer
   its sensitivity to skipped experts, to tokens that leave either batch, and to rounding.
2. Losses are assumed to add up, and to follow the curves below. At a *price* in nats for saved
   time, each layer takes what saves more than it loses. That puts all good schedules in one order.
3. Some schedules of that order are measured whole, because losses do not simply add up. A budget
   gets the last one that is within it, by interpolation between those measurements.

So an error in the assumptions costs speed, but never exceeds the budget.
"""

from collections.abc import Sequence
from enum import IntEnum
from functools import cached_property
from itertools import accumulate, pairwise
from statistics import mean
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import ROUNDING_MAX

GROWTH: Final = 2**8
"""Each of eight experts costs twice as much to drop as the one before. On Granite 3.1 1B, a factor
of 1.6 does about as well, and 2.5 or a power of x gives schedules that lose a tenth more."""
PERCENTS: Final = np.arange(0, 100, 5)
PROBE_PERCENT: Final = 75
LEAVING_GROWTH: Final = 16
"""The last token to leave a window costs so many times the first, which is the most similar."""
ROUNDING_MIN: Final = 4
"""A group rounds all sums about this much anyway (`Request.transfer_budget`)."""
ROUNDINGS: Final = np.r_[0, ROUNDING_MIN + 1 : ROUNDING_MAX + 1]
MIXER_TIME: Final = 0.3
ROW_TIME: Final = 0.6
BIT_TIME: Final = 0.07
"""A schedule serves all layouts, so it assumes these times for a token in a layer, where its
experts take 1: for attention, for one all-reduce, and for one more bit per value in both."""
PRICES: Final = np.geomspace(1e-6, 1, 400)
MEASURED_KLS: Final = 0.002, 0.007, 0.018, 0.04, 0.11
"""The schedules with these predicted losses are measured whole."""
KL_MIN: Final = 1e-6
"""Smaller measurements count as this, which has a logarithm."""

Floats = NDArray[np.float64]


class Levels(NamedTuple):
    """Holds a number for each layer but the last, or none. See coeld.engine.model.batch.Pruning."""

    experts: tuple[int, ...] = ()
    mixer_percents: tuple[int, ...] = ()
    expert_percents: tuple[int, ...] = ()
    rounding: tuple[int, ...] = ()


class Way(IntEnum):
    """Lists the ways to prune, as the fields of Levels."""

    EXPERTS = 0
    MIXER_ROWS = 1
    EXPERT_ROWS = 2
    ROUNDING = 3


BANDS: Final = {Way.EXPERTS: 8, Way.MIXER_ROWS: 4, Way.EXPERT_ROWS: 4, Way.ROUNDING: 4}


class _Probe(NamedTuple):
    way: Way
    band: Sequence[int]
    level: int


class SchedulePlanner:
    """Names the schedules to measure, one after the other, and then the schedule for any budget."""

    def __init__(self, layers: int, top_k: int, allowed: dict[Way, Sequence[int]]) -> None:
        """Of so many `layers`, each way may prune those that are `allowed`."""
        self._layers, self._top_k, self._allowed = layers, top_k, allowed
        self._probes = [
            _Probe(way, band, self._probe_level(way, band))
            for way in Way
            for band in _bands(allowed[way], BANDS[way])
        ]
        self._probe_kls: list[float] = []
        self._whole_kls: list[float] = []
        self.trials = len(self._probes) + len(MEASURED_KLS)
        """So many schedules are measured in all."""

    def next_trial(self) -> Levels | None:
        """Return the schedule to measure and `record` next, or None when all are measured."""
        if len(self._probe_kls) < len(self._probes):
            way, band, level = self._probes[len(self._probe_kls)]
            whole = self._top_k if way is Way.EXPERTS else 0
            table = tuple(level if at in band else whole for at in range(self._layers))
            return Levels(*(table if each is way else () for each in Way))
        if len(self._whole_kls) < len(MEASURED_KLS):
            return self._at_most(MEASURED_KLS[len(self._whole_kls)])[1]
        return None

    def record(self, kls: Sequence[float]) -> None:
        """Take the KL divergence of that schedule on each of several texts. Where a budget depends
        on it, the largest counts: one kind of text can lose twice the mean of all."""
        if len(self._probe_kls) < len(self._probes):
            self._probe_kls.append(max(KL_MIN, mean(kls)))
        else:
            self._whole_kls.append(max(KL_MIN, *kls))

    def within(self, kl_budget: float) -> Levels:
        """Return the schedule that saves most within a budget. It never extrapolates."""
        kls = [*accumulate(self._whole_kls, max)]
        if kl_budget >= kls[0]:
            predicted = [self._at_most(kl)[0] for kl in MEASURED_KLS]
            return self._at_most(float(np.interp(kl_budget, kls, predicted)))[1]
        experts = (self._top_k,) * self._layers if self._allowed[Way.EXPERTS] else ()
        return Levels(experts, rounding=(0,) * self._layers)

    def _probe_level(self, way: Way, band: Sequence[int]) -> int:
        if way is Way.ROUNDING:  # the largest step would destroy the text in an early layer
            return round(ROUNDING_MAX * (band[-1] + 1) / self._layers)
        return self._top_k // 4 if way is Way.EXPERTS else PROBE_PERCENT

    def _curve(self, way: Way, levels: NDArray[np.int64] | int) -> Floats:
        """Return the losses of a layer whose sensitivity is 1."""
        x = np.asarray(levels, np.float64)
        if way is Way.EXPERTS:
            return GROWTH ** (1 - x / self._top_k) - 1
        return x**2 if way is Way.ROUNDING else LEAVING_GROWTH ** (x / 100) - 1

    def _losses(self, way: Way, levels: NDArray[np.int64]) -> Floats:
        """Return (layers, levels). A layer that is not allowed can take only the first level."""
        losses = np.full((self._layers, len(levels)), np.inf)
        losses[:, 0] = 0
        points = [
            (mean(band), np.log(kl / len(band) / self._curve(way, level)))
            for (probed, band, level), kl in zip(self._probes, self._probe_kls, strict=True)
            if probed is way
        ]
        if layers := [*self._allowed[way]]:
            sensitivities = np.exp(np.interp(layers, *np.array(points).T))
            losses[layers] = np.outer(sensitivities, self._curve(way, levels))
        return losses

    @cached_property
    def _order(self) -> list[tuple[float, Levels]]:
        """Return the predicted loss and the schedule at each of PRICES."""
        counts = np.arange(self._top_k, 0 if self._allowed[Way.EXPERT_ROWS] else -1, -1)
        # Experts and their batch are chosen together: a token that has left needs no expert.
        experts, percents = (each.ravel() for each in np.meshgrid(counts, PERCENTS))
        both = (
            self._losses(Way.EXPERTS, counts)[:, None]
            + self._losses(Way.EXPERT_ROWS, PERCENTS)[..., None]
        )
        pair_times = (1 - percents / 100) * (experts / self._top_k + ROW_TIME)
        mixer_times = (1 - PERCENTS / 100) * (MIXER_TIME + ROW_TIME)
        rounding_times = -np.log2(ROUNDINGS.clip(ROUNDING_MIN)) * BIT_TIME
        choices: list[tuple[Floats, Floats]] = [
            (both.reshape(self._layers, -1), pair_times),
            (self._losses(Way.MIXER_ROWS, PERCENTS), mixer_times),
            (self._losses(Way.ROUNDING, ROUNDINGS), rounding_times),
        ]
        order = []
        for price in PRICES:
            kls, (pair, mixer, rounding) = zip(
                *(_cheapest(price, *c) for c in choices), strict=True
            )
            tables = experts[pair], PERCENTS[mixer], percents[pair], ROUNDINGS[rounding]
            kept = (tuple(tables[way].tolist()) if self._allowed[way] else () for way in Way)
            order.append((sum(kls), Levels(*kept)))
        return order

    def _at_most(self, predicted_kl: float) -> tuple[float, Levels]:
        """Return the last of `_order` within that loss, or else the first."""
        return self._order[max(0, sum(kl <= predicted_kl for kl, _ in self._order) - 1)]


def _bands(layers: Sequence[int], count: int) -> list[Sequence[int]]:
    ends = sorted({len(layers) * band // count for band in range(count + 1)})
    return [layers[first:stop] for first, stop in pairwise(ends)]


def _cheapest(price: float, losses: Floats, times: Floats) -> tuple[float, NDArray[np.intp]]:
    """Return the loss of all layers, and each one's choice."""
    chosen = (losses + price * times).argmin(1)
    return float(losses[range(len(chosen)), chosen].sum()), chosen
