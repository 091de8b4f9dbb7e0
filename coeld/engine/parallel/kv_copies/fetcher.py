"""Fetches the KV pages that a rank lacks from its disk and from other devices, in the background.

That happens after a restart, after a failure if the copies have spilled to disk, after a move that
the copier has not caught up with, and when a conversation continues on another replica. Only the
request that wants the pages waits for them (coeld.engine.core.opener), and only while they
arrive faster than they would be computed. The caller checks that deadline, so it holds wherever the
fetch's thread is stuck.
"""

import contextlib
import logging
import threading
from collections.abc import Iterator, Sequence
from queue import Empty, SimpleQueue
from typing import Final, Protocol

from coeld.engine.model.batch import FetchOrder
from coeld.engine.model.kv_cache.copies import PIECE_BYTES, resumable_pages
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.model.kv_cache.page import BlockTable, Copy, Prefix
from coeld.engine.model.kv_cache.page_format import ShardSet
from coeld.engine.model.limits import EngineLimits
from coeld.engine.parallel.kv_copies.copy_session import RemoteCopies
from coeld.engine.parallel.kv_copies.restore import Restorer
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.peer import Peer
from coeld.errors import CacheFull, Interrupted, PeerError, PeerSlow
from coeld.ids import NodeId
from coeld.wire.health import DISK_STALL_S, WAIT_S_MAX

LISTING_SHARE: Final = 0.25
LISTING_DEADLINES_MAX: Final = 5
"""A listing is awaited for that share of the time to compute the pages, and at most this many call
deadlines. It needs no disk, and most find nothing."""
log = logging.getLogger(__name__)


class PageSource(Protocol):
    """Has copies of one conversation's pages."""

    held: list[ShardSet]

    def fetch(self, index: int, shards: ShardSet) -> Copy | None: ...


class DiskPages:
    """Implements PageSource for this device's disk, and for the copies that may move there."""

    def __init__(self, kv: KVCache, path: Sequence[Prefix]) -> None:
        self._kv, self._path = kv, path
        self.held = [prefix.held | kv.on_disk(prefix) for prefix in path]

    def fetch(self, index: int, shards: ShardSet) -> Copy | None:
        return self._kv.read(self._path[index], shards)


