"""Implements the expert pool, a cache of parts in memory that is bounded in bytes.

Each part has a score, in the pool or not: a moving average of the share of tokens that choose it.
The unused part with the lowest score is evicted. A batch counts as one token however large it is,
so a prefill, which reads nearly all parts, does not flush the pool. Scores decay when their own
layer runs: otherwise the layers that have just run would evict those that come next.
"""

import mmap
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.kv_cache.page import sparse_array
from coeld.engine.model.native.structs import PART_FIELDS
from coeld.engine.model.offload.part_maps import PartMaps
from coeld.engine.model.offload.read_queue import new_buffer, release_stock
from coeld.ids import Lot
from coeld.store.manifest import Manifest

GAIN: Final = 1 / 32
"""Sets how fast the scores follow new samples, after the first passes."""
PRIOR_PASSES: Final = 4
"""The initial scores weigh as much as this many passes."""


class ExpertPool:
    """Parts are named by their layer and their index in it. It is thread-safe."""

    def __init__(self, manifest: Manifest, maps: PartMaps, room: Callable[[], int]) -> None:
        """`room` returns the bytes that the pool may take at present."""
        shape, self._maps, self.room = manifest.shape, maps, room
        self._stripes, size = shape.stripes, (shape.layers, shape.parts)
        self.rows = sparse_array((*size, PART_FIELDS), np.int64)
        """The kernels read this table; a row is valid while its part is in use."""
        self.scores = np.full(size, shape.top_k / shape.experts, np.float32)
        if manifest.statistics and manifest.statistics.popularity:
            self.scores[:] = np.repeat(manifest.statistics.popularity, shape.stripes, axis=1)
        self.present = np.zeros(size, np.bool_)
        self.bytes = 0
        """This includes the buffers that are being filled."""
        self._evictable = np.full(size, np.inf, np.float32)
        """Holds the scores of the parts that may be evicted; infinite for the others."""
        self._users = np.zeros(size, np.int32)
        self._passes = [PRIOR_PASSES] * shape.layers
        self._buffers: dict[tuple[int, int], mmap.mmap] = {}
        self._lock = threading.Lock()

    def look_up(self, layer: int, shares: NDArray[np.float32]) -> tuple[list[int], list[int]]:
        """Return hits, which are then in use, and misses. `shares` has each part's share of the
        batch's tokens."""
        (wanted,) = shares.nonzero()
        scores, evictable = self.scores[layer], self._evictable[layer]
        with self._lock:
            self._passes[layer] += 1
            scores += max(GAIN, 1 / self._passes[layer]) * (shares - scores)
            hit = self.present[layer][wanted]
            hits = wanted[hit]
            self._users[layer][hits] += 1
            np.copyto(evictable, scores, where=evictable < np.inf)
            evictable[hits] = np.inf
        return hits.tolist(), wanted[~hit].tolist()

    def reserve(self, lot: Lot, stripes: Iterable[int], force: bool) -> dict[int, mmap.mmap] | None:
        """Return a buffer for each stripe, of evicted parts if necessary. Return None if all the
        room is in use, and `force` does not allow to exceed it."""
        maps = self._maps.of(lot)
        sizes = {stripe: maps[stripe].bytes for stripe in stripes}
        with self._lock:
            size = sum(sizes.values())
            kept_bytes = self.room() - size
            spare = self._evict(kept_bytes)
            if not force and self.bytes > kept_bytes:
                return None
            self.bytes += size
        return {s: _resized(spare.pop(), n) if spare else new_buffer(n) for s, n in sizes.items()}

    def cancel(self, buffers: Mapping[int, mmap.mmap]) -> None:
        """Give back reserved buffers that will not be put."""
        with self._lock:
            self.bytes -= sum(map(len, buffers.values()))

    def put(self, lot: Lot, buffers: Mapping[int, mmap.mmap], used: bool) -> list[int]:
        """Add reserved buffers that have been filled. Returns their parts."""
        parts = [lot.expert * self._stripes + stripe for stripe in buffers]
        with self._lock:
            for part, (stripe, buffer) in zip(parts, buffers.items(), strict=True):
                at = lot.layer, part
                if self.present[at]:  # another thread was faster
                    self.bytes -= len(buffer)
                else:
                    self.rows[at] = self._maps.of(lot)[stripe].row(buffer)
                    self._buffers[at], self.present[at] = buffer, True
                self._users[at] += used
                self._evictable[at] = np.inf if self._users[at] else self.scores[at]
        return parts

    def release(self, layer: int, parts: Iterable[int]) -> None:
        users, scores, evictable = self._users[layer], self.scores[layer], self._evictable[layer]
        with self._lock:
            for part in parts:
                users[part] -= 1
                evictable[part] = np.inf if users[part] else scores[part]

    def trim(self, empty: bool = False) -> None:
        """Evict what exceeds the room, or all that is not in use."""
        with self._lock:
            self._evict(0 if empty else self.room())
        if empty:
            release_stock()

    def discard(self, lots: Iterable[Lot]) -> None:
        """Evict the parts of these lots that are not in use."""
        with self._lock:
            for layer, expert in lots:
                for part in range(expert * self._stripes, (expert + 1) * self._stripes):
                    if self.present[layer, part] and not self._users[layer, part]:
                        self._remove(layer, part)

    def _evict(self, kept_bytes: int) -> list[mmap.mmap]:
        scores, evicted = self._evictable.reshape(-1), list[mmap.mmap]()
        while self.bytes > kept_bytes:
            at = int(scores.argmin())
            if not scores[at] < np.inf:
                break
            evicted.append(self._remove(*divmod(at, self.scores.shape[1])))
        return evicted

    def _remove(self, layer: int, part: int) -> mmap.mmap:
        self.present[layer, part], self._evictable[layer, part] = False, np.inf
        buffer = self._buffers.pop((layer, part))
        self.bytes -= len(buffer)
        return buffer


def _resized(buffer: mmap.mmap, size: int) -> mmap.mmap:
    """Reusing a buffer saves its page faults."""
    if len(buffer) != size:
        try:
            buffer.resize(size)
        except BlockingIOError:  # it is locked, and would exceed RLIMIT_MEMLOCK
            return new_buffer(size)
    return buffer
