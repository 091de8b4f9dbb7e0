"""Downloads one model's blobs from the devices that hold them, within the disk's budget."""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Final, NamedTuple

from coeld.agent.support.http_client import HttpPeer
from coeld.agent.weights.disk_budget import DiskBudget
from coeld.agent.weights.exchange import fetch, fetch_manifest, lacking
from coeld.agent.weights.rate import Rate
from coeld.ids import ModelHash
from coeld.store.manifest import Manifest, parse_manifest
from coeld.store.shape import BlobRef
from coeld.store.store import Store
from coeld.wire.records import Release
from coeld.wire.status import DownloadStatus

BATCH_BYTES: Final = 512 << 20
"""Background downloads go in batches of this size. Choosing a batch scans the whole store, which
small batches would spend most of their time on."""
HOSTS_SHOWN: Final = 3
"""A progress line names at most this many sources."""

log = logging.getLogger(__name__)

Releases = Callable[[str], list[tuple[Release, HttpPeer]]]
"""Takes a model's name, and returns the versions that other devices have, with those devices."""


class _Download(NamedTuple):
    what: str
    size_bytes: int
    taken_before_bytes: int
    """The rate limit had counted this much when the download began."""
    sources: str
    began_at: float
    is_background: bool


class Downloader:
    """Runs one download at a time, and reports its progress."""

    def __init__(
        self,
        store: Store,
        name: str,
        rate: Rate,
        budget: DiskBudget,
        holders: Releases,
        preempted: Callable[[], bool],
    ) -> None:
        """A background download ends early once `preempted` returns true."""
        self._store = store
        self._name = name
        self.rate = rate
        self._budget = budget
        self._holders = holders
        self._preempted = preempted
        self._rng = Random()
        self._current: _Download | None = None

    @property
    def progress(self) -> str:
        """Describe the current download for people. The text is empty if there is none."""
        if self._current is None:
            return ""
        current = self._current
        done, size = self._done_bytes(current), current.size_bytes
        return f"{current.what}: {done / 1e6:.0f} of {size / 1e6:.0f} MB from {current.sources}"

    def status(self) -> DownloadStatus | None:
        """Return the figures of the current download, or None if nothing waits for one."""
        if (current := self._current) is None or current.is_background:
            return None
        done, size = self._done_bytes(current), current.size_bytes
        elapsed_s = time.monotonic() - current.began_at
        remaining_s = round(elapsed_s * (size - done) / done, 1) if done else None
        return DownloadStatus(done_bytes=done, total_bytes=size, remaining_s=remaining_s)

    def _done_bytes(self, download: _Download) -> int:
        return min(download.size_bytes, self.rate.taken_bytes - download.taken_before_bytes)

    async def missing(self, refs: Iterable[BlobRef]) -> list[BlobRef]:
        """Return the blobs that the store lacks or is deleting, each once."""
        return await asyncio.to_thread(lacking, self._store, refs, self._budget.deleting)

    async def manifest(self, model: ModelHash) -> Manifest:
        """Fetch the manifest of that version. Raises FetchFailed."""
        return await fetch_manifest(model, self._peers_with(model), self._name, parse_manifest)

    async def fetch(
        self,
        refs: Sequence[BlobRef],
        model: ModelHash,
        what: str,
        level: int = logging.INFO,
        background: bool = False,
    ) -> None:
        """Fetch blobs from the devices that have that version. Raises FetchFailed, DiskFull."""
        if not refs:
            return
        size = sum(ref.bytes for ref in refs)
        await self._budget.require(size)
        peers = self._peers_with(model)
        sources = ", ".join(sorted({peer.name or peer.host for peer in peers})[:HOSTS_SHOWN])
        self._current = _Download(
            what, size, self.rate.taken_bytes, sources or "nobody yet", time.monotonic(), background
        )
        log.log(level, "fetching %s", self.progress)
        try:
            await fetch(
                self._store, refs, peers, self.rate, lambda: background and self._preempted()
            )
        finally:
            self._current = None

    async def fetch_optional(self, manifest: Manifest, refs: list[BlobRef]) -> bool:
        """Fetch a random batch of blobs that nothing waits for. Returns False if there are none,
        or there is no room for them."""
        self._rng.shuffle(refs)
        batch = first_batch(refs, await self._budget.room_bytes(optional=True))
        if not batch:
            return False
        what = f"the rest of {manifest.name}"
        await self.fetch(batch, manifest.hash, what, logging.DEBUG, background=True)
        return True

    def _peers_with(self, model: ModelHash) -> list[HttpPeer]:
        return [peer for release, peer in self._holders(self._name) if release.model == model]


def first_batch(refs: Iterable[BlobRef], room_bytes: float = math.inf) -> list[BlobRef]:
    """Return the first of `refs`: about BATCH_BYTES in total, and never more than `room_bytes`."""
    batch = []
    size = 0
    for ref in refs:
        if size >= BATCH_BYTES or size + ref.bytes > room_bytes:
            break
        batch.append(ref)
        size += ref.bytes
    return batch
