"""Reads rows of the table from this device's store, past the page cache, and verifies their pages.

Nothing is checked or opened in advance, so parts may come and go while the model is open.
"""

import logging
import mmap
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.ngrams.hashing import RowIds
from coeld.engine.model.offload.read_queue import ReadQueue
from coeld.host.disk import open_uncached
from coeld.store.checksums import crc32
from coeld.store.ngram_table import PAGE_BYTES, PAYLOAD_BYTES, NgramTable
from coeld.store.store import Store
from coeld.wire.health import DISK_STALL_S

Encoded = NDArray[np.uint8]
"""Holds rows as they are stored: (rows, row_bytes)."""
Found = NDArray[np.bool_]

DEPTH: Final = 64
"""This many pages are read at once. More would not make an SSD faster, and would keep the reads of
a decoded token waiting behind those of a prompt."""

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
        table, size = self._table, self._table.row_bytes
        rows, found = np.empty((len(ids), size), np.uint8), np.zeros(len(ids), np.bool_)
        pages, places = np.divmod(ids, table.page_rows)
        order = np.argsort(ids)  # neighbours then share a file
        page_starts = np.flatnonzero(np.diff(pages[order], prepend=-1))
        for first, stop in pairwise([*page_starts[::DEPTH], len(ids)]):
            chosen = order[first:stop]
            try:
                slots = self._read_pages(numbers := pages[chosen].tolist())
            except OSError as exc:
                log.warning("cannot read the embedding table in %s: %s", self._store.root, exc)
                self._allocate()
                break
            found[chosen] = [number in slots for number in numbers]
            rows[chosen] = self._rows[[slots.get(number, 0) for number in numbers], places[chosen]]
        return rows, found

    def _allocate(self) -> None:
        """Take a new queue and buffer. Reads that have timed out may still write to the last."""
        table, self._queue = self._table, ReadQueue()
        self._buffer = mmap.mmap(-1, DEPTH * PAGE_BYTES, mmap.MAP_PRIVATE)
        shape, strides = (DEPTH, table.page_rows, table.row_bytes), (PAGE_BYTES, table.row_bytes, 1)
        self._rows: Encoded = np.ndarray(shape, np.uint8, self._buffer, strides=strides)

    def _read_pages(self, numbers: Sequence[int]) -> dict[int, int]:
        """Read pages, and return where in the buffer each sound one is. Raises OSError."""
        part_pages, files = self._table.part_pages, dict[int, int]()
        with ExitStack() as opened:
            for part in {number // part_pages for number in numbers}:
                with suppress(FileNotFoundError):
                    files[part] = opened.enter_context(open_uncached(self._paths[part]))
            here = [number for number in dict.fromkeys(numbers) if number // part_pages in files]
            blocks = [(files[n // part_pages], n % part_pages * PAGE_BYTES) for n in here]
            sizes = self._queue.read_blocks(blocks, PAGE_BYTES, self._buffer, DISK_STALL_S)
        slots, buffer = {}, memoryview(self._buffer)
        for slot, (number, size) in enumerate(zip(here, sizes, strict=True)):
            if size == PAGE_BYTES and _is_sound(buffer[slot * size : (slot + 1) * size], number):
                slots[number] = slot
        for part in {number // part_pages for number in here if number not in slots}:
            log.warning("%s", self._store.damage_message([self._table.parts[part]]))
            self._store.remove_damaged([self._table.parts[part]])
        return slots


def _is_sound(page: memoryview, number: int) -> bool:
    return crc32(page[:PAYLOAD_BYTES], number) == int.from_bytes(page[PAYLOAD_BYTES:], "little")
