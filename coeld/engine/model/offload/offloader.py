"""Decides which of a device's experts are in memory, and moves them there.

While all fit, they are *resident*: at fixed addresses, and the kernels need no help. Otherwise they
are *offloaded*, and the pool caches the most used. A background thread takes the device from one
state to the other in small steps, while it answers. Requantized experts are always resident.
The same thread reads the cold lots of a late device into the pool, ahead of a failover.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import asdict
from typing import Final

import numpy as np

from coeld.engine.model.experts import ExpertSet, LotsDamaged
from coeld.engine.model.offload.pager import Pager
from coeld.engine.model.offload.part_maps import PartMaps
from coeld.engine.model.offload.pool import ExpertPool
from coeld.engine.model.offload.reader_pool import ReaderPool
from coeld.engine.model.offload.traffic import Traffic, TrafficMeter
from coeld.errors import DiskFailed
from coeld.ids import Lot
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.wire.ipc.stats import OffloadStats

STEP_BYTES: Final = 32 << 20
"""The background thread reads this much at a time."""
YIELD_S: Final = 0.1
"""After a miss, the background thread leaves the disk to the passes for so long."""
HANDOVER_STEPS: Final = 16
"""Resident experts are copied into the pool in this many steps, because each needs its memory
twice."""
CHOICE: Final = 8
"""So many times the excess is offloaded: among that many, the pool finds enough unpopular ones."""
MARGIN_BYTES: Final = 64_000_000
"""This much measured memory must be spare before offloaded experts become resident again."""
MEASURED_S: Final = 0.25
"""Memory is measured at this interval, because the pool grows faster than the engine otherwise
measures."""
COLD_IDLE_S: Final = 5.0
"""The pool frees the experts of cold lots this long after the last pass that used them."""
SAMPLE_PASSES: Final = 64
"""The miss rate is sampled once in this many decode passes."""
UNLIMITED: Final = 1 << 62


class Offloader:
    """Keeps a model's experts within the device's memory. It is thread-safe."""

    def __init__(
        self, manifest: Manifest, store: Store, experts: ExpertSet, kv_bytes: Callable[[], int]
    ) -> None:
        self._manifest = manifest
        self._experts = experts
        self._maps = PartMaps(manifest)
        self.demand = manifest.demand()
        self.pool = ExpertPool(manifest, self._maps, self._pool_room)
        self.readers = ReaderPool(manifest, store, experts, self._maps)
        self.meter = TrafficMeter()
        self.on_misses: Callable[[float], None] = lambda _exponent: None
        """It is called with each new estimate of `Fleet.miss_exponent`."""

        self.budget_bytes = 0
        """Limits all weights of the model on this device. With 0, nothing is offloaded."""
        self.encoder_bytes = 0
        """The vision encoder takes this much of the budget at present."""
        self._shared_bytes = UNLIMITED
        """Experts and KV cache have this much memory together."""
        self._kv_bytes = kv_bytes
        self._kept_bytes = 0
        """The KV cache comes before the experts with this much."""
        self.measure: Callable[[], None] = lambda: None
        """Measures the memory, and calls `limit`."""
        self._measured_s = float("-inf")
        self._paged_s = float("-inf")
        self._at_risk: frozenset[Lot] = frozenset()
        """This device takes over these lots if a late device fails."""
        self.offloading = False
        """This is true while the experts exceed the memory."""

        self._mover: threading.Thread | None = None
        self._rebalanced = False
        """Something may have changed that the background thread has not seen."""
        self._mover_lock = threading.Lock()
        self._closed = threading.Event()

    @property
    def bytes(self) -> int:
        """Return the size of the experts in memory."""
        return self._experts.resident_bytes + self.pool.bytes

    @property
    def expert_bytes(self) -> int:
        """Return the size of its experts, in memory or not, except those of cold lots."""
        return self._experts.held.expert_bytes

    def yieldable_bytes(self, shared_bytes: int) -> int:
        """Return how much of the memory for experts and KV cache could be without experts."""
        requantized = self._experts.held.requantized
        fixed = self.demand.bytes_of(requantized, requantized)
        return shared_bytes - fixed if self.budget_bytes else 0

    def limit(self, shared_bytes: int, kept_bytes: int = 0) -> int:
        """Set the memory that experts and KV cache have together, and how much of it the KV cache
        gets first. Return the experts' usual part."""
        self._shared_bytes, self._measured_s = shared_bytes, time.monotonic()
        self._kept_bytes = kept_bytes
        self.rebalance()
        owned = self._experts.held.expert_bytes
        return min(owned, shared_bytes // 2) if self.offloading else owned

    def offloads(self, lots: Collection[Lot]) -> bool:
        """Return whether these lots are to be loaded without their experts."""
        return self.budget_bytes > 0 and not self._fits({*lots} - self._experts.lots)

    def load(self, lots: Collection[Lot]) -> None:
        """Serve these lots from disk. Those that could not be read before have to prove that they
        can. Raises LotsDamaged, OSError."""
        self._experts.load(lots, offloaded={*lots} - self.readers.unreadable)

    def expect_takeover(self, lots: Iterable[Lot]) -> None:
        """Read those of these lots that are cold into the pool's free room, until the next call."""
        if (at_risk := frozenset(lots)) != self._at_risk:
            self._at_risk, self._paged_s = at_risk, time.monotonic()
            self.rebalance()

    def rebalance(self) -> None:
        """Start to move experts as needed, after a change of the lots, the budget or the memory."""
        self.readers.forget_recovered()
        self.offloading = self.budget_bytes > 0 and not self._fits()
        self.pool.trim(empty=not self._experts.held.offloaded and not self._pages_cold_lots)
        with self._mover_lock:
            has_work = self.offloading or self._experts.held.offloaded or self._at_risk
            self._rebalanced = True
            if self._mover is None and has_work:
                self._mover = threading.Thread(target=self._move, name="offload.move", daemon=True)
                self._mover.start()

    def settle(self) -> None:
        """Wait for the background thread."""
        if (mover := self._mover) is not None:
            mover.join()

    def close(self) -> None:
        self._closed.set()

    @contextlib.contextmanager
    def paging(self, decoded: int) -> Iterator[int]:
        """Yield the address of a Pager for one pass, which generates `decoded` tokens (0 in a
        prefill). Raises DiskFailed."""
        self._paged_s = time.monotonic()
        self._refresh()
        with self.readers.lend() as reader:
            pager = Pager(self._manifest, self.pool, reader)
            try:
                yield pager.address
            except MemoryError:  # all that the kernels can say of a failed operator
                if pager.error is None:
                    raise
                raise pager.error from None
            finally:
                pager.close()
                self._count(pager.traffic, decoded)

    def status(self) -> OffloadStats:
        token, held = self.meter.per_token, self._experts.held
        looked_up = token.hits + token.misses if held.offloaded else 0
        return OffloadStats(
            lots=len(held.offloaded),
            expert_bytes=held.expert_bytes,
            in_memory_bytes=self.bytes,
            **asdict(self.meter.total),
            hit_rate=round(token.hits / looked_up, 4) if looked_up else None,
            token_read_bytes=round(token.read_bytes) if looked_up else None,
            token_wait_us=round(token.wait_s * 1e6) if looked_up else None,
        )

    @property
    def _pages_cold_lots(self) -> bool:
        recently = bool(self._at_risk) or time.monotonic() - self._paged_s < COLD_IDLE_S
        return bool(self._experts.held.cold) and recently

    def _expert_budget(self, more_lots: int = 0) -> int:
        """Count the budget as the auction does, so that what it deems to fit is resident."""
        if not self.budget_bytes:
            return UNLIMITED
        lots = len(self._experts.held.weights) + more_lots
        fixed = self.demand.trunk_bytes + self.encoder_bytes
        return self.budget_bytes - fixed - lots * self.demand.carried_bytes

    def _fits(self, more: Collection[Lot] = ()) -> bool:
        needed = self._experts.held.expert_bytes + self._experts.stored_bytes(more)
        measured = self._shared_bytes - self._kept_bytes - (MARGIN_BYTES if self.offloading else 0)
        return needed <= min(self._expert_budget(len(more)), measured)

    def _room(self) -> int:
        """Return the bytes that all experts may take."""
        kv_bytes = max(self._kv_bytes(), self._kept_bytes)
        return max(0, min(self._expert_budget(), self._shared_bytes - kv_bytes))

    def _pool_room(self) -> int:
        return max(0, self._room() - self._experts.resident_bytes)

    def _bytes_to_offload(self) -> int:
        held = self._experts.held
        offloaded = held.expert_bytes - held.resident_bytes
        return CHOICE * (held.expert_bytes - self._room()) - offloaded if self.offloading else 0

    def _refresh(self) -> None:
        if time.monotonic() - self._measured_s > MEASURED_S:
            self.measure()

    def _count(self, traffic: Traffic, decoded: int) -> None:
        self.meter.record(traffic, decoded)
        if decoded and self.offloading and self.meter.decode_passes % SAMPLE_PASSES == 0:
            exponent = self.meter.sample_miss_exponent(self._experts.held, self.bytes)
            if exponent is not None:
                self.on_misses(exponent)

    # The background thread

    def _move(self) -> None:
        try:
            while not self._closed.is_set() and (self._step() or not self._try_to_rest()):
                pass
        except LotsDamaged as exc:
            self._experts.drop(exc.lots)
            self.readers.on_lost(sorted(exc.lots), str(exc))
        except (OSError, MemoryError):
            pass  # passes read what they need, and report a disk that fails
        finally:
            with self._mover_lock:
                if self._mover is threading.current_thread():
                    self._mover = None

    def _try_to_rest(self) -> bool:
        """Give up the thread's place, unless `rebalance` was called since the last attempt."""
        with self._mover_lock:
            rebalanced, self._rebalanced = self._rebalanced, False
            if not rebalanced:
                self._mover = None
            return not rebalanced

    def _step(self) -> bool:
        """Move some experts, and return whether there is more to do."""
        self._refresh()
        if self._bytes_to_offload() > 0 and (resident := self._experts.evictable):
            self._hand_over(resident)
        elif time.monotonic() - self.meter.missed_s < YIELD_S:
            self._closed.wait(YIELD_S)
            return not self.offloading
        elif self.offloading:
            return self._warm_up()
        else:
            self._read_at_risk()
            return self._make_resident()
        return True

    def _hand_over(self, resident: Sequence[Lot]) -> None:
        """Copy some resident experts into the pool, and free all that exceed the memory."""
        experts, held = self._experts, self._experts.held
        if experts.resident_bytes > held.resident_bytes:  # a pass still uses the last ones
            self._closed.wait(YIELD_S / 10)
            return
        step = min(self._room() // HANDOVER_STEPS, self._bytes_to_offload())
        lots = self._first(resident, max(held.resident_bytes - self._room(), step))
        for lot in held.resident.keys() & lots:  # the loader may have dropped some
            if held.resident[lot].sessions:  # their weights have to be read again
                continue
            if buffers := self.pool.reserve(lot, range(self._manifest.shape.stripes), force=False):
                for stripe, buffer in buffers.items():
                    self._maps.of(lot)[stripe].fill(buffer, held.resident[lot])
                self.pool.put(lot, buffers, used=False)
        experts.offload(lots)

    def _make_resident(self) -> bool:
        lots = self._first(sorted(self._experts.held.offloaded), STEP_BYTES)
        self._experts.make_resident(lots)
        self.pool.discard(lots)
        self.pool.trim()
        return bool(lots)

    def _read_at_risk(self) -> None:
        """Read the first layers first: a replay uses those at once, and then reuses their room."""
        pool, at_risk = self.pool, self._at_risk
        absent = ~pool.present.reshape(len(pool.present), -1, self._manifest.shape.stripes)
        for lot in sorted(at_risk & self._experts.held.cold):
            if stripes := np.flatnonzero(absent[lot]).tolist():
                fits = pool.bytes + self._experts.stored_bytes([lot]) <= pool.room()
                if self._at_risk is not at_risk or not fits or not self._read_ahead(lot, stripes):
                    return
            self._refresh()

    def _warm_up(self) -> bool:
        """Fill the pool's free room with the parts that have the highest scores."""
        pool, stripes = self.pool, self._manifest.shape.stripes
        if pool.bytes + STEP_BYTES > pool.room():
            return False
        size = *pool.scores.shape[:1], -1, stripes
        absent = ~pool.present.reshape(size)
        scores = (pool.scores.reshape(size) * absent).sum(axis=2)
        lots = [lot for lot in self._experts.held.offloaded if absent[lot].any()]
        lots.sort(key=lambda lot: (-scores[lot], lot.expert, lot.layer))
        for lot in self._first(lots, STEP_BYTES):
            if pool.bytes + self._experts.stored_bytes([lot]) > pool.room():
                return False
            if not self._read_ahead(lot, np.flatnonzero(absent[lot]).tolist()):
                return False
        return bool(lots)

    def _read_ahead(self, lot: Lot, stripes: list[int]) -> bool:
        if (buffers := self.pool.reserve(lot, stripes, force=False)) is None:
            return False
        try:
            with self.readers.lend() as reader:
                reader.start(lot, buffers)
                reader.finished()
        except DiskFailed:
            self.pool.cancel(buffers)
            return False
        self.pool.put(lot, buffers, used=False)
        return True

    def _first(self, lots: Sequence[Lot], size: int) -> list[Lot]:
        """Return the first lots: at least one, and as many as it takes to reach that size."""
        found: list[Lot] = []
        for lot in lots:
            found.append(lot)
            size -= self._experts.stored_bytes([lot])
            if size <= 0:
                break
        return found
