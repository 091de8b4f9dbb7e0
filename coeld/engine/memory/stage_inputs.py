"""Saves the activations that entered each pipeline stage, on the device that is asked.

When a stage is lost, its standby prefills from these, and the stages before it compute nothing
again. They are pages of the KV cache in a tree of their own, so the next turn of a chat finds them,
and they are evicted first. A sequence whose earlier inputs are gone saves no later ones.

Up to three survivors prefill the lost layers at once. Without saved inputs, or with recurrent
layers, the stages before the lost one run again too.
"""

import contextlib
from collections.abc import Iterable, Iterator

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.batch import Segment
from coeld.engine.memory.kv_cache import PAGE_TOKENS, BlockTable, KVCache, Page
from coeld.engine.memory.page_layout import PageLayout, Share, page_mask, shard_order, whole_pages
from coeld.errors import CacheFull
from coeld.store.manifest import Manifest


class InputLayout(PageLayout):
    """A page of this layout has the token counts, and then the float32 input of each layer."""

    def __init__(self, manifest: Manifest) -> None:
        super().__init__(manifest, 32)
        self.persistent, self._hidden = False, manifest.shape.residual_width
        self._input_bytes = whole_pages(4 * PAGE_TOKENS * self._hidden)
        self.bytes = self.blocks + manifest.shape.layers * self._input_bytes
        self.state_mask, self.saved_mask = 0, page_mask(0, self.bytes)

    def input_of(self, layer: int) -> Share:
        nothing = np.zeros((self.slots[0], self.slots[1] - 1), np.bool_)
        shards, start = nothing.copy(), self.blocks + layer * self._input_bytes
        shards[layer, 0] = True
        mask = page_mask(0, self.blocks) | page_mask(start, self._input_bytes)
        return Share(shard_order(self), shards, mask, 0, range(0), nothing, 0, 0)

    def rows(self, page: Page, layer: int) -> Rows:
        start = self.blocks + layer * self._input_bytes
        values = np.frombuffer(page.mapping, np.float32, PAGE_TOKENS * self._hidden, start)
        return values.reshape(PAGE_TOKENS, -1)


class StageInputs:
    """Saves the inputs of one stage of one pipeline, in the scheduler's thread."""

    def __init__(self, kv: KVCache, layout: InputLayout, layer: int) -> None:
        self._kv, self._layout, self._layer = kv, layout, layer
        self._share = layout.input_of(layer)
        self._tables: dict[int, BlockTable] = {}

    def open(self, sequence: int, keys: list[int]) -> None:
        self._tables[sequence] = self._kv.open(sequence, self._share, keys, guest=False)

    def read(self, segments: Iterable[Segment]) -> Rows | None:
        """Return the saved inputs of these segments, or None unless all are saved."""
        rows = [*map(self._saved, segments)]
        if None in rows:
            return None
        return np.vstack([part for parts in rows for part in parts or ()])

    def write(self, segment: Segment, hidden: Rows) -> None:
        table, layer = self._tables.get(segment.sequence), self._layer
        if table is None or segment.position > table.length:
            return
        if not segment.outputs and self._saved(segment):
            return
        with contextlib.suppress(CacheFull):
            self._kv.extend(table, segment.position, segment.keys, segment.draft)
            for page, span, row in _spans(table, segment):
                self._layout.rows(page, layer)[span] = hidden[row : row + span.stop - span.start]
                page.filled[layer, 0] = max(page.filled[layer, 0], span.stop)
            return
        self._kv.release(self._tables.pop(segment.sequence))

    def free(self, sequence: int) -> None:
        if table := self._tables.pop(sequence, None):
            self._kv.release(table, ended=True)

    def close(self) -> None:
        while self._tables:
            self._kv.release(self._tables.popitem()[1])

    def _saved(self, segment: Segment) -> list[Rows] | None:
        table = self._tables.get(segment.sequence)
        if table is None or segment.position + len(segment.keys) > table.length:
            return None
        spans = [*_spans(table, segment)]
        if [key for page, span, _row in spans for key in page.keys[span]] != segment.keys:
            return None
        return [self._layout.rows(page, self._layer)[span] for page, span, _row in spans]


def _spans(table: BlockTable, segment: Segment) -> Iterator[tuple[Page, slice, int]]:
    """Yield the pages of a segment, its tokens in each, and the index of the first in the
    segment."""
    position, stop = segment.position, segment.position + len(segment.keys)
    while position < stop:
        index, offset = divmod(position, PAGE_TOKENS)
        count = min(PAGE_TOKENS - offset, stop - position)
        yield table.pages[index], slice(offset, offset + count), position - segment.position
        position += count
