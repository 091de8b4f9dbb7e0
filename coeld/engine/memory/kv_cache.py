"""Implements the paged KV cache of a device, which is also its prefix cache.

A page holds 64 tokens of all layers. It is a sparse mapping: only the layers and shards that this
device computes become memory (coeld.engine.memory.page_layout). Pages form a tree by their keys,
and a sequence pins one path in it. Unpinned pages stay until their memory is needed. Their saved
inputs go first, then the pages, least recently used first.

Keys and values do not depend on who computed them, so a page serves any request, route or group.
Pages only grow: a sequence that differs from a page in the middle continues on a copy.

Each device has its own tree, so ranks and stages report their longest prefix and the scheduler
takes the minimum. A token's key includes a tag. Exact requests share one, requantized layers change
it, and so does a KL budget: approximate pages never serve an exact request. Uncached prompts get a
private tag.
"""

import contextlib
import errno
import mmap
import threading
import time
from collections.abc import Sequence
from math import prod
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from coeld.engine.batch import PRIVATE
from coeld.engine.memory.page_layout import (
    OS_PAGE,
    PageLayout,
    ShardOrder,
    Shards,
    Share,
    os_pages,
    page_mask,
)
from coeld.errors import CacheFull
from coeld.sizing.context import PAGE_TOKENS as PAGE_TOKENS
from coeld.sizing.facts import buffer_bytes
from coeld.store.manifest import Manifest

NO_RESERVE: Final = 0x4000
"""This is MAP_NORESERVE of Linux."""
ORPHAN_S: Final = 120.0
"""Unpinned private pages wait this long for their request to resume."""


class Page:
    """Holds the keys and values of up to 64 tokens, as a node in the tree of prefixes."""

    def __init__(self, order: ShardOrder, parent: "Page | None", keys: list[int]) -> None:
        self.order, self.parent, self.keys = order, parent, keys
        self.layout = layout = order.layout
        self.children: list[Page] = []
        self.users: list[int] = []
        """These sequences pin it."""
        self.creator = -1
        """Only this sequence may shorten it: the one that made it, until another looks it up."""
        self.mapping = sparse(layout.bytes)
        self.memory = np.frombuffer(self.mapping, np.uint8).reshape(-1, OS_PAGE)
        self.filled = np.frombuffer(self.mapping, np.int32, prod(layout.slots)).reshape(
            layout.slots
        )
        """The kernels count here, by layer, the tokens of each shard and then of the saved
        inputs."""
        self.for_kernels = self.memory.ctypes.data, order.offsets.ctypes.data
        """This is a Page of layers.h."""
        self.resident = 0

    @property
    def bytes(self) -> int:
        return self.resident.bit_count() * OS_PAGE

    def usable(self, share: Share, keys: Sequence[int]) -> int:
        """Return how many of these keys it has for a rank, or can rebuild from saved inputs."""
        matching = common_prefix(self.keys, keys)
        return matching and self.present(share.shards, matching)

    def present(self, shards: Shards, tokens_max: int) -> int:
        counts = np.maximum(self.filled[:, :-1], self.filled[:, -1:])
        return int(counts.min(initial=tokens_max, where=shards))


class BlockTable:
    """Lists the pages of one sequence on one rank."""

    def __init__(self, number: int, share: Share, root: Page, guest: bool) -> None:
        self.number, self.share, self.root, self.guest = number, share, root, guest
        self.pages: list[Page] = []
        self.addresses: NDArray[np.int64] = np.zeros(0, np.int64)
        self.length = 0
        self.rebuild = True
        """No pass has yet rebuilt the keys and values that exist only as saved inputs."""
        self.recurrent = 0, 0
        """Holds the addresses `live` and `keep` of a Segment in layers.h."""

    @property
    def last(self) -> Page:
        return self.pages[-1] if self.pages else self.root


class StoredPage(NamedTuple):
    """Holds a page as the disk cache returns it."""

    order: ShardOrder
    resident: int
    memory: NDArray[np.uint8]
    """Holds the contents of the resident OS pages."""


class Disk(Protocol):
    """Stores pages across restarts; see coeld.engine.memory.disk_cache."""

    def reused(self, page: Page) -> None: ...
    def read(self, parent: Page, keys: list[int]) -> StoredPage | None: ...


