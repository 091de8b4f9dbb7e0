"""Keeps the copies that this device has of other devices' KV pages, and finds pages by name.

A full page is named by a digest of all keys up to its end, so its name is the same on all devices.
Once it is *sealed* it never changes, and a copy of it can be missing but not out of date. Copies
lie outside the tree of pages, where no kernel reads them, until a sequence needs their shards
(coeld.engine.parallel.kv_copies.restore).

The copies of the least recently used conversation are evicted first, from its end. Those of a
conversation in use move to the disk instead (coeld.engine.model.kv_cache.spill).
"""

import math
import threading
import weakref
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from hashlib import sha256
from operator import or_
from typing import Final, Protocol

import numpy as np

from coeld.engine.model.batch import PRIVATE
from coeld.engine.model.kv_cache.page import Copy, Extent, Page, Prefix
from coeld.engine.model.kv_cache.page_format import PageFormat, ShardSet
from coeld.engine.model.limits import Clock
from coeld.sizing.context import PAGE_TOKENS, SpillFault

PIECE_BYTES: Final = 2 << 20
"""Pages are fetched and saved in pieces of at most this size, or of one larger shard."""
COPY_HANDICAP_S: Final = 60.0
"""In eviction a copy counts as this much older than a page. So it never displaces the pages of its
own conversation, nor anything of another that is in use."""
OVERDRAFT_BYTES_MAX: Final = 32 << 20
"""While copies move to the disk, so many bytes of them may exceed the KV cache's limit."""


class Disk(Protocol):
    """Stores pages across restarts; see coeld.engine.model.kv_cache.disk_cache. Only `read` and
    `close` may block."""

    def held(self, prefix: Prefix) -> ShardSet: ...
    def read(self, prefix: Prefix, shards: ShardSet) -> list[Copy]: ...
    def save(self, pages: Mapping[Prefix, ShardSet]) -> None: ...
    def advance(self, epoch: int) -> None: ...
    def close(self, within_s: float) -> None: ...


class Spill(Protocol):
    """Moves copies to the disk; see coeld.engine.model.kv_cache.spill. Only `read` may block."""

    @property
    def is_active(self) -> bool: ...
    @property
    def is_stalled(self) -> bool: ...
    @property
    def fault(self) -> SpillFault: ...
    def start(self) -> bool: ...
    def move(self, path: Sequence[Prefix]) -> bool: ...
    def note_loss(self) -> None: ...
    def read(self, prefix: Prefix, shards: ShardSet) -> list[Copy]: ...
    def close(self) -> None: ...


