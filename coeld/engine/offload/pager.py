"""Supplies the kernels with offloaded experts during one forward pass.

The kernels compute a layer's experts in waves (Pager in layers.h): first the hits, while the misses
are read, then whichever misses have arrived. Sums are fixed-point, so the order changes no bit.
"""

import ctypes
import mmap
import os
import queue
import time
import traceback
from collections import deque
from collections.abc import Generator
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from itertools import groupby
from typing import Final

import numpy as np

from coeld.common.errors import BadChecksum
from coeld.common.ids import Lot
from coeld.common.store.manifest import Manifest
from coeld.engine.native import structs
from coeld.engine.offload.pool import ExpertPool, Indices
from coeld.engine.offload.reader import Reader

AHEAD_BYTES: Final = 48 << 20
"""Read but not yet computed, at most; and at most a quarter of the pool."""
READ_S_MAX: Final = 60.0
"""A disk that completes no read for so long has failed."""


@dataclass(slots=True)
class Traffic:
    """Between the pool and the disk. Hits and misses count parts."""

    hits: float = 0
    misses: float = 0
    read_bytes: float = 0
    wait_s: float = 0


class Pager:
    """One thread. `close` it after the pass."""

    def __init__(
        self, manifest: Manifest, pool: ExpertPool, reader: Reader, threads: Executor
    ) -> None:
        shape, self._pool, self._reader, self._threads = manifest.shape, pool, reader, threads
        self._stripes, self._parts = shape.stripes, shape.parts
        self._stride = shape.parts + manifest.shared_slices
        self._asking, self._wave = np.zeros((2, self._stride), np.int32)
        self._told = structs.Pager(structs.NEXT_WAVE(self._next))
        self._told.asking, self._told.wave = self._asking.ctypes.data, self._wave.ctypes.data
        self.address = ctypes.addressof(self._told)
        self._waves: Generator[Indices, None, None] | None = None
        self._reads: dict[Future[int], tuple[Lot, dict[int, mmap.mmap]]] = {}
        self._arrived: queue.SimpleQueue[Future[int]] = queue.SimpleQueue()
        self.traffic = Traffic()
        self.error: BaseException | None = None
        """Why the pass has failed."""
        self.failed_lot: Lot | None = None

    def close(self) -> None:
        if self._waves is not None:
            self._waves.close()
        for read, (_lot, buffers) in self._reads.items():
            read.cancel()
            self._pool.cancel(buffers)
        self._waves, self._told.next = None, structs.NEXT_WAVE()  # it refers to this object
        self._reads.clear()

    def _next(self, first_part: int, rows: int) -> int:
        """Called by the kernels, which no exception may pass through."""
        try:
            if rows:
                if self._waves is not None:
                    self._waves.close()
                layer = first_part // self._stride
                self._told.parts = self._pool.rows[layer].ctypes.data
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

    def _layer(self, layer: int, rows: int) -> Generator[Indices, None, None]:
        shares = self._asking[: self._parts] / np.float32(rows)
        wave, misses = self._pool.look_up(layer, shares.astype(np.float32))
        self.traffic.hits += len(wave)
        self.traffic.misses += len(misses)
        by_lot = groupby(misses.tolist(), lambda part: part // self._stripes)
        unread = deque((Lot(layer, at), [p % self._stripes for p in ps]) for at, ps in by_lot)
        while True:
            try:
                self._start_reads(unread, force=False)
                yield wave
            finally:
                self._pool.release(layer, wave)
            self._start_reads(unread, force=not self._reads)
            wave = self._take_arrived()

    def _start_reads(self, unread: deque[tuple[Lot, list[int]]], force: bool) -> None:
        """`force`: at least one, even if the pool has no room for it."""
        if not unread:
            return
        ahead = min(AHEAD_BYTES, self._pool.room() // 4)
        ahead -= sum(len(each) for _lot, some in self._reads.values() for each in some.values())
        while unread and (force or ahead > 0):
            if (buffers := self._pool.reserve(*unread[0], force)) is None:
                return
            lot, force = unread.popleft()[0], False
            read = self._threads.submit(self._reader.read, lot, buffers)
            self._reads[read] = lot, buffers
            read.add_done_callback(self._arrived.put)
            ahead -= sum(map(len, buffers.values()))

    def _take_arrived(self) -> Indices:
        """At least one read. Raises what a read has raised."""
        started_s = time.monotonic()
        try:
            reads = [self._arrived.get(timeout=READ_S_MAX)]
        except queue.Empty:
            raise TimeoutError(f"it has completed no read for {READ_S_MAX:g} s") from None
        self.traffic.wait_s += time.monotonic() - started_s
        reads += [self._arrived.get() for _ in range(self._arrived.qsize())]
        for read in reads:
            if read.exception() is not None:
                self.failed_lot = self._reads[read][0]
            self.traffic.read_bytes += read.result()
        parts = [self._pool.put(*self._reads.pop(read), used=True) for read in reads]
        return np.array([part for some in parts for part in some], np.intp)
