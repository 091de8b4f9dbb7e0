"""Keeps the swarm's latest measured decode speed, and how far predictions miss it. Pure."""

from collections import deque
from statistics import median_low
from typing import Final

from coeld.swarm.perception.thresholds import moved
from coeld.wire.demand import COUNTER_MAX
from coeld.wire.workload import MeasuredDecode

ANSWERS: Final = 5
"""Predictions are corrected by the median of this many answers."""
BAND: Final = 0.93, 1.07
"""Smaller changes are not gossiped."""


class DecodeMeter:
    def __init__(self) -> None:
        self._percents = deque[int](maxlen=ANSWERS)

    def add(
        self, token_us: int, predicted_us: int, latest: MeasuredDecode | None
    ) -> MeasuredDecode | None:
        """Add an answer. Return what to advertise, or None if the swarm's `latest` still holds."""
        self._percents.append(max(1, round(100 * token_us / max(1, predicted_us))))
        percent = median_low(self._percents)
        if latest is None:
            return MeasuredDecode(1, token_us, percent)
        if moved(latest.token_us, token_us, *BAND) or moved(latest.time_percent, percent, *BAND):
            return MeasuredDecode(min(COUNTER_MAX, latest.serial + 1), token_us, percent)
        return None
