"""Tracks how long forward passes take. The scheduler sizes chunks and drafts from these times."""

from dataclasses import dataclass
from typing import Final

from coeld.sizing.facts import CHUNK_TOKENS

GAIN: Final = 1 / 8
"""Sets how fast the moving averages follow new samples."""
DRAFT_COST: Final = 0.3
"""This is assumed until drafts are measured. A higher estimate decays towards it: one that stops
all drafts would otherwise never be corrected."""


@dataclass
class PassTimes:
    """Holds the estimates. A time is 0 until it has been measured."""

    token_s: float = 0.0
    """Decoding one token of a lone request takes this long, without a draft."""
    prefill_token_s: float = 0.0
    """Each token of the last full chunk took this long."""
    draft_cost: float = DRAFT_COST
    """A further token in a decode pass takes this long, relative to the first."""
    full_chunk_tokens: int = CHUNK_TOKENS
    """A batch with so many tokens counts as a full chunk."""
    _plain_passes: int = 0

    def record(self, tokens: int, drafted: int, took_s: float, undisturbed: bool) -> None:
        """Add a pass. It is `undisturbed` if it served a lone request that is not recovering."""
        if drafted and self.token_s:
            cost = min(1.0, max(0.0, took_s / self.token_s - 1) / drafted)
            self.draft_cost += 2 * GAIN * (cost - self.draft_cost)
        elif tokens == 1 and undisturbed:
            self._plain_passes += 1
            self.token_s += max(GAIN / 2, 1 / self._plain_passes) * (took_s - self.token_s)
            self.draft_cost -= GAIN / 4 * max(0.0, self.draft_cost - DRAFT_COST)
        elif tokens >= self.full_chunk_tokens:
            self.prefill_token_s = took_s / tokens
