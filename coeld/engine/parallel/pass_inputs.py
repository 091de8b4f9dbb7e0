"""Holds the inputs of a rank's pass, and cuts them down for micro-batches and for a tail."""

from collections.abc import Sequence
from typing import NamedTuple

from coeld.compression.rows import Rows
from coeld.engine.model.batch import Segment
from coeld.engine.model.native.structs import KernelSegment
from coeld.engine.model.ngrams.reader import Encoded
from coeld.engine.parallel.micro_batches import halves


class PassInputs(NamedTuple):
    """Holds the tokens of a pass, once the KV cache has room for them."""

    segments: Sequence[Segment]
    described: Sequence[KernelSegment]
    hidden: Rows
    table_rows: Encoded
    """Has each token's bytes of `Batch.ngrams`."""
    embedded: Rows
    """With per-layer embeddings, this is the first layer's input. Otherwise it is not used."""

    @property
    def output_rows(self) -> list[int]:
        rows: list[int] = []
        end = 0
        for segment in self.segments:
            end += len(segment.keys)
            rows += range(end - segment.outputs, end)
        return rows

    def halves(self) -> list["PassInputs"]:
        """Split a single segment into two micro-batches."""
        (segment,), parts = self.segments, []
        for half in halves(segment):
            first = half.position - segment.position
            rows = slice(first, first + len(half.keys))
            parts.append(self._part([half], rows, self.hidden[rows]))
        return parts

    def outputs(self, hidden: Rows) -> "PassInputs":
        """Keep only the tokens with outputs, whose states are `hidden`. Segments may become
        empty."""
        ends = []
        for each in self.segments:
            skipped = len(each.keys) - each.outputs
            ends.append(each._replace(position=each.position + skipped, keys=each.keys[skipped:]))
        return self._part(ends, self.output_rows, hidden)

    def _part(self, segments: list[Segment], rows: slice | list[int], hidden: Rows) -> "PassInputs":
        described = [
            whole._replace(position=part.position, tokens=len(part.keys))
            for whole, part in zip(self.described, segments, strict=True)
        ]
        return PassInputs(segments, described, hidden, self.table_rows[rows], self.embedded[rows])
