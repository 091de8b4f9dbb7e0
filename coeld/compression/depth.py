"""Decides how many experts a prompt's tokens use in each layer, from few measurements. Pure.

A prompt matters to its answer only through its keys and values, and those of late layers depend
little on the experts just before them. How little differs by model, so it is measured:

1. Each of a few bands of layers is pruned hard, alone. That gives each layer a sensitivity s.
2. Dropping a share x of a layer's experts is assumed to cost s * (GROWTH ** x - 1). Dropping one
   expert at a time, always where it costs least, then puts all schedules worth having in one order.
3. Some schedules of that order are measured whole, because losses do not simply add up. A budget
   gets the last one that is within it, by interpolation between those measurements.

So an error in the assumption costs speed, but never exceeds the budget.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from statistics import mean
from typing import Final

import numpy as np

BANDS: Final = 8
GROWTH: Final = 2**8
"""Each of eight experts costs twice as much to drop as the one before. On Granite 3.1 1B, a factor
of 1.6 does about as well, and 2.5 or a power of x gives schedules that lose a tenth more."""
DROPPED_SHARES: Final = 0.08, 0.17, 0.26, 0.35, 0.46, 0.6
"""The schedules that drop these shares of all experts are measured whole."""
KL_MIN: Final = 1e-6
"""Smaller measurements count as this, which has a logarithm."""

Experts = tuple[int, ...]
"""Gives the number of routed experts in each layer."""


class SchedulePlanner:
    """Names the schedules to measure, one after the other, and then the schedule for any budget."""

    def __init__(self, layers: range, top_k: int) -> None:
        """Only `layers` may be pruned, and those before them are kept whole."""
        self._layers, self._top_k = layers, top_k
        count = min(BANDS, len(layers))
        ends = (len(layers) * band // count for band in range(count + 1))
        self._bands = [layers[first:stop] for first, stop in pairwise(ends)]
        experts = len(layers) * top_k
        self._drops = sorted({max(1, round(share * experts)) for share in DROPPED_SHARES})
        self._band_kls: list[float] = []
        self._drop_kls: list[float] = []
        self.trials = len(self._bands) + len(self._drops)
        """So many schedules are measured in all."""

    def next_trial(self) -> Experts | None:
        """Return the schedule to measure and `record` next, or None when all are measured."""
        if len(self._band_kls) < len(self._bands):
            band, top_k = self._bands[len(self._band_kls)], self._top_k
            return tuple(top_k // 4 if at in band else top_k for at in range(self._layers.stop))
        if len(self._drop_kls) < len(self._drops):
            return self._dropping(self._drops[len(self._drop_kls)])
        return None

    def record(self, kls: Sequence[float]) -> None:
        """Take the KL divergence of that schedule on each of several texts. Where a budget depends
        on it, the largest counts: one kind of text can lose twice the mean of all."""
        if len(self._band_kls) < len(self._bands):
            self._band_kls.append(max(KL_MIN, mean(kls)))
        else:
            self._drop_kls.append(max(KL_MIN, *kls))

    def within(self, kl_budget: float) -> Experts:
        """Return the schedule that drops most within a budget. It never extrapolates."""
        kls = np.log([*accumulate(self._drop_kls, max)])
        return self._dropping(int(np.interp(np.log(kl_budget), kls, self._drops, left=0)))

    def _dropping(self, count: int) -> Experts:
        """Return the schedule without the `count` experts that cost least."""
        centers = [mean(band) for band in self._bands]
        per_layer = [kl / len(band) for kl, band in zip(self._band_kls, self._bands, strict=True)]
        sensitivities = np.exp(np.interp(self._layers, centers, np.log(per_layer)))
        steps = np.diff(GROWTH ** np.linspace(0, 1, self._top_k + 1))
        cheapest = np.argsort(np.outer(sensitivities, steps), None, kind="stable")[:count]
        dropped = np.bincount(cheapest // self._top_k + self._layers.start, None, self._layers.stop)
        return tuple((self._top_k - dropped).tolist())
