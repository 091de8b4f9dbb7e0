"""Estimates the time that the rest of a prompt will take."""

import math
from typing import Final

from coeld.sizing.facts import ModelDemand

MEMORY_TOKENS: Final = 768
"""The weight of a chunk falls to 1/e after this many further tokens."""


class PrefillPace:
    """Measures the recent wall time per unit of work. That includes the batches of other requests,
    and follows a change of load or an attention that costs more than `prefill_work` assumes."""

    def __init__(self, position: int, now_s: float) -> None:
        self._position, self._at_s = position, now_s
        self._took_s = self._work = 0.0

    def remaining_s(self, demand: ModelDemand, position: int, total: int, now_s: float) -> float:
        """Note that the prompt has reached `position`, and estimate the time to `total`."""
        kept = math.exp((self._position - position) / MEMORY_TOKENS)
        self._took_s = kept * self._took_s + now_s - self._at_s
        self._work = kept * self._work + demand.prefill_work(self._position, position)
        self._position, self._at_s = position, now_s
        return self._took_s / self._work * demand.prefill_work(position, total)
