"""Implements the paged KV cache of a device, which is also its prefix cache.

A page holds 64 tokens of all layers. It is a sparse mapping: only the layers and shards that this
device computes become memory (coeld.engine.model.kv_cache.page_format). Pages form a tree by their
keys, and a sequence pins one path in it. Unpinned pages stay until their memory is needed, and then
go least recently used first. The copies of other devices' pages
(coeld.engine.model.kv_cache.copies) share that memory.

Keys and values do not depend on who computed them, so a page serves any request, route or group.
Pages only grow: a sequence that differs from a page in the middle continues on a copy.

Each device has its own tree, so ranks and stages report their longest prefix and the scheduler
takes the minimum. A token's key includes a tag. Exact requests share one, which requantized layers,
the back end "onnxruntime" and a KL budget each change: such pages never serve an exact request.
Uncached prompts get a private tag. The tags of the first page also depend on the client, so clients
share no page, copy or file.
"""

import math
import mmap
import threading
import time
from collections.abc import Callable, Sequence
from functools import reduce
from operator import or_
from typing import Final

import numpy as np

from coeld.engine.model.batch import PRIVATE
from coeld.engine.model.kv_cache.copies import COPY_HANDICAP_S, CopyStore, Disk
from coeld.engine.model.kv_cache.epochs import Returns, detach
from coeld.engine.model.kv_cache.page import BlockTable, Copy, Page, Prefix, can_map
from coeld.engine.model.kv_cache.page_format import (
    OS_PAGE,
    PageFormat,
    ShardOrder,
    ShardSet,
    Share,
    os_pages,
    page_mask,
)
from coeld.engine.model.limits import Clock
from coeld.errors import CacheFull
from coeld.ids import NodeId
from coeld.sizing.context import PAGE_TOKENS as PAGE_TOKENS
from coeld.sizing.facts import buffer_bytes
from coeld.store.manifest import Manifest

ORPHAN_S: Final = 120.0
"""Unpinned private pages wait this long for their request to resume."""
SAVED_PAGES_MIN: Final = 4
"""The pages of a shorter prompt go to the disk cache only when they are used again."""


