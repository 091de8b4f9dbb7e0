"""Supplies the kernels with offloaded experts during one forward pass.

The kernels compute a layer's experts in waves (Pager in layers.h): first the hits, while the misses
are read, then whichever misses have arrived. Sums are fixed-point, so the order changes no bit.
"""

import ctypes
import os
import traceback
from collections import deque
from collections.abc import Generator
from itertools import groupby
from typing import Final

import numpy as np

from coeld.engine.model.native import structs
from coeld.engine.model.offload.pool import ExpertPool
from coeld.engine.model.offload.reader import ExpertReader, Read
from coeld.engine.model.offload.traffic import Traffic
from coeld.errors import BadChecksum
from coeld.ids import Lot
from coeld.store.manifest import Manifest

AHEAD_BYTES: Final = 4 << 20, 48 << 20
"""Limits the reads in flight, for one token and for the largest batch. They tend to complete
together, so with fewer in flight more are computed while the disk works; but a prefill's waves take
long."""


class Pager:
    """Serves one pass, in one thread. Call `close` after the pass."""

    def __init__(self, manifest: Manifest, pool: ExpertPool, reader: ExpertReader) -> None:
        shape, self._pool, self._reader = manifest.shape, pool, reader
        self._stripes, self._parts = shape.stripes, shape.parts
        self._stride = shape.parts + manifest.shared_slices
        self._asking, self._wave = np.zeros((2, self._stride), np.int32)
        self._args = structs.PagerHooks(structs.NEXT_WAVE(self._next))
        self._args.asking, self._args.wave = self._asking.ctypes.data, self._wave.ctypes.data
        self.address = ctypes.addressof(self._args)
        self._waves: Generator[list[int], None, None] | None = None
        self._ahead_bytes_max = 0
        self.traffic = Traffic()
        self.error: BaseException | None = None
        """The pass has failed for this reason."""

    def close(self) -> None:
        if self._waves is not None:
            self._waves.close()
        for read in self._reader.reads.values():
            self._pool.cancel(read.buffers)
        self.traffic.wait_s, self._reader.waited_s = self._reader.waited_s, 0.0
        self._waves, self._args.next = None, structs.NEXT_WAVE()  # it refers to this object

    def _next(self, first_part: int, rows: int) -> int:
        """Hand the next wave to the kernels. No exception may pass through them."""
        try:
            if rows:
                if self._waves is not None:
                    self._waves.close()
                layer = first_part // self._stride
                self._args.parts = self._pool.rows[layer].ctypes.data
                self._waves = self._layer(layer, rows)
            assert self._waves is not None
            wave = next(self._waves)
        except (BadChecksum, OSError, KeyboardInterrupt) as exc:
            self.error = exc
            return -1
        except BaseException:  # a bug: the kernels would go on with whatever ctypes returns
            traceback.print_exc()
            os._exit(os.EX_SOFTWARE)
        self._wave[: len(wave)] = wave
        return len(wave)

    def _layer(self, layer: int, rows: int) -> Generator[list[int], None, None]:
        shares = np.divide(self._asking[: self._parts], rows, dtype=np.float32)
        least, most = AHEAD_BYTES
        self._ahead_bytes_max = min(max(least, least * rows // 8), most, self._pool.room() // 4)
        wave, misses = self._pool.look_up(layer, shares)
        self.traffic.hits += len(wave)
        self.traffic.misses += len(misses)
        by_lot = groupby(misses, lambda part: part // self._stripes)
        unread = deque((Lot(layer, at), [p % self._stripes for p in ps]) for at, ps in by_lot)
        while True:
            try:
                self._start_reads(unread, force=False)
                yield wave
            finally:
                self._pool.release(layer, wave)
            self._start_reads(unread, force=not self._reader.reads)
            wave = self._put(self._reader.finished(lambda: self._start_reads(unread, force=False)))

    def _start_reads(self, unread: deque[tuple[Lot, list[int]]], force: bool) -> None:
        """Start the next reads; with `force` at least one, even if the pool has no room for it."""
        while unread and (force or self._may_read_more()):
            if (buffers := self._pool.reserve(*unread[0], force)) is None:
                return
            self._reader.start(unread.popleft()[0], buffers)
            force = False

    def _may_read_more(self) -> bool:
        few = len(self._reader.reads) < 2 or self._reader.pending_bytes < self._ahead_bytes_max
        return few and not self._reader.full

    def _put(self, reads: list[Read]) -> list[int]:
        parts = []
        for read in reads:
            self.traffic.read_bytes += read.bytes
            parts += self._pool.put(read.lot, read.buffers, used=True)
        return parts