class Fetcher:
    """Starts a model's fetches, and remembers which devices are late. It is thread-safe."""

    def __init__(self, kv: KVCache, peers: Peers, limits: EngineLimits) -> None:
        self.kv, self.peers, self.limits = kv, peers, limits
        self._lock = threading.Lock()
        self._left_out_until_s: dict[NodeId, float] = {}
        self._listings: dict[Peer, float] = {}
        """Maps the connections on which a listing is awaited to the time at which it is due."""

    def start(self, opened: BlockTable, keys: list[int], order: FetchOrder) -> "PageFetch | None":
        """Return None if nothing is missing, or if there is nowhere to look. Raises CacheFull."""
        missing = len(keys) // PAGE_TOKENS - opened.length // PAGE_TOKENS
        skipped = {self.peers.introduction.node, *self.late()}
        nodes = [n for n in order.sources if n not in skipped and missing >= order.pages_min]
        if not missing or not (nodes or self._is_on_disk(opened, keys)):
            return None
        return PageFetch(self, opened, keys, nodes, order.page_s or self.peers.deadline_s)

    def late(self) -> set[NodeId]:
        """Return the devices that are not asked now. One that owes a listing is asked again as soon
        as that arrives."""
        now_s = self.kv.clock()
        with self._lock:
            overdue = {peer.node for peer, due_s in self._listings.items() if due_s <= now_s}
            return overdue | {n for n, until_s in self._left_out_until_s.items() if now_s < until_s}

    def leave_out(self, node: NodeId) -> None:
        with self._lock:
            self._left_out_until_s[node] = self.kv.clock() + self.limits.fetch_retry_s

    def ask(self, node: NodeId, path: list[Prefix], due_s: float) -> RemoteCopies | None:
        """Ask a device what it has of these pages. The caller releases the result's connection."""
        try:
            with contextlib.ExitStack() as opened:
                peer = opened.enter_context(self.peers.take(node))
                remote = self._list(peer, path, due_s)
                opened.pop_all()
                return remote
        except PeerError as error:
            if isinstance(error, PeerSlow):
                self.leave_out(node)
            return None

    def close(self) -> None:
        """End the waits for listings."""
        with self._lock:
            for peer in self._listings:
                peer.hang_up()

    def _is_on_disk(self, opened: BlockTable, keys: list[int]) -> bool:
        has_any = self.kv.disk or self.kv.copies.spilled_bytes
        path = self.kv.copies.path_of(opened.share.format, keys) if has_any else []
        return any(map(self.kv.on_disk, path[opened.length // PAGE_TOKENS :]))

    def _list(self, peer: Peer, path: list[Prefix], due_s: float) -> RemoteCopies:
        with self._lock:
            self._listings[peer] = due_s
        epoch = self.kv.epoch
        try:
            return RemoteCopies(self.kv, self.peers, peer, path, WAIT_S_MAX, disk=True)
        except Interrupted:
            if self.kv.epoch == epoch:
                raise
            # This device has just learnt of a flush, as after a restart.
            return RemoteCopies(self.kv, self.peers, peer, path, WAIT_S_MAX, disk=True)
        finally:
            with self._lock:
                del self._listings[peer]


class PageFetch:
    """Fetches the pages of one sequence in a thread of its own, and pins them until `close`."""

    def __init__(
        self,
        fetcher: Fetcher,
        opened: BlockTable,
        keys: list[int],
        nodes: Sequence[NodeId],
        page_s: float,
        is_retry: bool = False,
    ) -> None:
        """Computing one page takes `page_s`. Raises CacheFull."""
        self._fetcher, self._kv, self._opened, self._keys = fetcher, fetcher.kv, opened, keys
        self._cached_pages, self._page_s = opened.length // PAGE_TOKENS, page_s
        self._nodes, self.is_retry = nodes, is_retry
        self.lacked_memory = False
        """It has ended because the KV cache was full."""
        self._epoch = self._kv.epoch
        self._restorer = Restorer(self._kv, opened, keys)
        self._path = self._restorer.path
        self._listed = SimpleQueue[RemoteCopies | None]()
        self._lock = threading.Lock()
        """Guards the restorer and the fields below. It is never held during I/O."""
        self._remotes: list[RemoteCopies] = []
        self._reading: PageSource | None = None
        self._ended = False
        self._started_s = self._kv.clock()
        self._due_s = self._started_s + self._patience_s(self._cached_pages)
        threading.Thread(target=self._run, name="fetch", daemon=True).start()

    @property
    def pending(self) -> bool:
        """Return whether it is still worth waiting for."""
        return not self._ended and self._kv.clock() < self._due_s

    def retry(self) -> "PageFetch":
        """Close it, and return a new fetch of the same pages. Raises CacheFull."""
        self.close()
        return PageFetch(self._fetcher, self._opened, self._keys, self._nodes, self._page_s, True)

    def close(self) -> None:
        """Stop and unpin, without waiting for the thread."""
        with self._lock:
            if self._reading and self._kv.clock() >= self._due_s:
                node = self._reading.node if isinstance(self._reading, RemoteCopies) else None
                log.info(
                    "cached tokens come too slowly from %s; computing them", node or "the disk"
                )
                if node:
                    self._fetcher.leave_out(node)
            self._ended = True
            self._restorer.close()
            for remote in self._remotes:
                remote.peer.hang_up()
        self._listed.put(None)

    def _patience_s(self, found_pages: int) -> float:
        """Return how long to wait for the first of the pages after these."""
        compute_s = (len(self._path) - found_pages) * self._page_s
        least_s = self._fetcher.limits.fetch_start_deadlines * self._fetcher.peers.deadline_s
        return max(least_s, min(compute_s, DISK_STALL_S))

    def _listing_due_s(self, found_pages: int) -> float:
        deadline_s, patience_s = self._fetcher.peers.deadline_s, self._patience_s(found_pages)
        wait_s = min(max(deadline_s / 2, LISTING_SHARE * patience_s), patience_s / 2)
        return self._started_s + min(wait_s, LISTING_DEADLINES_MAX * deadline_s)

    def _stall_s(self, found_pages: int) -> float:
        """Return how long one piece may take. Without the checkpoint at their end, the pages that
        have been fetched are of no use."""
        useful_pages = self._cached_pages if self._kv.has_state else found_pages
        return max(self._fetcher.peers.deadline_s, self._patience_s(useful_pages))

    def _run(self) -> None:
        try:
            self._fill(self._find_sources(self._nodes))
        except PeerError as error:  # the rest is computed, unless the rank retries
            self.lacked_memory = isinstance(error, CacheFull)
        finally:
            with self._lock:
                self._ended, self._reading = True, None
                while self._remotes:
                    self._fetcher.peers.release(self._remotes.pop().peer)

    def _ask(self, node: NodeId) -> None:
        remote = self._fetcher.ask(node, self._path, self._listing_due_s(self._cached_pages))
        with self._lock:
            if remote and self._ended:
                self._fetcher.peers.release(remote.peer)
            elif remote:
                self._remotes.append(remote)
            self._listed.put(remote)

    def _find_sources(self, nodes: Sequence[NodeId]) -> list[PageSource]:
        """Ask all devices at once, until all have answered, all pages are found or time is up."""
        for node in nodes:
            threading.Thread(target=self._ask, args=(node,), name="fetch.list", daemon=True).start()
        remotes: list[RemoteCopies] = []
        try:
            for _node in nodes:
                found = self._reach(self._sources(remotes), whole_model=True)
                if found == len(self._path):
                    break
                due_s = self._listing_due_s(max(found, self._cached_pages))
                if remote := self._listed.get(timeout=max(0.0, due_s - self._kv.clock())):
                    remotes.append(remote)
        except Empty:
            silent = ", ".join(sorted({*nodes} - {remote.node for remote in remotes}))
            log.info("no list of cached tokens came in time from %s; going on without it", silent)
        return self._sources(remotes)

    def _sources(self, remotes: Sequence[RemoteCopies]) -> list[PageSource]:
        """Return those of the current epoch, which a listing may have advanced."""
        with self._lock:
            self._check_running()
            if self._epoch != self._kv.epoch:
                self._epoch, self._cached_pages = self._kv.epoch, 0
                self._restorer.close()
                self._restorer = Restorer(self._kv, self._opened, self._keys)
        current = [remote for remote in remotes if remote.epoch == self._epoch]
        return [DiskPages(self._kv, self._path), *current]

    def _reach(self, sources: Sequence[PageSource], whole_model: bool) -> int:
        """Return after how many pages this rank could resume, or all ranks of the model."""
        fmt, shards = self._opened.share.format, self._opened.share.all_shards
        with self._lock:
            available = self._restorer.available()
        for source in sources:
            available = [a | b for a, b in zip(available, source.held, strict=True)]
        others = fmt.all_shards & ~fmt.ngram_shard if whole_model else 0
        return resumable_pages(fmt, shards | others, available)

    def _fill(self, sources: Sequence[PageSource]) -> None:
        # All ranks must choose the same checkpoint.
        pages = self._reach(sources, whole_model=self._kv.has_state)
        if pages <= self._cached_pages:
            pages = self._reach(sources, whole_model=False)
        if pages <= self._cached_pages:
            return
        fmt, path, restorer = self._opened.share.format, self._path[:pages], self._restorer
        for prefix in path:  # first, because the pages that are fetched could evict these copies
            with self._lock:
                self._check_running()
                restorer.add_local(prefix, pages)
        with self._lock:
            total_bytes = sum(fmt.packed_bytes(restorer.lacking(p, pages)) for p in path)
        # The deadline moves with the bytes, up to the time at which they would have been computed.
        compute_s = (pages - self._cached_pages) * self._page_s
        end_s = max(self._due_s, self._started_s + compute_s)
        left_s = end_s - self._due_s
        byte_s = left_s / max(1, total_bytes)
        for prefix in path:
            with self._lock:
                self._check_running()
                lacking, stall_s = restorer.lacking(prefix, pages), self._stall_s(prefix.index)
            for source in self._with_late_listings(sources):
                for some in fmt.split(lacking & source.held[prefix.index], PIECE_BYTES):
                    left_s -= fmt.packed_bytes(some) * byte_s
                    self._due_s = min(end_s - max(0.0, left_s), self._kv.clock() + stall_s)
                    if not self._take(source, prefix, some):
                        break
                    lacking &= ~some
            if lacking and not self._has_arrived(prefix, pages):
                return

    def _has_arrived(self, prefix: Prefix, pages: int) -> bool:
        """Complete a page from this device's copies. Since its listing, a source may have copied
        the page here and dropped it."""
        with self._lock:
            self._check_running()
            self._restorer.add_local(prefix, pages)
            return not self._restorer.lacking(prefix, pages)

    def _with_late_listings(self, sources: Sequence[PageSource]) -> Iterator[PageSource]:
        """Add the devices that have answered since, because a source may evict what it listed."""
        yield from sources
        with self._lock:
            late = [r for r in self._remotes if r not in sources and r.epoch == self._epoch]
        yield from late

    def _take(self, source: PageSource, prefix: Prefix, shards: ShardSet) -> bool:
        """Move one piece into its page. Return False if the source does not deliver it."""
        self._reading = source
        try:
            copy = source.fetch(prefix.index, shards)
        except PeerError:
            copy, source.held = None, [0] * len(source.held)
        with self._lock:
            self._check_running()
            if copy is not None:
                self._restorer.add(prefix, [copy])
        return copy is not None

    def _check_running(self) -> None:
        if self._ended:
            raise Interrupted("the pages are no longer wanted")
