"""Decides which part of its calibrated speed a device offers. Pure.

A slowdown is advertised once it has held for a few samples, and routes follow it at once. Placement
sees it only when it is *lasting*, so a burst moves no weights, even if a round opens during it.

A board that overheats recovers as soon as a new layout gives it less work, so that recovery proves
nothing. If it slows down again after such a return, it keeps offering the lower speed for hours.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from coeld.sizing.facts import FULL_PACE, Pace
from coeld.swarm.perception.thresholds import SPEED_BAND, moved
from coeld.wire.health import GOOD_SERVICE_S, backoff_s
from coeld.wire.records import DeviceRecord

SAMPLES: Final = 2
"""This many samples in a row must agree on a change."""
SLOW_BELOW_PERCENT: Final = 85
RECOVERED_FROM_PERCENT: Final = 90
LASTING_S: Final = 90.0
RETURN_WAITS_S: Final = 0.0, 3600.0, 6 * 3600.0
"""A device that the layout counts as slow waits so long before its first, second and any later
return. Each return costs two new layouts if it slows down again."""


class PaceFilter:
    def __init__(self) -> None:
        self._recent = deque([FULL_PACE] * SAMPLES, maxlen=SAMPLES)
        self._pace = FULL_PACE
        self._full_at = self._slow_at = self._reduced_at = 0.0
        self._is_lasting = False
        self._slowdowns = self._returns = 0
        """These count the lasting slowdowns that no program has caused, and those of them that a
        layout has followed. An hour of offering the full speed resets both."""

    @property
    def keeps_slowing(self) -> bool:
        return self._slowdowns > 1 and self._pace != FULL_PACE and not self._pace.busy

    def update(
        self, sample: Pace, now: float, is_importing: bool = False, is_planned_slow: bool = False
    ) -> Pace:
        """Return what to advertise after this sample. A lasting slowdown that no program causes
        ends only after a backoff at full speed. None becomes lasting during an import."""
        if self._pace != FULL_PACE:
            self._reduced_at = now
        elif now - self._reduced_at >= GOOD_SERVICE_S:
            self._slowdowns = self._returns = 0
        was_lasting, hold_s = self._is_lasting, backoff_s(self._slowdowns)
        if is_planned_slow:
            hold_s = max(hold_s, RETURN_WAITS_S[min(self._returns, len(RETURN_WAITS_S) - 1)])
        self._recent.append(sample)
        lowest, highest = min(self._recent), max(self._recent)
        nearest = min(max(lowest, self._pace), highest)
        if self._pace == FULL_PACE or (is_importing and not self._is_lasting):
            self._full_at = now
        if lowest.percent < RECOVERED_FROM_PERCENT:
            self._slow_at = now
        if self._pace == FULL_PACE:
            if highest.percent < SLOW_BELOW_PERCENT:
                self._pace = highest
        elif lowest.percent >= RECOVERED_FROM_PERCENT:
            if self._pace.busy or not self._is_lasting or now - self._slow_at >= hold_s:
                self._returns += is_planned_slow and was_lasting and not self._pace.busy
                self._pace = FULL_PACE
        elif moved(self._pace.percent, nearest.percent, *SPEED_BAND):
            self._pace = nearest
        self._is_lasting = self._pace != FULL_PACE and now - self._full_at >= LASTING_S
        self._slowdowns += self._is_lasting and not (was_lasting or self._pace.busy)
        return self._pace._replace(lasting=self._is_lasting)


def shares_cpus(me: DeviceRecord, others: Iterable[DeviceRecord]) -> bool:
    """Return whether another member may run on this one's CPUs. Its work would look like another
    program's, and real load slows both alike, so such members offer their full speed."""
    neighbours = (each for each in others if each.cores.machine == me.cores.machine)
    return any(each.cpu_mask & me.cpu_mask for each in neighbours)
