"""Keeps the swarm's latest measured decode speed, and how far predictions miss it. Pure.

Both are only displayed.
"""

from collections import deque
from statistics import median_low
from typing import Final

from coeld.swarm.events import Answered
from coeld.swarm.perception.thresholds import moved
from coeld.wire.demand import COUNTER_MAX
from coeld.wire.workload import MeasuredDecode

ANSWERS: Final = 5
"""Predictions are compared with the median of this many answers."""
BAND: Final = 0.93, 1.07
"""Smaller changes are not gossiped."""


class DecodeMeter:
    def __init__(self) -> None:
        self._percents = deque[int](maxlen=ANSWERS)

    def add(
        self, answer: Answered, predicted_us: int, latest: MeasuredDecode | None
    ) -> MeasuredDecode | None:
        """Add an answer. Return what to advertise, or None if the swarm's `latest` still holds."""
        serial = min(COUNTER_MAX, latest.serial + 1) if latest else 1
        drafts = answer.draft_right_percent, answer.draft_gain_percent
        new = MeasuredDecode(serial, answer.token_us, 0, *drafts)
        self._percents.append(max(1, round(100 * new.plain_token_us / max(1, predicted_us))))
        new = new._replace(time_percent=median_low(self._percents))
        if latest and not any(
            moved(*both, *BAND) for both in zip(latest[1:], new[1:], strict=True)
        ):
            return None
        return new