class CopyStore:
    """Shares the lock of its KV cache, which also makes room for it."""

    def __init__(self, lock: threading.RLock, clock: Clock) -> None:
        self.lock, self._clock = lock, clock
        self.bytes = self.spilled_bytes = 0
        """Count the copies in memory and on the disk."""
        self.spill: Spill | None = None
        self.released: list[Extent] = []
        """These have been dropped, but the disk still has them."""
        self.on_released: Callable[[], None] = lambda: None
        self._with_extents: set[Prefix] = set()
        self._prefixes = weakref.WeakValueDictionary[tuple[PageFormat, bytes], Prefix]()
        self._with_copies: set[Prefix] = set()
        self._by_age: list[Prefix] = []
        """Caches the order of eviction, the next one last; it is empty when that has changed."""

    def child(self, fmt: PageFormat, parent: Prefix | None, keys: list[int]) -> Prefix:
        """Return the prefix that continues `parent` with a page of keys."""
        assert len(keys) == PAGE_TOKENS
        digest = sha256((parent.digest if parent else b"") + array("Q", keys).tobytes()).digest()
        return self._named(fmt, parent, digest, bool(keys[-1] & PRIVATE))

    def path_of(self, fmt: PageFormat, keys: list[int]) -> list[Prefix]:
        """Return the prefixes of all full pages of these keys."""
        path: list[Prefix] = []
        for stop in range(PAGE_TOKENS, len(keys) + 1, PAGE_TOKENS):
            parent = path[-1] if path else None
            path.append(self.child(fmt, parent, keys[stop - PAGE_TOKENS : stop]))
        return path

    def path_named(self, fmt: PageFormat, digests: Sequence[bytes], shared: int) -> list[Prefix]:
        """Return the prefixes that another device names; all after the first `shared` are
        private."""
        known, last = len(digests), None
        while known and (last := self._prefixes.get((fmt, digests[known - 1]))) is None:
            known -= 1
        for index in range(known, len(digests)):
            last = self._named(fmt, last, digests[index], index >= shared)
        return last.path() if last else []

    def conversations(self) -> list[Prefix]:
        """Return the last prefix of each path that has anything here, least recently used first."""
        with self.lock:
            held = [prefix for prefix in self._prefixes.values() if prefix.held]
        inner: set[Prefix] = set()
        for prefix in held:
            while prefix.parent is not None and prefix.parent not in inner:
                inner.add(prefix := prefix.parent)
        return sorted({*held} - inner, key=lambda prefix: prefix.used_s)

    def longest(self) -> list[Prefix]:
        """Return the longest path that has anything in memory."""
        with self.lock:
            held = [prefix for prefix in self._prefixes.values() if prefix.page or prefix.copies]
        return max(held, key=lambda prefix: prefix.index).path() if held else []

    def in_use(self) -> list[Prefix]:
        """Return the prefixes of the conversations in use, first pages first."""
        since_s = self._clock() - COPY_HANDICAP_S
        with self.lock:
            found = [prefix for prefix in self._prefixes.values() if prefix.is_in_use(since_s)]
        return sorted(found, key=lambda prefix: prefix.index)

    def seal(self, prefix: Prefix, page: Page, shards: ShardSet) -> None:
        """Publish complete shards of a page under its name."""
        with self.lock:
            if prefix.page is not None and prefix.page is not page:  # forks can become equal
                prefix.page.unseal()
            prefix.page, page.prefix = page, prefix
            page.creator = -1  # from now on nobody may shorten it
            page.sealed |= shards
            prefix.written_s = max(prefix.written_s, page.written_s)
            self.drop(prefix, page.sealed)

    def touch(self, path: Iterable[Prefix], used_s: float) -> None:
        with self.lock:
            self._by_age = []
            for prefix in path:
                if prefix.used_s < used_s:
                    prefix.used_s = used_s

    def read(self, prefix: Prefix, shards: ShardSet, more: Sequence[Copy] = ()) -> Copy | None:
        """Pack shards from the page, its copies and `more`. Return None if any is missing."""
        with self.lock:
            if not shards or shards & ~reduce(or_, (copy.shards for copy in more), prefix.held):
                return None
            copies = [copy for copy in (*prefix.copies, *more) if copy.shards & shards]
            spans = prefix.format.spans
            found = {at: copy.data[span] for copy in copies for at, span in spans(copy.shards)}
            if page := prefix.page:
                found |= {at: page.shard(at) for at, _span in spans(shards & page.sealed)}
            data = np.concatenate([found[at] for at, _span in spans(shards)])
        return Copy(shards, data, any(copy.gpu for copy in copies))

    def add(self, prefix: Prefix, copy: Copy) -> None:
        with self.lock:
            if copy.shards & ~prefix.held:
                self._by_age, prefix.written_s = [], self._clock()
                self._set(prefix, (*prefix.copies, copy))

    def drop(self, prefix: Prefix, shards: ShardSet) -> None:
        """Free the copies that have no other shards than these."""
        with self.lock:
            self._set(prefix, tuple(copy for copy in prefix.copies if copy.shards & ~shards))

    def readable(self, prefix: Prefix) -> ShardSet:
        """Return the spilled shards of a page, unless the disk has stalled."""
        return prefix.spilled if prefix.spilled and self.spill and not self.spill.is_stalled else 0

    def add_spilled(self, prefix: Prefix, extent: Extent) -> None:
        with self.lock:
            self._set_spilled(prefix, (*prefix.extents, extent))

    def drop_spilled(self, prefix: Prefix, shards: ShardSet) -> None:
        """Free the copies on the disk that have no other shards than these."""
        with self.lock:
            self._set_spilled(prefix, tuple(e for e in prefix.extents if e.shards & ~shards))

    def discard(self, prefix: Prefix, shards: ShardSet) -> None:
        """Free copies that nobody will need, in memory and on the disk."""
        with self.lock:
            self.drop(prefix, shards)
            self.drop_spilled(prefix, shards)

    def evict_spilled(self, size: int, before_s: float) -> None:
        """Free so many bytes on the disk, as far as they were last used before then."""
        with self.lock:
            most = self.spilled_bytes - size
            unused = [p for p in self._with_extents if size > 0 and not p.is_in_use(before_s)]
            for prefix in sorted(unused, key=lambda each: (each.used_s, -each.index)):
                if self.spilled_bytes > most:
                    self._set_spilled(prefix, ())

    # The KV cache calls the following with the lock held.

    def overdraft_bytes(self, limit_bytes: int) -> int:
        """Return how many bytes of copies do not count against a limit at present."""
        if self.spill is None or not self.spill.is_active:
            return 0
        return min(max(PIECE_BYTES, limit_bytes // 4), OVERDRAFT_BYTES_MAX)

    def start_spilling(self, prefix: Prefix | None = None) -> bool:
        """Call it before a copy is lost, by default the oldest. Return whether that has granted an
        overdraft, because its conversation is in use."""
        if not self.spill:
            return False
        if not (prefix or self._oldest()).is_in_use(self._clock() - COPY_HANDICAP_S):
            return False
        self.spill.note_loss()
        return self.spill.start()

    def oldest_s(self) -> float:
        return self._oldest().used_s if self._with_copies else math.inf

    def evict_oldest(self) -> None:
        self._set(self._oldest(), ())

    def evict_last(self, path: Sequence[Prefix]) -> bool:
        """Free the copies of the last page that has any. Return False if none has."""
        if last := next((prefix for prefix in reversed(path) if prefix.copies), None):
            self._set(last, ())
        return last is not None

    def expire(self, before_s: float) -> None:
        """Free the copies of private pages that were last used before then."""
        for prefix in self._with_copies | self._with_extents:
            if prefix.private and prefix.used_s <= before_s:
                self.discard(prefix, prefix.format.all_shards)

    def clear(self, since_s: float = -math.inf) -> None:
        """Free the copies and unseal the pages that were written since then."""
        for prefix in [each for each in self._prefixes.values() if each.written_s >= since_s]:
            self.discard(prefix, prefix.format.all_shards)
            if prefix.page is not None:
                prefix.page.unseal()

    def _named(
        self, fmt: PageFormat, parent: Prefix | None, digest: bytes, private: bool
    ) -> Prefix:
        new = Prefix(fmt, digest, parent, parent.index + 1 if parent else 0, private)
        with self.lock:
            return self._prefixes.setdefault((fmt, digest), new)

    def _oldest(self) -> Prefix:
        while self._by_age and not self._by_age[-1].copies:
            self._by_age.pop()
        if not self._by_age:
            self._by_age = sorted(self._with_copies, key=lambda each: (-each.used_s, each.index))
        return self._by_age[-1]

    def _set(self, prefix: Prefix, copies: tuple[Copy, ...]) -> None:
        self.bytes -= sum(copy.bytes for copy in prefix.copies)
        shards = 0
        for copy in copies:
            self.bytes += copy.bytes
            shards |= copy.shards
        prefix.copies, prefix.copied = copies, shards
        if copies:
            self._with_copies.add(prefix)
        else:
            self._with_copies.discard(prefix)

    def _set_spilled(self, prefix: Prefix, extents: tuple[Extent, ...]) -> None:
        before, prefix.extents = prefix.extents, extents
        prefix.spilled = reduce(or_, (extent.shards for extent in extents), 0)
        self.spilled_bytes += sum(e.bytes for e in extents) - sum(e.bytes for e in before)
        if extents:
            self._with_extents.add(prefix)
        else:
            self._with_extents.discard(prefix)
        if released := {*before} - {*extents}:
            self.released += released
            self.on_released()


def state_pages(fmt: PageFormat) -> int:
    """Return how many consecutive pages hold one checkpoint."""
    return max(1, -(-fmt.window // PAGE_TOKENS))


def resumable_pages(fmt: PageFormat, shards: ShardSet, available: Iterable[ShardSet]) -> int:
    """Return after how many pages `shards` can resume at the latest, given what is `available` of
    each page. That takes all keys and values up to there, and a checkpoint there."""
    best = after_gap = 0
    for count, found in enumerate(available, 1):
        if shards & ~found & ~fmt.state_shards:
            break
        if shards & ~found:
            after_gap = count
        elif not after_gap or count - after_gap >= state_pages(fmt):
            best = count
    return best
