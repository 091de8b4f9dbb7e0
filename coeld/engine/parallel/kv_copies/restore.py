"""Fills the pages that a rank lacks from copies.

A standby restores the copies that it has in memory when it opens a sequence. Copies that are
anywhere else come through coeld.engine.parallel.kv_copies.fetcher.
"""

from collections.abc import Sequence

from coeld.engine.model.kv_cache.copies import resumable_pages, state_pages
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.model.kv_cache.page import BlockTable, Copy, Prefix
from coeld.engine.model.kv_cache.page_format import ShardSet


class Restorer:
    """Pins the full pages of an open sequence until `close`. Its methods raise CacheFull."""

    def __init__(self, kv: KVCache, opened: BlockTable, keys: list[int]) -> None:
        self._kv, self._keys, self._share = kv, keys, opened.share
        self.path = kv.copies.path_of(opened.share.format, keys)
        kv.copies.touch(self.path, kv.clock())
        self._table = kv.pin_pages(opened, keys)

    def available(self) -> list[ShardSet]:
        """Return the shards of each page that are in this device's memory."""
        return [self._complete(prefix) | prefix.copied for prefix in self.path]

    def lacking(self, prefix: Prefix, pages: int) -> ShardSet:
        """Return the shards that a page still needs for the sequence to resume after `pages`."""
        fmt, shards = self._share.format, self._share.all_shards & ~self._complete(prefix)
        return shards & ~fmt.state_shards if prefix.index < pages - state_pages(fmt) else shards

    def add_local(self, prefix: Prefix, pages: int) -> None:
        """Also protect the checkpoint after `pages`, which other pages would displace."""
        lacking = self.lacking(prefix, pages)
        self.add(prefix, [copy for copy in prefix.copies if copy.shards & lacking])
        if prefix.index >= pages - state_pages(self._share.format):
            self._kv.hold_checkpoint(self._table, prefix.index)

    def add(self, prefix: Prefix, copies: Sequence[Copy]) -> None:
        """Move copies into a page. No page before it may be skipped."""
        start = prefix.index * PAGE_TOKENS
        self._kv.restore(self._table, prefix, self._keys[start : start + PAGE_TOKENS], copies)

    def restore_local(self, cached_pages: int) -> bool:
        """Use this device's copies if they lead beyond `cached_pages`. Return whether they do."""
        pages = resumable_pages(self._share.format, self._share.all_shards, self.available())
        if pages <= cached_pages:
            return False
        for prefix in self.path[:pages]:
            self.add_local(prefix, pages)
        return True

    def close(self) -> None:
        self._kv.release(self._table)

    def _complete(self, prefix: Prefix) -> ShardSet:
        pages = self._table.pages
        return pages[prefix.index].complete if prefix.index < len(pages) else 0
