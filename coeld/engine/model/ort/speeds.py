"""What was measured of a GPU, and the decisions that follow. Pure, without numpy."""

from itertools import pairwise
from typing import Final, Literal, NamedTuple

from msgspec import Struct

Kind = Literal["experts", "linear"]
GAIN_MIN: Final = 1.2
"""The GPU is used where the CPU takes at least this many times as long."""


class GpuTiming(Struct, frozen=True):
    """Times a product whose weights are on the GPU, with the copies of its inputs and results."""

    rows: int
    cpu_us: int
    gpu_us: int


class Curve(Struct, frozen=True):
    """The times of one kind of product, by the rows that each matrix is multiplied with."""

    weight_bytes: int
    timings: tuple[GpuTiming, ...]
    """Two or more, by ascending rows."""
    call_us: int
    """The part of the GPU's time that does not depend on the size."""
    upload_us: int

    def speedup(self, rows: float, weight_bytes: int, uploaded_bytes: int = 0) -> float:
        """The CPU's time over the GPU's, for weights of which some must be uploaded first."""
        cpu_us, gpu_us = self._times_us(rows)
        share, call_us = weight_bytes / self.weight_bytes, min(self.call_us, gpu_us)
        upload_us = self.upload_us * uploaded_bytes / self.weight_bytes
        return cpu_us * share / max(1, call_us + (gpu_us - call_us) * share + upload_us)

    def wins(self, rows: float, weight_bytes: int, uploaded_bytes: int = 0) -> bool:
        return self.speedup(rows, weight_bytes, uploaded_bytes) >= GAIN_MIN

    def _times_us(self, rows: float) -> tuple[float, float]:
        """Interpolated; beyond the last measurement, in proportion to it."""
        for low, high in pairwise(self.timings):
            if rows <= high.rows:
                part = max(0.0, rows - low.rows) / (high.rows - low.rows)
                cpu_us = low.cpu_us + part * (high.cpu_us - low.cpu_us)
                return cpu_us, low.gpu_us + part * (high.gpu_us - low.gpu_us)
        last = self.timings[-1]
        return last.cpu_us * rows / last.rows, last.gpu_us * rows / last.rows


class GpuWorkload(NamedTuple):
    """The largest product of one kind in a model: a token uses `chosen` of `operands`."""

    operand_bytes: int
    operands: int = 1
    chosen: int = 1

    def speedup(self, curve: Curve, tokens: int, streamed: bool) -> float:
        """For a batch. `streamed`: its weights are uploaded for it."""
        used = min(self.operands, tokens * self.chosen)
        size = used * self.operand_bytes
        return curve.speedup(tokens * self.chosen / used, size, size if streamed else 0)

    def tokens_min(self, curve: Curve, tokens_max: int, streamed: bool) -> int:
        """The smallest batch, a power of two, with which the GPU wins; 0: there is none."""
        batches = (1 << power for power in range(tokens_max.bit_length()))
        return next((n for n in batches if self.speedup(curve, n, streamed) >= GAIN_MIN), 0)
