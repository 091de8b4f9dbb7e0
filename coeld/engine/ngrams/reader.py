"""Reads rows of the table from this device's store, past the page cache, and verifies their pages.

Nothing is checked or opened in advance, so parts may come and go while the model is open.
"""

import logging
import mmap
from collections.abc import Sequence
from itertools import groupby
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.ngrams.hashing import RowIds
from coeld.engine.offload.read_queue import Extents, ReadQueue
from coeld.host.disk import open_uncached
from coeld.store.checksums import crc32
from coeld.store.ngram_table import PAGE_BYTES, PAYLOAD_BYTES, NgramTable
from coeld.store.store import Store

Encoded = NDArray[np.uint8]
"""Holds rows as they are stored: (rows, row_bytes)."""
Found = NDArray[np.bool_]

DEPTH: Final = 64
"""This many pages are read at once. More would not make an SSD faster, and would keep the reads of
a decoded token waiting behind those of a prompt."""
READ_S_MAX: Final = 10.0
"""A disk that completes no read for so long has failed."""

log = logging.getLogger(__name__)


class TableReader:
    """Reads for one thread at a time."""

    def __init__(self, table: NgramTable, store: Store) -> None:
        self._table, self._store = table, store
        self._paths = [str(store.blob_path(ref)) for ref in table.parts]
        self._allocate()

    def read(self, ids: RowIds) -> tuple[Encoded, Found]:
        """Return these rows, and which of them were found. The others are in parts that this disk
        lacks or cannot read. A damaged part is deleted, so that the agent fetches it again."""
        table = self._table
        rows, found = np.empty((len(ids), table.row_bytes), np.uint8), np.zeros(len(ids), np.bool_)
        order = np.argsort(ids)
        for first in range(0, len(ids), DEPTH):
            chosen = order[first : first + DEPTH]
            pages, places = np.divmod(ids[chosen], table.page_rows)
            distinct, slots = np.unique(pages, return_inverse=True)
            try:
                found[chosen] = np.array(self._read_pages(distinct.tolist()))[slots]
            except OSError as exc:
                log.warning("cannot read the n-gram table in %s: %s", self._store.root, exc)
                self._allocate()
                break
            rows[chosen] = self._rows[slots, places]
        return rows, found

    def _allocate(self) -> None:
        """Take a new queue and buffer. Reads that have timed out may still write to the last."""
        table, self._queue = self._table, ReadQueue()
        self._buffer = memoryview(mmap.mmap(-1, DEPTH * PAGE_BYTES, mmap.MAP_PRIVATE))
        shape, strides = (DEPTH, table.page_rows, table.row_bytes), (PAGE_BYTES, table.row_bytes, 1)
        self._rows: Encoded = np.ndarray(shape, np.uint8, self._buffer, strides=strides)

    def _read_pages(self, pages: Sequence[int]) -> list[bool]:
        """Read sorted pages into the buffer, and return which are sound. Raises OSError."""
        part_pages = self._table.part_pages
        present: dict[int, range] = {}
        first = 0
        for part, group in groupby(pages, lambda page: page // part_pages):
            extents = Extents([(page % part_pages * PAGE_BYTES, PAGE_BYTES) for page in group])
            slots = range(first, first + len(extents.pairs))
            first = slots.stop
            if self._submit(part, slots.start, extents):
                present[part] = slots
        failed = set[int]()
        while self._queue.in_flight:
            results = self._queue.wait(READ_S_MAX)
            failed.update(part for part, result in results if result != PAGE_BYTES)
        sound = [False] * len(pages)
        for part, slots in present.items():
            if part not in failed and all(self._is_sound(slot, pages[slot]) for slot in slots):
                sound[slots.start : slots.stop] = [True] * len(slots)
            else:
                ref = self._table.parts[part]
                log.warning("%s", self._store.damage_message([ref]))
                self._store.remove_damaged([ref])
        return sound

    def _submit(self, part: int, slot: int, extents: Extents) -> bool:
        """Begin to read pages of a part, or return False if it is not here. Raises OSError."""
        try:
            with open_uncached(self._paths[part]) as file:
                self._queue.submit(part, file, self._buffer[slot * PAGE_BYTES :], extents)
        except FileNotFoundError:
            return False
        return True

    def _is_sound(self, slot: int, number: int) -> bool:
        page = self._buffer[slot * PAGE_BYTES : (slot + 1) * PAGE_BYTES]
        return crc32(page[:PAYLOAD_BYTES], number) == int.from_bytes(page[PAYLOAD_BYTES:], "little")
