"""Fills the pages that a rank lacks from copies, when it opens a sequence.

A standby has its copies at hand. What is still missing then is fetched from other devices: after a
move or a restart that the background copies have not caught up with, or when a conversation
continues on another replica. Whatever fails here is computed instead.
"""

import time
from collections.abc import Sequence
from typing import Final

from coeld.engine.batch import Opening
from coeld.engine.distributed.client import WAIT_S_MAX, Peer, Peers
from coeld.engine.distributed.copy_session import RemoteCopies
from coeld.engine.memory.copies import resumable_pages, state_pages
from coeld.engine.memory.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.memory.page import BlockTable, Copy, Prefix
from coeld.engine.memory.page_format import ShardSet
from coeld.errors import PeerError
from coeld.ids import NodeId

FETCH_PAGES_MIN: Final = 4
"""A new request asks other devices only if this many pages are missing. That is often in vain,
and should cost little beside its prefill."""
FETCH_BYTES: Final = 2 << 20
FETCH_S_MAX: Final = WAIT_S_MAX / 3
"""An opening stops fetching after this time, well before its caller would give up."""


class Restorer:
    """Restores the sequences of one opening. `close` ends its connections."""

    def __init__(self, kv: KVCache, peers: Peers, opening: Opening) -> None:
        self._kv, self._peers = kv, peers
        self._sources = [node for node in opening.sources if node != peers.introduction.node]
        self._pages_min = 1 if opening.resumed else FETCH_PAGES_MIN
        self._connections: list[Peer] = []
        self._until_s = time.monotonic() + FETCH_S_MAX

    def restore(self, opened: BlockTable, keys: list[int]) -> bool:
        """Add what lets a sequence resume later than `opened` does. Return whether it is worth
        opening again. Raises CacheFull."""
        kv, cached = self._kv, opened.length // PAGE_TOKENS
        if cached == len(keys) // PAGE_TOKENS or not (kv.copies.bytes or self._sources):
            return False
        table = kv.pin_pages(opened.number, opened.share, keys, opened.guest)
        try:
            path = kv.copies.path_of(table.share.format, keys)
            kv.copies.touch(path, time.monotonic())
            pages = max(cached, self._fill(table, path, keys, cached, []))
            if len(path) - pages >= self._pages_min and (remotes := self._list(path)):
                pages = max(pages, self._fill(table, path, keys, pages, remotes))
        finally:
            kv.release(table)
        return pages > cached

    def close(self) -> None:
        while self._connections:
            self._connections.pop().close()

    def _fill(
        self,
        table: BlockTable,
        path: list[Prefix],
        keys: list[int],
        cached: int,
        remotes: Sequence[RemoteCopies],
    ) -> int:
        """Fill as many pages as possible, if that is more than `cached`; return their number."""
        fmt, shards = table.share.format, table.share.all_shards
        complete = [page.complete for page in table.pages] + [0] * (len(path) - len(table.pages))
        available = [own | prefix.copied for own, prefix in zip(complete, path, strict=True)]
        for remote in remotes:
            available = [a | b for a, b in zip(available, remote.held, strict=True)]
        pages = resumable_pages(fmt, shards, available)
        for index, prefix in enumerate(path[:pages] if pages > cached else ()):
            lacking = shards & ~complete[index]
            if index < pages - state_pages(fmt):
                lacking &= ~fmt.state_shards
            if (copies := self._collect(prefix, lacking, remotes)) is None:
                return index
            start = index * PAGE_TOKENS
            self._kv.restore(table, prefix, keys[start : start + PAGE_TOKENS], copies)
        return pages

    def _collect(
        self, prefix: Prefix, lacking: ShardSet, remotes: Sequence[RemoteCopies]
    ) -> list[Copy] | None:
        """Return copies that have all these shards, or None."""
        copies = [copy for copy in prefix.copies if copy.shards & lacking]
        for copy in copies:
            lacking &= ~copy.shards
        for remote in remotes if time.monotonic() < self._until_s else ():
            try:
                for some in prefix.format.split(lacking & remote.held[prefix.index], FETCH_BYTES):
                    if fetched := remote.fetch(prefix.index, some):
                        copies.append(fetched)
                        lacking &= ~fetched.shards
            except PeerError:
                remote.held = [0] * len(remote.held)
                self._give_up(remote.node)
        return None if lacking else copies

    def _list(self, path: list[Prefix]) -> list[RemoteCopies]:
        while self._sources and not self._connections:
            try:
                self._connections = self._peers.connect(self._sources)
            except PeerError as error:
                known = error.node in self._sources
                self._sources = [node for node in self._sources if known and node != error.node]
        remotes = []
        for peer in list(self._connections):
            try:
                remotes.append(RemoteCopies(self._kv, self._peers, peer, path))
            except PeerError:
                self._give_up(peer.node)
        return remotes

    def _give_up(self, node: NodeId) -> None:
        """A late reply on that connection must not be taken for the answer to another request."""
        self._connections.pop(self._sources.index(node)).close()
        self._sources.remove(node)
