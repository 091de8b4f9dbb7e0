"""Moves the copies of KV pages to the disk when they find no memory.

Nothing is written until a copy of a conversation in use would be evicted or refused. The KV cache
then keeps some copies beyond its limit, while a thread moves all that this device has of those
conversations for others: the copies, and the shards that their pages still have of earlier routes.
An evicted checkpoint of this device can become such a copy too
(coeld.engine.model.kv_cache.checkpoints).

The thread begins at a conversation's first page, and eviction at its last. So a disk that is slow,
full or failing shortens what is protected, but leaves no gap. No pass waits for it.

A spilled copy keeps its name and its age in coeld.engine.model.kv_cache.copies, and is read by
fetches like a page of the disk cache.
"""

import errno
import logging
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np

from coeld.engine.model.kv_cache.copies import COPY_HANDICAP_S, PIECE_BYTES
from coeld.engine.model.kv_cache.disk_cache import StallWatch
from coeld.engine.model.kv_cache.kv_cache import KVCache
from coeld.engine.model.kv_cache.page import Copy, Prefix
from coeld.engine.model.kv_cache.page_format import ShardSet
from coeld.engine.model.kv_cache.spill_file import SpillFile
from coeld.settings.device import RESERVE_FACTOR
from coeld.sizing.context import SpillFault
from coeld.store.store import free_bytes
from coeld.wire.health import GOOD_SERVICE_S

BATCH_BYTES: Final = 2 << 20
"""At least this much is written at a time, if there is as much."""
PAUSE_FACTOR: Final = 4
PAUSE_S_MAX: Final = 1.0
"""While the device computes or fetches, a write is followed by a pause of so many times its length,
and at most this, unless memory is needed soon."""
RETRY_S: Final = 5.0
"""A disk that was full or has failed is tried again after this time."""
log = logging.getLogger(__name__)


