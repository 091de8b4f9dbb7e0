"""Counts the hits and misses of the expert pool, and estimates how misses fall with memory."""

import math
import time
from dataclasses import asdict, dataclass
from typing import Final

from coeld.engine.model.experts import Held
from coeld.wire.records import MISS_EXPONENT_MAX

GAIN: Final = 1 / 32
"""Sets how fast the averages per token follow new samples."""


@dataclass(slots=True)
class Traffic:
    """Counts the traffic between the pool and the disk. Hits and misses count parts."""

    hits: float = 0
    misses: float = 0
    read_bytes: float = 0
    wait_s: float = 0


class TrafficMeter:
    """Adds up the traffic of all passes of one model."""

    def __init__(self) -> None:
        self.total = Traffic()
        self.per_token = Traffic()
        self.decode_passes = 0
        self.missed_s = float("-inf")
        """The last pass with a miss ended at this time."""
        self._miss_exponent = 0.0

    def record(self, traffic: Traffic, decoded: int) -> None:
        """Add a pass that has generated `decoded` tokens, or none if it was a prefill."""
        gain = GAIN if self.per_token.hits + self.per_token.misses else 1
        for name, value in asdict(traffic).items():
            setattr(self.total, name, getattr(self.total, name) + value)
            if decoded:
                mean = getattr(self.per_token, name)
                setattr(self.per_token, name, mean + gain * (value / decoded - mean))
        if traffic.misses:
            self.missed_s = time.monotonic()
        if decoded:
            self.decode_passes += 1

    def sample_miss_exponent(self, held: Held, in_memory_bytes: int) -> float | None:
        """Update and return the estimate of `Fleet.miss_exponent`. Resident experts count as hits.
        Return None if nearly all or nearly nothing is in memory, which shows too little."""
        token = self.per_token
        on_disk = 1 - in_memory_bytes / max(1, held.expert_bytes)
        if not (token.misses and held.offloaded and 0.02 < on_disk < 0.98):
            return None
        offloaded = 1 - held.resident_bytes / held.expert_bytes
        missed = offloaded * token.misses / (token.hits + token.misses)
        found = min(max(1, math.log(missed, on_disk)), MISS_EXPONENT_MAX)
        self._miss_exponent = (3 * (self._miss_exponent or found) + found) / 4
        return self._miss_exponent