class KVCache:
    """Allocates, finds and evicts pages. It is thread-safe, but a block table belongs to one
    thread."""

    def __init__(self, manifest: Manifest) -> None:
        exact = manifest.kv_bits == 32
        self.layouts = {bits: PageLayout(manifest, 32 if exact else bits) for bits in (8, 16)}
        self.has_state = bool(self.layouts[16].state_mask)
        """Recurrent and sliding-window layers have a state, and resume only at some positions."""
        self.bytes = 0
        self.limit_bytes = self.cached_bytes_max = 1 << 62
        """The first limits all pages; above the second, unpinned pages are evicted."""
        self.disk: Disk | None = None
        self._headroom_bytes = buffer_bytes(manifest.shape)
        """New pages leave this much address space to the rest of the process."""
        self._roots: dict[PageLayout, Page] = {}
        self._tables: set[BlockTable] = set()
        self._unpinned: dict[Page, float] = {}
        """Maps pages to the time of their release, oldest first. Children come before their parent,
        so the first is a leaf."""
        self._lock = threading.RLock()

    def open(
        self, number: int, share: Share, keys: list[int], guest: bool, limit: int | None = None
    ) -> BlockTable:
        """Pin the longest cached prefix of `keys`, of at most `limit` tokens. Raises CacheFull."""
        keys = keys[:limit]
        with self._lock:
            if share.layout not in self._roots:
                self._roots[share.layout] = self._map(share.order, None, [])
            table = BlockTable(number, share, self._roots[share.layout], guest)
            self._tables.add(table)
        while table.length == len(table.pages) * PAGE_TOKENS < len(keys):
            wanted = keys[table.length : table.length + PAGE_TOKENS]
            stored = self._take_stored(table, wanted)
            if not stored and not self._take_cached(table, wanted):
                break
        return table

    def extend(self, table: BlockTable, position: int, keys: list[int], draft: int = 0) -> None:
        """Make room for tokens from `position` on, in place of any there. The last `draft` ones may
        be replaced by the next call. Raises CacheFull."""
        assert position <= table.length
        with self._lock:
            self._shorten(table, -(-position // PAGE_TOKENS))
            for page in table.pages if table.rebuild else ():
                self._populate(page, table.share.within(page.order).kv)
            table.length = position
            while table.length < position + len(keys):
                done, offset = table.length - position, table.length % PAGE_TOKENS
                some = keys[done : done + PAGE_TOKENS - offset]
                page = self._page_for(table, offset, some)
                self._populate(page, table.share.within(page.order).kv | table.share.saved)
                table.length += len(some)
            table.addresses = np.array([page.for_kernels for page in table.pages], np.int64)

    def receive(self, table: BlockTable, position: int, keys: list[int]) -> None:
        """Make room for tokens whose saved inputs another rank sends, before the first pass."""
        self.extend(table, position, keys)

    def drop_spare(self, table: BlockTable) -> None:
        """Free saved inputs, and the shards of earlier routes, unless another sequence may need
        them."""
        with self._lock:
            while self._evict_saved():  # the sequence may yet extend into such a page
                pass
            for page in (page for page in table.pages if {*page.users} == {table.number}):
                share = table.share.within(page.order)
                self._free_saved(page)
                page.filled[:, :-1] *= share.shards | share.stateful
                for index in os_pages(page.resident & ~share.kv & ~share.state).tolist():
                    self._free(page, index * OS_PAGE, (index + 1) * OS_PAGE)

    def release(self, table: BlockTable, ended: bool = False) -> None:
        """Unpin its pages. Private ones go if the sequence has `ended`."""
        with self._lock:
            self._tables.discard(table)
            while table.pages:
                page = self._unpin(table)
                if ended and page.keys[0] & PRIVATE:
                    self._remove_unused(page)

    def trim(self, spare_bytes: int = 0) -> None:
        """Evict until so many bytes are free within the limits, or all pages are pinned."""
        with self._lock:
            most = min(self.limit_bytes, self.cached_bytes_max) - spare_bytes
            while self.bytes > most and (self._evict_saved() or self._evict()):
                pass

    def expire(self) -> None:
        """Drop the private pages of requests that have not come back."""
        with self._lock:
            for page, since_s in list(self._unpinned.items()):
                if page.keys[0] & PRIVATE and time.monotonic() - since_s >= ORPHAN_S:
                    self._remove_unused(page)

    def flush(self) -> None:
        """Nothing that is cached now will be found again."""
        with self._lock:
            self._roots.clear()
            self.trim(self.limit_bytes)

    def pinned_bytes(self, guests_only: bool = False) -> int:
        with self._lock:
            tables = (table for table in self._tables if table.guest or not guests_only)
            return sum(page.bytes for page in {page for table in tables for page in table.pages})

    def _evict_saved(self) -> bool:
        """Free the saved inputs that were used least recently. Return False if all are in use."""
        page = next((one for one in self._unpinned if one.resident & one.layout.saved_mask), None)
        if page is None:
            return False
        if page.layout.persistent:
            self._free_saved(page)
        else:
            self._remove(page)
        return True

    def _free_saved(self, page: Page) -> None:
        page.filled[:, -1] = 0
        self._free(page, page.layout.saved, page.layout.bytes)

    def _evict(self) -> bool:
        """Free what was used least recently. Return False if all is in use."""
        if oldest := next(iter(self._unpinned), None):
            self._remove(oldest)
        return oldest is not None

    def _free(self, page: Page, first: int, stop: int) -> None:
        page.mapping.madvise(mmap.MADV_DONTNEED, first, stop - first)
        self.bytes -= page.bytes
        page.resident &= ~page_mask(first, stop - first)
        self.bytes += page.bytes

    def _take_cached(self, table: BlockTable, keys: list[int]) -> bool:
        with self._lock:
            found = [(page.usable(table.share, keys), page) for page in table.last.children]
            tokens, page = max(found, key=_preference, default=(0, None))
            if page is None or not tokens:
                return False
            self._pin(table, page)
            table.length += tokens
            page.creator = -1
        if self.disk is not None and tokens == PAGE_TOKENS and _may_persist(table, keys):
            self.disk.reused(page)
        return True

    def _take_stored(self, table: BlockTable, keys: list[int]) -> bool:
        """Load a full page that is on disk but not in memory."""
        if self.disk is None or len(keys) < PAGE_TOKENS or not _may_persist(table, keys):
            return False
        with self._lock:
            if any(page.keys == keys for page in table.last.children):
                return False
        if (stored := self.disk.read(table.last, keys)) is None:
            return False
        with self._lock, contextlib.suppress(CacheFull):
            self._reserve(stored.memory.nbytes)
            page = self._new_page(table, stored.order, table.last, keys)
            self._pin(table, page)
            self._populate(page, stored.resident)
            page.memory[os_pages(stored.resident)] = stored.memory
            page.creator = -1
            table.length += page.usable(table.share, keys)
            return True
        return False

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
            copied = old.resident if old.layout.window else old.resident & ~old.layout.state_mask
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
        while not _can_map(order.layout.bytes + self._headroom_bytes):
            if not self._unpinned:
                raise CacheFull(
                    f"the KV cache is out of address space at {self.bytes / 1e6:.0f} MB"
                )
            self._remove(next(iter(self._unpinned)))
        return Page(order, parent, keys)

    def _reserve(self, size: int) -> None:
        self.trim(size)
        if self.bytes + size > self.limit_bytes:
            raise CacheFull(f"the KV cache is full at {self.bytes / 1e6:.0f} MB")

    def _populate(self, page: Page, wanted: int) -> None:
        """Touch the memory now, so that `bytes` is what the system sees. Raises CacheFull."""
        if new := wanted & ~page.resident:
            self._reserve(new.bit_count() * OS_PAGE)
            page.memory[os_pages(new), 0] = 0
            page.resident |= new
            self.bytes += new.bit_count() * OS_PAGE

    def _pin(self, table: BlockTable, page: Page) -> None:
        self._unpinned.pop(page, None)
        page.users.append(table.number)
        table.pages.append(page)

    def _unpin(self, table: BlockTable) -> Page:
        page = table.pages.pop()
        page.users.remove(table.number)
        if not page.users:
            self._unpinned[page] = time.monotonic()
        return page

    def _remove_unused(self, page: Page) -> None:
        if not page.users and not page.children:
            self._remove(page)

    def _remove(self, page: Page) -> None:
        assert page.parent is not None
        del self._unpinned[page]
        page.parent.children.remove(page)
        self.bytes -= page.bytes


def _may_persist(table: BlockTable, keys: list[int]) -> bool:
    return table.share.layout.persistent and not keys[-1] & PRIVATE


def _preference(found: tuple[int, Page]) -> tuple[int, int]:
    """Among pages with equally many usable tokens, prefer the one whose recurrent layers can replay
    most."""
    tokens, page = found
    return tokens, int(page.filled[:, -1].max(initial=0, where=page.layout.stateful))


def common_prefix(one: Sequence[int], other: Sequence[int]) -> int:
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return len(one) if one == other else next(differing, min(len(one), len(other)))


def _agree(one: list[int], other: list[int]) -> bool:
    return one[: len(other)] == other[: len(one)]


def _can_map(size: int) -> bool:
    try:
        sparse(size).close()
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        return False
    return True


def sparse(size: int) -> mmap.mmap:
    """Return zeros that become memory only where they are written. Huge pages would defeat that."""
    pages = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | NO_RESERVE)
    with contextlib.suppress(OSError):  # a kernel without huge pages
        pages.madvise(mmap.MADV_NOHUGEPAGE)
    return pages


def sparse_array(shape: tuple[int, ...], dtype: Any) -> NDArray[Any]:
    return np.frombuffer(sparse(np.dtype(dtype).itemsize * prod(shape)), dtype).reshape(shape)
