"""Holds what a calibration text showed about each expert, as kept in the manifest.

Popularity is how often the text's tokens are routed to an expert; it enters the model's hash, in
levels a factor of two apart. The errors are what storing an expert in few bits is expected to cost:
the Kullback-Leibler divergence, in nats per token, of the model's predictions from those of the
exact model (`coeld.importing.quantize.importance`).
"""

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta

from coeld.store.fields import Amount, Count, Record

LEVELS: Final = 8
EVEN: Final = 4
"""An expert that is used as often as the mean has this level. Each step is a factor of two."""
EVIDENCE: Final = 16
"""A layer gets levels only after this many uses per expert, which determine an average expert's
count to within a quarter."""

Layers = tuple[tuple[Amount, ...], ...]
"""Holds a value for each layer and expert."""


class Statistics(Record, frozen=True):
    """Holds the measurements of the device that imported the model."""

    text: Annotated[str, Meta(max_length=256)]
    """Names the text's file, for people."""
    tokens: Count
    """Counts the tokens that were measured."""
    popularity: Layers
    """Gives the share of the tokens that chose each expert. It is 1 in dense models."""
    errors: dict[Annotated[int, Meta(ge=1, le=32)], Layers]
    """Gives the expected errors by width in bits. They are never all 0: see `importance`."""

    def levels(self) -> tuple[bytes, ...]:
        """Returns each layer's popularity in coarse levels, or b"" for a layer with too few uses or
        evenly used experts. Returns () if no layer has levels."""
        seen = [sum(row) * self.tokens >= EVIDENCE * len(row) for row in self.popularity]
        found = zip(map(levels_of, self.popularity), seen, strict=True)
        rows = tuple(row if known and set(row) != {EVEN} else b"" for row, known in found)
        return rows if any(rows) else ()


def levels_of(counts: Sequence[float]) -> bytes:
    """Returns each count's nearest level. It only multiplies, so all machines get the same
    result."""
    mean = sum(counts) / len(counts)
    steps = [mean * mean * 4.0 ** (level - EVEN) for level in range(1, LEVELS)]
    return bytes(sum(2 * count * count >= step for step in steps) for count in counts)
