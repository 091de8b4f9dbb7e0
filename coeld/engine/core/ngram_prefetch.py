"""Supplies the batches of a scheduler with their rows, and reads those of prompts ahead.

The coordinator looks all rows up and sends them with the batch, in `Batch.ngrams`. They depend only
on the tokens, so stages keep no history, and replays and drafts need nothing special.
"""

import contextlib
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from coeld.engine.core.request import Request
from coeld.engine.model.batch import TOKEN_MASK, Segment
from coeld.engine.model.ngrams.hashing import PADDING_TOKEN, RowIds, row_ids
from coeld.engine.model.progress import PROGRESS
from coeld.engine.parallel.ngram_lookup import RowLookup
from coeld.engine.parallel.transport.client import Peers
from coeld.errors import RowsMissing
from coeld.sizing.facts import BATCH_TOKENS_MAX, CHUNK_TOKENS
from coeld.store.ngram_table import NgramTable
from coeld.store.store import Store

BLOCK_TOKENS: Final = 32
"""Rows are read ahead in blocks of this many tokens, which begin at its multiples."""
AHEAD_TOKENS: Final = BATCH_TOKENS_MAX
"""While a chunk of a prompt is computed, the rows of this many further tokens are read."""
WAIT_S: Final = 0.25
"""A chunk may wait this long for its rows, which is about what one more chunk costs."""


class RowPrefetcher:
    """Belongs to the scheduler's thread. While prompts are computed it has a thread of its own."""

    def __init__(self, table: NgramTable, store: Store, peers: Peers) -> None:
        self._table = table
        self._foreground = RowLookup(table, store, peers)
        self._background = RowLookup(table, store, peers)
        """Reads ahead. It has a queue of its own, so that a decoded token does not wait for it."""
        self._thread: ThreadPoolExecutor | None = None
        self._blocks: dict[Request, dict[int, Future[bytes]]] = {}
        """Holds what is read ahead for each request, by the block's first position."""
        self._tokens_per_s = 0.0
        """The rows of a prompt were last read at this speed."""

    def chunk_tokens(self, request: Request, wanted: int) -> int:
        """Shorten a request's next chunk if its rows would keep it waiting. On a memory card, a
        prompt then begins with a small chunk, which is computed while the next rows are read."""
        done = sum(block.done() for block in self._blocks.get(request, {}).values())
        in_time = done * BLOCK_TOKENS + int(WAIT_S * self._tokens_per_s)
        if in_time >= len(request.tokens) - request.scheduled:
            return wanted
        return min(wanted, max(1, in_time // CHUNK_TOKENS) * CHUNK_TOKENS)

    def rows(self, requests: Sequence[Request], segments: Sequence[Segment]) -> bytes:
        """Return the rows of a batch, and begin to read those that follow. Raises RowsMissing."""
        both = list(zip(requests, segments, strict=True))
        rows = b"".join(self._segment_rows(request, segment) for request, segment in both)
        for request, segment in both:
            self._read_ahead(request, segment.position + len(segment.keys))
        return rows

    def forget(self, request: Request) -> None:
        """Drop what is read ahead for a request."""
        for block in self._blocks.pop(request, {}).values():
            block.cancel()

    def rest(self) -> None:
        """End the thread until the next batch."""
        for request in list(self._blocks):
            self.forget(request)
        if self._thread is not None:
            with PROGRESS.waiting():
                self._thread.shutdown()
            self._thread = None

    def _segment_rows(self, request: Request, segment: Segment) -> bytes:
        blocks, size = self._blocks.get(request, {}), self._table.token_bytes
        at, stop = segment.position, segment.position + len(segment.keys)
        pieces = []
        with contextlib.suppress(RowsMissing), PROGRESS.waiting():  # a holder may be back since
            while at < stop and (first := at - at % BLOCK_TOKENS) in blocks:
                piece = blocks[first].result()[(at - first) * size : (stop - first) * size]
                if not piece:  # the prompt ended in this block
                    break
                pieces.append(piece)
                at += len(piece) // size
        if at < stop:
            tokens = [key & TOKEN_MASK for key in segment.keys[at - segment.position :]]
            pieces.append(self._read(self._foreground, self._ids(request, at, tokens)))
        return b"".join(pieces)

    def _read_ahead(self, request: Request, position: int) -> None:
        stop = min(len(request.tokens), position + AHEAD_TOKENS)
        firsts = range(position - position % BLOCK_TOKENS, stop, BLOCK_TOKENS)
        blocks = self._blocks.get(request, {})
        kept = {first: blocks.pop(first) for first in firsts if first in blocks}
        self.forget(request)
        if position >= stop:
            return
        self._thread = self._thread or ThreadPoolExecutor(1, "ngrams")
        for first in firsts:
            if first not in kept:
                ids = self._ids(request, first, request.tokens[first : first + BLOCK_TOKENS])
                kept[first] = self._thread.submit(self._read, self._background, ids)
        self._blocks[request] = kept

    def _read(self, lookup: RowLookup, ids: RowIds) -> bytes:
        began_s = time.monotonic()
        rows = lookup.rows(ids)
        if (tokens := len(ids) // self._table.heads) >= BLOCK_TOKENS:
            self._tokens_per_s = tokens / max(1e-6, time.monotonic() - began_s)
        return rows

    def _ids(self, request: Request, position: int, tokens: Sequence[int]) -> RowIds:
        if (images := request.images) and not self._table.multipliers:
            placed = enumerate(tokens, position)
            tokens = [PADDING_TOKEN if images.within(at, 1) else token for at, token in placed]
        before = request.tokens[max(0, position - len(self._table.multipliers)) : position]
        return row_ids(self._table, before, tokens).reshape(-1)
