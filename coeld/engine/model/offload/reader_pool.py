"""Lends readers to the threads that need the disk, and drops the lots that they fail to read."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from coeld.engine.model.experts import ExpertSet
from coeld.engine.model.offload.part_maps import PartMaps
from coeld.engine.model.offload.reader import ExpertReader
from coeld.errors import BadChecksum, DiskFailed
from coeld.ids import Lot
from coeld.store.manifest import Manifest
from coeld.store.store import Store


class ReaderPool:
    """Keeps the idle readers of one model. It is thread-safe."""

    def __init__(
        self, manifest: Manifest, store: Store, experts: ExpertSet, maps: PartMaps
    ) -> None:
        self._manifest = manifest
        self._store = store
        self._experts = experts
        self._new_reader = partial(ExpertReader, manifest, store, maps, {})
        self._idle: list[ExpertReader] = []
        self._lock = threading.Lock()
        self.on_lost: Callable[[Sequence[Lot], str], None] = lambda _lots, _why: None
        """It is called with lots that were dropped because they could not be read."""
        self.unreadable: set[Lot] = set()
        """These lots have to be read once before they are served from disk again."""
        self.error = ""
        """Explains why lots were last dropped, until they are loaded again."""

    @contextlib.contextmanager
    def lend(self) -> Iterator[ExpertReader]:
        """Yield a reader, which is discarded if it fails. Raises DiskFailed."""
        with self._lock:
            reader = self._idle.pop() if self._idle else self._new_reader()
        try:
            yield reader
        except (BadChecksum, OSError) as exc:
            raise DiskFailed(self._give_up(reader.failed_lot, exc)) from None
        reader.free_buffers()
        self._idle.append(reader)

    def forget_recovered(self) -> None:
        """Forget the failures of lots that have been loaded again."""
        self.unreadable -= self._experts.lots
        if not self.unreadable:
            self.error = ""

    def _give_up(self, lot: Lot | None, error: BaseException) -> str:
        """Drop a damaged lot; after any other error, all lots that need the disk."""
        lots = {lot} if lot else set[Lot]()
        self.unreadable |= lots
        if isinstance(error, BadChecksum):
            why = str(error)
            self._store.remove_damaged([self._manifest.experts[at][i] for at, i in lots])
        else:
            why = f"the disk with {self._store.root} cannot be read ({error}). Check or replace it."
            lots = {*self._experts.held.offloaded, *self._experts.held.cold}
            if lots:
                self.unreadable.add(lot or min(lots))
        self._experts.drop(lots)
        self.error = why
        self.on_lost(sorted(lots), why)
        return why