class KVCache:
    """Allocates, finds and evicts pages. It is thread-safe, but a block table belongs to one
    thread."""

    def __init__(self, manifest: Manifest, clock: Clock = time.monotonic) -> None:
        self.clock = clock
        exact = manifest.kv_bits == 32
        self.formats = {bits: PageFormat(manifest, 32 if exact else bits) for bits in (8, 16)}
        self.has_state = bool(self.formats[16].state_mask)
        """Recurrent and sliding-window layers have a state, and resume only at some positions."""
        self._page_bytes = 0
        self.limit_bytes = self.cached_bytes_max = 1 << 62
        """The first limits all pages; above the second, unpinned pages are evicted."""
        self.kept_bytes = 0
        """This much stays cached within `limit_bytes`; see coeld.engine.serving.budget."""
        self.computed_shards = self.formats[16].all_shards
        """By its route table, this device computes these."""
        self.on_open: Callable[[], None] = lambda: None
        """It is called before a sequence is admitted, and may change the limits."""
        self.disk: Disk | None = None
        self._headroom_bytes = buffer_bytes(manifest.shape)
        """New pages leave this much address space to the rest of the process."""
        self._roots: dict[PageFormat, Page] = {}
        self._tables: set[BlockTable] = set()
        self._unpinned: dict[Page, float] = {}
        """Maps pages to the time of their release, oldest first. Children come before their parent,
        so the first is a leaf."""
        self._lock = threading.RLock()
        self.copies = CopyStore(self._lock, clock)
        self.returns = Returns()
        self.epoch = 0
        """Counts the flushes of the swarm's caches. Only devices in one epoch exchange copies."""
        self.is_copied = False
        """Devices of this swarm copy their pages to each other."""
        self.has_gpu_copies = False
        """Some pages were restored from copies that a GPU may have computed."""
        self.on_sealed: Callable[[BlockTable, bool], None] = lambda _table, _ended: None
        """It is called when a sequence has sealed pages, and with True when it has ended."""

    @property
    def bytes(self) -> int:
        return self._page_bytes + self.copies.bytes

    @property
    def tables(self) -> list[BlockTable]:
        with self._lock:
            return [*self._tables]

    @property
    def needed_shards(self) -> ShardSet:
        """Return the shards that this device computes, also for a device that has just failed."""
        return reduce(or_, (each.share.all_shards for each in self.tables), self.computed_shards)

    def open(
        self,
        number: int,
        share: Share,
        keys: list[int],
        guest: bool,
        limit: int | None = None,
        tenant: int = 0,
    ) -> BlockTable:
        """Pin the longest cached prefix of `keys`, of at most `limit` tokens. Raises CacheFull."""
        table = self._new_table(number, share, guest, tenant)
        table.prompt_pages, keys = len(keys) // PAGE_TOKENS, keys[:limit]
        while table.length == len(table.pages) * PAGE_TOKENS < len(keys):
            wanted = keys[table.length : table.length + PAGE_TOKENS]
            if not self._take_cached(table, wanted):
                break
        return table

    def admit(self, table: BlockTable, tokens: int) -> None:
        """Raises CacheFull unless so many tokens of an open sequence can ever fit."""
        table.wanted_pages = -(-tokens // PAGE_TOKENS)
        self.on_open()
        if table.wanted_pages * table.share.kv.bit_count() * OS_PAGE > self.limit_bytes:
            raise CacheFull(f"the KV cache is limited to {self.limit_bytes / 1e6:.0f} MB")

    def keep_resumable(self, table: BlockTable, ends: Sequence[int]) -> None:
        """Let other sequences resume shortly before these positions. Without a state they can
        resume anywhere."""

    def extend(self, table: BlockTable, position: int, keys: list[int], draft: int = 0) -> None:
        """Make room for tokens from `position` on, in place of any there. The last `draft` ones may
        be replaced by the next call. Raises CacheFull."""
        assert position <= table.length
        with self._lock:
            self._shorten(table, -(-position // PAGE_TOKENS))
            del table.sealed[position // PAGE_TOKENS :]
            table.length = position
            while table.length < position + len(keys):
                done, offset = table.length - position, table.length % PAGE_TOKENS
                some = keys[done : done + PAGE_TOKENS - offset]
                page = self._page_for(table, offset, some)
                self._populate(page, table.share.within(page.order).kv)
                table.length += len(some)
            table.addresses = np.array([page.for_kernels for page in table.pages], np.int64)

    def seal(self, table: BlockTable, tokens: int) -> None:
        """Let the full pages among a sequence's first `tokens` be copied. These tokens must be
        final: no drafts, and computed by passes that have succeeded."""
        if tokens // PAGE_TOKENS <= len(table.sealed):
            return
        with self._lock:
            if not self._is_current(table):
                return
            saved = {}
            for index in range(len(table.sealed), tokens // PAGE_TOKENS):
                page, parent = table.pages[index], table.sealed[-1] if index else None
                table.sealed.append(self.copies.child(page.format, parent, page.keys))
                table.sealed[-1].tenant = table.tenant
                shards = page.complete & self._worth_copying(table, index)
                if table.prompt_pages >= SAVED_PAGES_MIN or page.sealed & shards:
                    saved[table.sealed[-1]] = shards & ~self._temporary(table, page)
                self.copies.seal(table.sealed[-1], page, shards)
            if self.disk and saved and not (table.sealed[-1].private or self.has_gpu_copies):
                self.disk.save(saved)
            self.copies.touch(table.sealed, self.clock())
        self.on_sealed(table, False)

    def on_disk(self, prefix: Prefix) -> ShardSet:
        return self.copies.readable(prefix) | (self.disk.held(prefix) if self.disk else 0)

    def read(self, prefix: Prefix, shards: ShardSet) -> Copy | None:
        """Pack shards from memory, or else from disk, which may block for any time. Return None if
        any is missing."""
        with self._lock:  # first, because they may move to the disk meanwhile
            found = [*filter(None, [self.copies.read(prefix, shards & prefix.held)])]
        for source in self.copies.spill, self.disk:
            if source and (lacking := shards & ~reduce(or_, (each.shards for each in found), 0)):
                found += source.read(prefix, lacking)
        is_exact = len(found) == 1 and found[0].shards == shards
        return found[0] if is_exact else self.copies.read(prefix, shards, found)

    def store(self, path: Sequence[Prefix], index: int, copy: Copy, epoch: int) -> bool:
        """Keep another device's copy of the page `path[index]`. Return False if there is no room:
        it displaces only later copies of its path, and what was used long before."""
        before_s = path[index].used_s - COPY_HANDICAP_S
        with self._lock:
            if epoch != self.epoch:
                return False
            while self.excess_bytes(copy.bytes) > 0:
                if self.copies.bytes + copy.bytes <= self._overdraft_bytes():
                    break
                if min(self._oldest_s(), self.copies.oldest_s()) < before_s:
                    self._evict(copy.bytes)
                    continue
                is_granted = self.copies.start_spilling(path[index])
                if not (is_granted or self.copies.evict_last(path[index + 1 :])):
                    return False
            self.copies.add(path[index], copy)
        return True

    def pin_pages(self, opened: BlockTable, keys: list[int]) -> BlockTable:
        """Pin an open sequence's full pages in a second table, whatever their shards, for
        `restore`. Raises CacheFull."""
        with self._lock:
            table = self._new_table(opened.number, opened.share, opened.guest, opened.tenant)
            for stop in range(PAGE_TOKENS, len(keys) + 1, PAGE_TOKENS):
                wanted = keys[stop - PAGE_TOKENS : stop]
                found = [page for page in table.last.children if page.keys == wanted]
                if not found:
                    break
                self._pin(table, max(found, key=lambda page: page.prefix is not None))
        return table

    def restore(
        self, table: BlockTable, prefix: Prefix, keys: list[int], copies: Sequence[Copy]
    ) -> None:
        """Move copies into a page of the table, or into its next one. Raises CacheFull."""
        with self._lock:
            if not self._is_current(table):
                return
            if prefix.index == len(table.pages):
                self._populate(self._page_for(table, 0, keys), page_mask(0, prefix.format.blocks))
            page = table.pages[prefix.index]
            for copy in copies:
                self.copies.drop(prefix, copy.shards)
                self._populate(page, page.order.mask(page.format.as_array(copy.shards)))
                page.write(copy)
                self.copies.seal(prefix, page, copy.shards)
                self.has_gpu_copies |= copy.gpu

    def hold_checkpoint(self, table: BlockTable, index: int) -> None:
        """Keep the state in a page of a table from `pin_pages`, until that is released."""

    def drop(self, prefix: Prefix, shards: ShardSet) -> None:
        """Free these shards of a page and their copies, unless a sequence uses them."""
        with self._lock:
            self.copies.drop(prefix, shards)
            if prefix.page is not None:
                self._drop_unused(prefix.page, shards)

    def release(self, table: BlockTable, ended: bool = False) -> None:
        """Unpin its pages. Private ones go if the sequence has `ended`."""
        with self._lock:
            self._tables.discard(table)
            while table.pages:
                page = self._unpin(table)
                if ended and page.keys[0] & PRIVATE:
                    self._remove_unused(page)
            for prefix in table.sealed:
                if ended and prefix.private:
                    self.copies.discard(prefix, prefix.format.all_shards)
            if ended and table.sealed:  # locked, so that it is never seen released but unreported
                self.on_sealed(table, True)

    def trim(self, spare_bytes: int = 0) -> None:
        """Evict until so many bytes are free within the limits, or all pages are pinned."""
        with self._lock:
            while self.excess_bytes(spare_bytes) > 0 and self._evict():
                pass

    def excess_bytes(self, spare_bytes: int = 0) -> int:
        """Return how much must be evicted for so many bytes to be free within the limits."""
        cached_max = self.cached_bytes_max - spare_bytes
        cached_max = max(cached_max, self.kept_bytes or cached_max)
        return self._counted_bytes() - min(self.limit_bytes - spare_bytes, cached_max)

    def expire(self) -> None:
        """Drop the private pages of requests that have not come back."""
        with self._lock:
            for page, since_s in list(self._unpinned.items()):
                if page.keys[0] & PRIVATE and self.clock() - since_s >= ORPHAN_S:
                    self._remove_unused(page)
            self.copies.expire(self.clock() - ORPHAN_S)

    def flush(self, culprit: NodeId | None = None) -> None:
        """Nothing that `culprit`, or by default any device, may have got wrong will be found again:
        neither here, nor on any device that learns of the new epoch."""
        self.advance(self.returns.next_epoch(self.epoch, culprit))

    def advance(self, epoch: int) -> None:
        """Forget pages and copies if this epoch is newer; see
        coeld.engine.model.kv_cache.epochs."""
        with self._lock:
            if epoch > self.epoch:
                since_s = self.returns.take_cutoff_s(self.epoch, epoch)
                if since_s == -math.inf:
                    self._roots.clear()
                kept = detach(self._roots.values(), self._tables, since_s)
                self.copies.clear(since_s)
                if self.disk is not None:
                    self.disk.advance(epoch)
                self.epoch = epoch
                for page in [*self._unpinned]:
                    if page not in kept:
                        self._remove_unused(page)

    def pinned_bytes(self, guests_only: bool = False) -> int:
        with self._lock:
            tables = (table for table in self._tables if table.guest or not guests_only)
            return sum(page.bytes for page in {page for table in tables for page in table.pages})

    def _new_table(self, number: int, share: Share, guest: bool, tenant: int) -> BlockTable:
        with self._lock:
            if share.format not in self._roots:
                self._roots[share.format] = self._map(share.order, None, [])
            table = BlockTable(number, share, self._roots[share.format], guest, tenant)
            self._tables.add(table)
        return table

    def _is_current(self, table: BlockTable) -> bool:
        """Return whether it was opened in this epoch."""
        return table.root is self._roots.get(table.share.format)

    def _worth_copying(self, table: BlockTable, index: int) -> ShardSet:
        return table.share.all_shards

    def _temporary(self, table: BlockTable, page: Page) -> ShardSet:
        """Return the shards of a page that the sequence frees when it moves on."""
        return 0

    def _drop_unused(self, page: Page, shards: ShardSet) -> None:
        users = (table for table in self._tables if table.number in page.users)
        used = reduce(or_, (table.share.all_shards for table in users), 0)
        if not shards & ~used:
            return
        for index in os_pages(page.drop(shards & ~used, used)).tolist():
            self._free(page, index * OS_PAGE, (index + 1) * OS_PAGE)

    def _free_saved(self, page: Page) -> None:
        page.filled[:, -1] = 0
        self._free(page, page.format.saved, page.format.bytes)

    def _overdraft_bytes(self) -> int:
        return self.copies.overdraft_bytes(self.limit_bytes)

    def _counted_bytes(self) -> int:
        return self._page_bytes + max(0, self.copies.bytes - self._overdraft_bytes())

    def _oldest_s(self) -> float:
        return next(iter(self._unpinned.values()), math.inf)

    def _evict(self, copy_bytes: int = 0) -> bool:
        """Free what was used least recently, except copies that fit the overdraft with so many more
        bytes. Return False if all is in use."""
        is_older = self.copies.oldest_s() - COPY_HANDICAP_S < self._oldest_s()
        if not is_older or self.copies.bytes + copy_bytes <= self._overdraft_bytes():
            return self._evict_own()
        if not self.copies.start_spilling():
            self.copies.evict_oldest()
        return True

    def _evict_own(self) -> bool:
        if oldest := next(iter(self._unpinned), None):
            self._remove(oldest)
        return oldest is not None

    def _free(self, page: Page, first: int, stop: int) -> None:
        page.mapping.madvise(mmap.MADV_DONTNEED, first, stop - first)
        self._page_bytes -= page.bytes
        page.resident &= ~page_mask(first, stop - first)
        self._page_bytes += page.bytes

    def _take_cached(self, table: BlockTable, keys: list[int]) -> bool:
        with self._lock:
            found = [(page.usable(table.share, keys), page) for page in table.last.children]
            tokens, page = max(found, key=_preference, default=(0, None))
            if page is None or not tokens:
                return False
            self._pin(table, page)
            table.length += tokens
            page.creator = -1
        return True

    def _page_for(self, table: BlockTable, offset: int, keys: list[int]) -> Page:
        """Return the table's last page, once that has these keys from `offset` on."""
        if offset == 0:
            found = (page for page in table.last.children if _agree(page.keys, keys))
            page = next(found, None) or self._new_page(
                table, table.share.order, table.last, keys[:1]
            )
            self._pin(table, page)
        elif not _agree(table.last.keys[offset:], keys):
            self._fork(table, offset)
        page = table.last
        page.keys += keys[len(page.keys) - offset :]
        return page

    def _fork(self, table: BlockTable, offset: int) -> None:
        """Make the table's last page end at `offset`: in place if only this sequence knows it."""
        page = old = table.last
        if old.creator != table.number or {*old.users} != {table.number} or old.children:
            assert old.parent is not None
            copied = old.resident if old.format.window else old.resident & ~old.format.state_mask
            self._reserve(copied.bit_count() * OS_PAGE)
            page = self._new_page(table, old.order, old.parent, old.keys[:offset])
            self._populate(page, copied)
            for index in os_pages(copied):
                page.memory[index] = old.memory[index]
            self._unpin(table)
            self._pin(table, page)
        del page.keys[offset:]
        np.minimum(page.filled, offset, out=page.filled)

    def _shorten(self, table: BlockTable, pages: int) -> None:
        """Pages that the sequence itself has created hold nothing but rejected draft tokens."""
        while len(table.pages) > pages:
            page = self._unpin(table)
            if page.creator == table.number:
                self._remove_unused(page)

    def _new_page(
        self, table: BlockTable, order: ShardOrder, parent: Page, keys: list[int]
    ) -> Page:
        page = self._map(order, parent, keys)
        page.creator = table.number
        parent.children.append(page)
        return page

    def _map(self, order: ShardOrder, parent: Page | None, keys: list[int]) -> Page:
        """Create a page, evicting others if addresses run out before memory does: a page maps up to
        88 MB, and a Raspberry Pi 4 has 512 GB of addresses. Raises CacheFull."""
        while not can_map(order.format.bytes + self._headroom_bytes):
            if not self._unpinned:
                raise CacheFull(
                    f"the KV cache is out of address space at {self.bytes / 1e6:.0f} MB"
                )
            self._remove(next(iter(self._unpinned)))
        return Page(order, parent, keys)

    def _reserve(self, size: int) -> None:
        """The last to go are the shards that pinned pages still have of earlier routes."""
        self.trim(size)
        for page in (page for table in self._tables for page in reversed(table.pages)):
            if self._counted_bytes() + size <= self.limit_bytes:
                return
            self._drop_unused(page, page.format.all_shards)
        if self._counted_bytes() + size > self.limit_bytes:
            raise CacheFull(f"the KV cache is full at {self.bytes / 1e6:.0f} MB")

    def _populate(self, page: Page, wanted: int) -> None:
        """Touch the memory now, so that `bytes` is what the system sees. Raises CacheFull."""
        page.written_s = self.clock()
        while new := wanted & ~page.resident:
            self._reserve(new.bit_count() * OS_PAGE)
            if wanted & ~page.resident != new:  # a part of this very page was evicted
                continue
            page.memory[os_pages(new), 0] = 0
            page.resident |= new
            self._page_bytes += new.bit_count() * OS_PAGE

    def _pin(self, table: BlockTable, page: Page) -> None:
        self._unpinned.pop(page, None)
        page.users.append(table.number)
        table.pages.append(page)

    def _unpin(self, table: BlockTable) -> Page:
        page = table.pages.pop()
        page.users.remove(table.number)
        if not page.users:
            self._unpinned[page] = self.clock()
        return page

    def _remove_unused(self, page: Page) -> None:
        if not page.users and not page.children:
            self._remove(page)

    def _remove(self, page: Page) -> None:
        assert page.parent is not None
        del self._unpinned[page]
        page.parent.children.remove(page)
        page.unseal()
        self._page_bytes -= page.bytes


def _preference(found: tuple[int, Page]) -> tuple[int, bool, int]:
    """Among pages with equally many usable tokens, prefer a sealed one, and then the one whose
    recurrent layers can replay most."""
    tokens, page = found
    replayable = int(page.filled[:, -1].max(initial=0, where=page.format.stateful))
    return tokens, page.prefix is not None, replayable


def _agree(one: list[int], other: list[int]) -> bool:
    return one[: len(other)] == other[: len(one)]