class Spiller:
    """Implements coeld.engine.model.kv_cache.copies.Spill. It is thread-safe, and its own thread
    runs while there is something to write or to free."""

    def __init__(
        self,
        kv: KVCache,
        folder: Path,
        reserve_bytes: int = 0,
        is_computing: Callable[[], bool] = lambda: False,
    ) -> None:
        """It leaves `reserve_bytes` free on the disk of `folder`."""
        self._kv, self._copies, self._lock = kv, kv.copies, kv.copies.lock
        self._folder, self._is_computing = folder, is_computing
        self._kept_free_bytes = int(reserve_bytes * RESERVE_FACTOR)
        self._file: SpillFile | None = None
        self._stalls = StallWatch(kv.clock)
        self._closed = threading.Event()
        self._is_running = self._has_work = False
        self._retry_at_s = self._read_s = self._misread_s = -math.inf
        self._fault: SpillFault = ""
        self._copies.on_released = self._wake

    @property
    def is_active(self) -> bool:
        return self._has_work and not self.is_stalled

    @property
    def is_stalled(self) -> bool:
        return self._stalls.is_stalled

    @property
    def fault(self) -> SpillFault:
        """Return why copies have been lost since the disk last took all. A write does not show
        that it can be read, so a failed read counts for GOOD_SERVICE_S."""
        if self.is_stalled:
            return "slow"
        has_misread = self._kv.clock() < self._misread_s + GOOD_SERVICE_S
        return self._fault or ("failing" if has_misread else "")

    def start(self) -> bool:
        """Return False if it is at work already, or cannot work now."""
        with self._lock:
            is_barred = self._kv.clock() < self._retry_at_s or self._closed.is_set()
            if self._has_work or is_barred or self.is_stalled:
                return False
            self._has_work = True
            self._wake()
        return True

    def move(self, path: Sequence[Prefix]) -> bool:
        """Spill a conversation even if it is idle. Return whether some of it is on its way."""
        if not self._foreign(path):
            return False
        self._copies.touch(path, self._kv.clock())
        return self.start() or self.is_active

    def note_loss(self) -> None:
        """A copy has found no room even in the overdraft, if that was granted."""
        if self._has_work and not self._fault:
            self._fault = "slow"

    def read(self, prefix: Prefix, shards: ShardSet) -> list[Copy]:
        with self._lock:
            file, extents = self._file, [each for each in prefix.extents if each.shards & shards]
        if file is None:
            return []
        found = []
        for extent in extents:
            with self._stalls.watching():
                data = file.read(extent)
            self._read_s = self._kv.clock()
            if data is not None:
                found.append(Copy(extent.shards, np.frombuffer(data, np.uint8), extent.gpu))
            elif extent in prefix.extents:  # else it has been freed meanwhile
                self._copies.drop_spilled(prefix, extent.shards)
                self._misread_s = self._read_s
                self._report("failing", "a copy cannot be read back")
        return found

    def close(self) -> None:
        """Free the file, without waiting for the disk."""
        with self._lock:
            self._closed.set()
            if self._file:
                self._wake()

    def _foreign(self, prefixes: Sequence[Prefix]) -> list[Prefix]:
        """Return those of which this device has anything in memory that it does not compute."""
        needed = self._kv.needed_shards
        return [prefix for prefix in prefixes if prefix.copies or prefix.held & ~needed]

    def _wake(self) -> None:
        """The lock is held."""
        if not self._is_running:
            threading.Thread(target=self._run, name="spill", daemon=True).start()
            self._is_running = True

    def _report(self, fault: SpillFault, why: object) -> None:
        if fault != self._fault:
            log.warning("KV cache copies are not kept in %s: %s", self._folder, why)
        self._fault = fault

    # The writing thread

    def _run(self) -> None:
        while True:
            self._free_released()
            with self._lock:
                is_wanted = self._has_work and not self._closed.is_set()
                prefixes = self._foreign(self._copies.in_use()) if is_wanted else []
                if is_wanted and not prefixes:
                    self._fault = ""
                self._has_work = bool(prefixes)
                if not (prefixes or self._copies.released or self._is_file_unused()):
                    self._is_running = False
                    return
                epoch = self._kv.epoch
            try:
                for batch in self._batches(prefixes):
                    self._write(batch, epoch)
            except OSError as error:
                with self._lock:
                    self._has_work, self._retry_at_s = False, self._kv.clock() + RETRY_S
                is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                self._report("full" if is_full else "failing", error.strerror)

    def _is_file_unused(self) -> bool:
        return self._file is not None and (self._closed.is_set() or not self._copies.spilled_bytes)

    def _free_released(self) -> None:
        with self._lock:
            file, released, self._copies.released = self._file, self._copies.released, []
            if self._is_file_unused():
                self._file, released = None, []
        with self._stalls.watching():
            if file and released:
                file.free(released)
            del file  # this may close it

    def _batches(self, prefixes: Sequence[Prefix]) -> Iterator[list[tuple[Prefix, Copy]]]:
        """Copies stay apart as they came, so that a failover reads only the lost device's."""
        batch, size = list[tuple[Prefix, Copy]](), 0
        for prefix in prefixes:
            if self._closed.is_set():
                return
            self._free_memory(prefix)
            in_page = prefix.held & ~prefix.copied & ~self._kv.needed_shards
            pieces = prefix.format.split(in_page, PIECE_BYTES)
            packed = (self._copies.read(prefix, some) for some in pieces)
            for copy in filter(None, (*prefix.copies, *packed)):
                batch.append((prefix, copy))
                if (size := size + copy.bytes) >= BATCH_BYTES:
                    yield batch
                    batch, size = [], 0
        if batch:
            yield batch

    def _write(self, batch: Sequence[tuple[Prefix, Copy]], epoch: int) -> None:
        """Raises OSError."""
        began_s, copies = self._kv.clock(), [copy for _prefix, copy in batch]
        self._make_room(sum(copy.bytes for copy in copies), batch[0][0].used_s - COPY_HANDICAP_S)
        with self._stalls.watching():
            self._file = self._file or SpillFile(self._folder)
            extents = self._file.append(copies)
        with self._lock:
            for (prefix, _copy), extent in zip(batch, extents, strict=True):
                if epoch == self._kv.epoch and not extent.shards & ~prefix.held:
                    self._copies.add_spilled(prefix, extent)
                    self._free_memory(prefix)
                else:
                    self._copies.released.append(extent)
        is_busy = self._is_computing() or self._read_s > began_s - PAUSE_S_MAX
        if is_busy and not self._is_urgent():
            self._closed.wait(min(PAUSE_FACTOR * (self._kv.clock() - began_s), PAUSE_S_MAX))

    def _is_urgent(self) -> bool:
        """Return whether half of the overdraft is used."""
        kv, half = self._kv, self._copies.overdraft_bytes(self._kv.limit_bytes) // 2
        return self._copies.bytes > half and kv.excess_bytes() > -half

    def _free_memory(self, prefix: Prefix) -> None:
        with self._lock:
            self._copies.drop(prefix, prefix.spilled)
            self._kv.drop(prefix, prefix.spilled & ~self._kv.needed_shards)

    def _make_room(self, size: int, before_s: float) -> None:
        """Free copies that were last used before then: those beyond the size of the prefix cache in
        memory, whose pages are probably gone, and more if the disk is full. Raises OSError."""
        excess = self._copies.spilled_bytes + size - self._kv.cached_bytes_max
        self._copies.evict_spilled(max(excess, size - self._disk_room_bytes()), before_s)
        self._free_released()
        if size > self._disk_room_bytes():
            raise OSError(errno.ENOSPC, "it has no room beside device.disk_free_mb")

    def _disk_room_bytes(self) -> int:
        with self._stalls.watching():
            return free_bytes(self._folder) - self._kept_free_bytes
