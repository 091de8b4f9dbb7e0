"""Reads parts of experts from the store, past the page cache, and checks them.

The store has checksums of whole blobs only. So the first read from a blob takes all of it and notes
a CRC-32 for each part; later reads take single parts.
"""

import mmap
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import count
from typing import Final

import numpy as np

from coeld.engine.model.offload.part_maps import PartMaps, whole_blocks
from coeld.engine.model.offload.read_queue import (
    REQUESTS_MAX,
    Extents,
    ReadQueue,
    new_buffer,
    os_error,
)
from coeld.engine.model.weights import Array, gather_stripes
from coeld.errors import BadChecksum
from coeld.host.disk import open_uncached
from coeld.ids import Lot
from coeld.store.checksums import crc32, is_sound_copy
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef
from coeld.store.store import Store
from coeld.wire.health import DISK_STALL_S

LOT_REQUESTS_MAX: Final = 64
"""One lot needs at most this many requests: six tensors in eight stripes, and a margin."""


@dataclass(slots=True)
class Read:
    """Tracks the reading of some stripes of a lot."""

    lot: Lot
    buffers: Mapping[int, mmap.mmap]
    blob: mmap.mmap | None = None
    """This buffer takes the whole file, if that has not been checked yet."""
    requests: int = 0
    """This many requests are still in flight."""
    bytes: int = 0

    @property
    def memory_bytes(self) -> int:
        return sum(map(len, self.buffers.values())) + len(self.blob or b"")


class ExpertReader:
    """Reads for one thread at a time. After an error it is of no further use."""

    def __init__(
        self, manifest: Manifest, store: Store, maps: PartMaps, checksums: dict[Lot, list[int]]
    ) -> None:
        """All readers of a model share the `checksums`, which are listed by stripe."""
        self._manifest, self._store = manifest, store
        self._maps, self._checksums = maps, checksums
        self._folder = str(store.blob_path(manifest.head).parent)
        """Joining paths with pathlib takes as long as submitting a read."""
        self._queue, self._tags = ReadQueue(), count()
        self.reads: dict[int, Read] = {}
        """These reads have not been handed back yet."""
        self.pending_bytes = 0
        """Counts the memory of the reads that the disk has not completed."""
        self.waited_s = 0.0
        self.failed_lot: Lot | None = None
        self._blob_buffers: list[mmap.mmap] = []
        """These are free for reuse. Allocating one takes longer than checking a blob."""

    @property
    def full(self) -> bool:
        return self._queue.in_flight + LOT_REQUESTS_MAX > REQUESTS_MAX

    def start(self, lot: Lot, buffers: Mapping[int, mmap.mmap]) -> None:
        """Begin to fill a buffer for each of some stripes. Raises OSError."""
        ref, maps = self._ref(lot), self._maps.of(lot)
        tag = next(self._tags)
        read = self.reads[tag] = Read(lot, buffers)
        targets = [(buffer, maps[stripe].extents) for stripe, buffer in buffers.items()]
        if lot not in self._checksums:
            read.blob = self._blob_buffer(whole_blocks(ref.bytes + 1))  # a longer file is damaged
            targets = [(read.blob, Extents([(0, len(read.blob))]))]
        self.failed_lot = lot
        with open_uncached(f"{self._folder}/{ref.sha256}") as file:
            read.requests = sum(self._queue.submit(tag, file, *target) for target in targets)
        self.failed_lot = None
        self.pending_bytes += read.memory_bytes

    def finished(self, refill: Callable[[], None] = lambda: None) -> list[Read]:
        """Wait for at least one read, and check it. `refill` may start others first, so that the
        disk works meanwhile. Raises BadChecksum, OSError."""
        tags: list[int] = []
        while not tags:
            tags = self._arrivals()
        self.pending_bytes -= sum(self.reads[tag].memory_bytes for tag in tags)
        refill()
        for tag in tags:
            self.failed_lot = self.reads[tag].lot
            if not self._is_sound(self.reads[tag]):
                raise BadChecksum(self._store.damage_message([self._ref(self.failed_lot)]))
        self.failed_lot = None
        done = [*map(self.reads.pop, tags)]
        self._blob_buffers += (read.blob for read in done if read.blob is not None)
        return done

    def free_buffers(self) -> None:
        """Free the memory that is kept for further reads."""
        self._blob_buffers.clear()

    def _blob_buffer(self, size: int) -> mmap.mmap:
        if self._blob_buffers and len(buffer := self._blob_buffers.pop()) == size:
            return buffer
        return new_buffer(size)

    def _arrivals(self) -> list[int]:
        started_s, tags = time.monotonic(), []
        for tag, result in self._queue.wait(DISK_STALL_S):
            read = self.reads[tag]
            if result < 0:
                self.failed_lot = read.lot
                raise os_error(result)
            read.bytes += result
            read.requests -= 1
            if not read.requests:
                tags.append(tag)
        self.waited_s += time.monotonic() - started_s
        return tags

    def _ref(self, lot: Lot) -> BlobRef:
        return self._manifest.experts[lot.layer][lot.expert]

    def _is_sound(self, read: Read) -> bool:
        if read.blob is not None:
            return self._split_blob(read, memoryview(read.blob)[: read.bytes])
        maps, checksums = self._maps.of(read.lot), self._checksums[read.lot]
        return all(
            crc32(memoryview(buffer)[: maps[stripe].file_bytes]) == checksums[stripe]
            for stripe, buffer in read.buffers.items()
        )

    def _split_blob(self, read: Read, blob: memoryview) -> bool:
        ref, maps = self._ref(read.lot), self._maps.of(read.lot)
        if not is_sound_copy(self._store.blob_path(ref), blob, ref.sha256):
            return False
        reordered = gather_stripes(ref, _tensors(ref, blob), len(maps))
        checksums = [0] * len(maps)
        for stripe, part_map in enumerate(maps):
            at = 0
            for offset, size in part_map.extents.pairs:
                extent = blob[offset : offset + size]
                if stripe in read.buffers:
                    read.buffers[stripe][at : at + len(extent)] = extent
                checksums[stripe] = crc32(extent, checksums[stripe])
                at += size
        if not reordered:  # else its stripes cannot be read alone
            self._checksums[read.lot] = checksums
        return True


def _tensors(ref: BlobRef, blob: memoryview) -> dict[str, Array]:
    return {
        name: np.ndarray(tensor.shape, tensor.numpy_dtype, blob, tensor.offset)
        for name, tensor in ref.tensors.items()
    }
