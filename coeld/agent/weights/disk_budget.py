"""Keeps the store within `device.disk_mb`, by deleting copies of the open model's weights.

A device that loses a lot keeps its blobs and serves them to others. Such spare copies are deleted
for the files of an alias's fallback. If the store has a budget, they are also deleted for lots that
were won, and when the store exceeds it. coeld.swarm.storage.disk decides which may go.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from random import Random
from typing import Final

from coeld.agent.weights.blob_index import BlobIndex
from coeld.errors import DiskFull, ModelError, is_store_locked
from coeld.host.disk_threads import entered, finish_in_thread
from coeld.store.shape import BlobRef
from coeld.store.store import Store, free_bytes
from coeld.swarm.storage.disk import StoredBlob, Wanted

MARGIN_BYTES: Final = 64 << 20
"""Downloads stop this far before the reserve, so that a growing log does not use it at once."""
DELETE_BATCH: Final = 16
"""A thread deletes this many files at a time. A shutdown waits for one batch."""
LOCK_WAIT_S: Final = 5.0
"""A download that needs room waits this long for a locked store. Saving a large manifest takes a
second or two; an import takes too long to wait for."""
LOCK_POLL_S: Final = 0.25
NO_CLAIMS: Final[Mapping[str, int]] = {}

log = logging.getLogger(__name__)


class DiskBudget:
    """Decides how much may be downloaded, and makes room for what must be."""

    def __init__(
        self,
        store: Store,
        index: BlobIndex,
        limit_bytes: int,
        wanted: Callable[[], Wanted],
        claims: Mapping[str, int] = NO_CLAIMS,
    ) -> None:
        """The store may take `limit_bytes`, or any amount if that is 0. `claims` holds, at any
        time, the bytes that each fallback has yet to fetch."""
        self._claims = claims
        self._store = store
        self._index = index
        self.limit_bytes = limit_bytes
        self._wanted = wanted
        self._rng = Random()
        self.deleted_bytes = 0
        self.deleting: frozenset[str] = frozenset()
        """These blobs, by sha256, are being deleted and must not be loaded."""

    @property
    def _is_for_fallback(self) -> bool:
        manifest = self._index.manifest
        return manifest is not None and manifest.name in self._claims

    async def room_bytes(self, optional: bool = False) -> int:
        """Return the space that is available without deleting anything. Optional copies leave room
        for the fallbacks, and the reserve free twice, so that the weights which this device needs
        later still fit. No file of a fallback is optional."""
        optional = optional and not self._is_for_fallback
        kept_bytes = self._store.reserve_bytes * (2 if optional else 1) + MARGIN_BYTES
        room = await asyncio.to_thread(free_bytes, self._store.root) - kept_bytes
        if self.limit_bytes:
            room = min(room, self.limit_bytes - await asyncio.to_thread(self._store.used_bytes))
        return room - sum(self._claims.values()) if optional else room

    async def spare_copies(self) -> list[StoredBlob]:
        """Return the copies that are in the way of the fallbacks. Raises ModelError."""
        if self._index.manifest is None or self._is_for_fallback:
            return []
        return await self._deletable(-await self.room_bytes(optional=True))

    async def require(self, size_bytes: int) -> None:
        """Make sure that a download fits both the budget and the disk. Raises ModelError."""
        until_s = time.monotonic() + LOCK_WAIT_S
        while True:
            try:
                await self.make_room(size_bytes)  # chooses anew: a saved model may use the copies
                break
            except ModelError as exc:
                if not is_store_locked(exc) or time.monotonic() >= until_s:
                    raise
            await asyncio.sleep(LOCK_POLL_S)
        await asyncio.to_thread(self._store.require_free, size_bytes + MARGIN_BYTES)

    async def make_room(self, more_bytes: int) -> None:
        """Delete copies until that much fits the budget. Raises DiskFull if too few may go."""
        if not self.limit_bytes:
            return
        excess = await asyncio.to_thread(self._store.used_bytes) + more_bytes - self.limit_bytes
        if excess > 0:
            excess -= await self.delete(await self._deletable(excess))
        if excess > 0:
            raise DiskFull(
                f"{more_bytes} bytes of weights do not fit: {excess} too many for device.disk_mb, "
                "and nothing more may be deleted. Raise it, or remove a model that is not served."
            )

    async def _deletable(self, excess_bytes: int) -> list[StoredBlob]:
        experts, table_parts = await asyncio.to_thread(self._own_blobs)
        return self._wanted().to_delete(experts, excess_bytes, table_parts)

    def _own_blobs(self) -> tuple[list[StoredBlob], dict[int, StoredBlob]]:
        """Return the stored experts and parts of the n-gram table that only the open model uses.
        Raises ModelError."""
        manifest = self._index.manifest
        if manifest is None:
            return [], {}
        own, present = (manifest.name, manifest.hash), self._store.blob_names()
        others = [each for each in self._store.models() if (each.name, each.hash) != own]
        used = {ref.sha256 for other in others for ref in other.blobs()}

        def is_own(ref: BlobRef) -> bool:
            return ref.sha256 not in used and ref.sha256 in present

        here = [*filter(is_own, {ref.sha256: ref for ref in manifest.expert_blobs()}.values())]
        self._rng.shuffle(here)  # so that small disks keep different parts
        blobs = [StoredBlob(ref.sha256, ref.bytes, self._index.lots[ref.sha256]) for ref in here]
        table = manifest.ngram_table.parts if manifest.ngram_table else ()
        parts = {at: StoredBlob(r.sha256, r.bytes, ()) for at, r in enumerate(table) if is_own(r)}
        return blobs, parts

    async def delete(self, blobs: list[StoredBlob]) -> int:
        """Return the bytes. Raises ModelError."""
        if not blobs:
            return 0
        names = [blob.sha256 for blob in blobs]
        self.deleting = frozenset(names)
        try:
            async with entered(self._store.lock):
                for at in range(0, len(names), DELETE_BATCH):
                    await finish_in_thread(self._store.delete, names[at : at + DELETE_BATCH])
        finally:
            self.deleting = frozenset()
        size = sum(blob.bytes for blob in blobs)
        self.deleted_bytes += size
        log.info("deleted %d copies (%.0f MB) that others serve", len(blobs), size / 1e6)
        return size
