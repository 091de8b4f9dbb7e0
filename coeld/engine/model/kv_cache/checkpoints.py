"""Implements the KV cache of a model that can resume only at some positions: it has recurrent
layers, whose state cannot be cut back, or sliding-window layers.

A running sequence has a *live* state of its own. A page may hold a *checkpoint*, the state after
its last token, and the *saved inputs* of the recurrent layers, which the kernels replay at a
fraction of the cost of a prefill (native/operators/recurrent.h). A sequence can resume wherever
a checkpoint is followed by saved inputs without a gap. Checkpoints are taken

- before the prompt's last tokens, which chat templates rewrite in the next turn;
- shortly before the ends of the tools and the system prompt, which other conversations share;
- where the prompt leaves a cached prefix;
- at intervals, as far as they take at most half as much memory as keys and values;
- at the latest full page, replacing the one before: for the next turn, and for failures.

Those that no sequence needs are evicted like pages, least recently used first. In a swarm a few
replaced checkpoints stay for a while: after a loss, all devices go back to the last one whose copy
had arrived. Where copies can spill to disk, one of them stays even beyond the limit, so that a
conversation that fills all memory is still protected. A checkpoint at the end of a running prompt
moves to the disk when it is evicted, if the spiller has room for it. Otherwise the next turn
depends on the one device that has its copy.

The state of a sliding-window layer is the keys and values in its window, so a checkpoint spans
several pages. What lies behind the window and in no checkpoint is evicted before any page.

This one mechanism serves the next turn, accepted drafts, preemption and failover. Stages and ranks
open a sequence again until they agree on a position (`batch.agreed`).

Tokens go through a recurrence one after the other, so its bits do not depend on the chunks. A live
state never includes draft tokens.
"""

import math
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.batch import PRIVATE
from coeld.engine.model.kv_cache.copies import PIECE_BYTES, state_pages
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.model.kv_cache.page import BlockTable, Copy, Page, Prefix
from coeld.engine.model.kv_cache.page_format import OS_PAGE, ShardSet, Share
from coeld.engine.model.limits import Clock
from coeld.errors import CacheFull, FrameError
from coeld.sizing.context import COPY_PAGES
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.store.manifest import Manifest

KEEP_STATE: Final = 1
KEEP_INPUTS: Final = 2
"""These flags mirror recurrent.h."""
REWRITTEN_TOKENS: Final = 16
"""A chat template rewrites at most this much of a prompt's end, such as the tag that opens the
reasoning."""
CHANGING_END_SHARE: Final = 16
"""The checkpoint of a shared prefix precedes its end by one part in so many, and by at least a
page, because clients put what changes last."""
PROMPT_PAGES: Final = 8
"""Within a prompt the latest checkpoint moves on in steps of so many pages."""
HISTORY_PAGES: Final = COPY_PAGES, PROMPT_PAGES, 64
"""In a swarm, the last two checkpoints at multiples of each of these stay. The slower a link, the
coarser are those whose copies arrive in time."""


@dataclass(slots=True)
class _Sequence:
    """Pages are named by their index in the block table."""

    live: Page
    live_for_kernels: NDArray[np.int64]
    position: int
    """The live state, or the checkpoint that it will start from, is at this position."""
    floor: int
    """No segment may begin earlier."""
    tail: int
    """From this page on, it stays resumable at every token."""
    lasting: dict[int, int]
    """Lists what pages keep after the sequence has moved on."""
    checkpoint: int
    """This page has its latest checkpoint; -1 means that there is none."""
    held: set[Page] = field(default_factory=set)
    temporary: dict[Page, int] = field(default_factory=dict)
    """Records what it has added to pages, and frees when it moves on."""
    history: dict[Page, int] = field(default_factory=dict)
    """Maps the replaced checkpoints that it keeps for failover to their positions in pages."""
    keep: NDArray[np.uint8] | None = None
    """The kernels read these flags; they are None before the first pass."""

    def check(self, position: int) -> None:
        if position < self.floor:
            raise FrameError(f"a segment at {position}, before the state at {self.floor}")


def cache_for(manifest: Manifest, clock: Clock = time.monotonic) -> KVCache:
    if any(cache.window for cache in manifest.caches):
        return WindowCache(manifest, clock)
    return CheckpointCache(manifest, clock) if manifest.state_bytes else KVCache(manifest, clock)


def prompt_end(table: BlockTable) -> range:
    """Return the pages with a prompt's last checkpoints. A request resumes there if it repeats the
    prompt, or rewrites the answer."""
    pages = max(PROMPT_PAGES, state_pages(table.share.format)) + 1
    return range(table.prompt_pages - pages, table.prompt_pages)


class CheckpointCache(KVCache):
    """Adds the checkpoints and saved inputs of recurrent layers to the KV cache."""

    def __init__(self, manifest: Manifest, clock: Clock) -> None:
        super().__init__(manifest, clock)
        state = sum(each.state_bytes + each.window * each.token_bytes for each in manifest.caches)
        token_bytes = sum(each.token_bytes for each in manifest.caches if not each.window)
        self._interval = -(-2 * state // max(1, PAGE_TOKENS * token_bytes))
        self._sequences: dict[BlockTable, _Sequence] = {}
        self._restoring: dict[BlockTable, list[Page]] = {}
        self._holders = Counter[Page]()
        self._idle: dict[Page, float] = {}
        """Maps pages with a checkpoint or saved inputs that no sequence holds to the time of their
        release."""
        self._fallback: Page | None = None
        """This page has the copied checkpoint that was replaced last, which is not counted."""

    def open(
        self,
        number: int,
        share: Share,
        keys: list[int],
        guest: bool,
        limit: int | None = None,
        tenant: int = 0,
    ) -> BlockTable:
        with self._lock:  # first, so that nothing is pinned if it fails
            live = self._map(share.order, None, [])
        table = super().open(number, share, keys, guest, tenant=tenant)
        with self._lock:
            matched = table.length
            resumable = _resumable_window if share.format.window else _resumable
            table.length, source = resumable(table, min(matched, len(keys[:limit])))
            self._shorten(table, -(-table.length // PAGE_TOKENS))
            tail = max(0, len(keys) + 1 - REWRITTEN_TOKENS) // PAGE_TOKENS
            lasting = _resumable_within(tail, len(keys) // PAGE_TOKENS)
            branch = matched // PAGE_TOKENS
            if matched < len(keys) and (table.length < matched or branch > source + 2):
                lasting += _resumable_within(branch, branch)
            position = (source + 1) * PAGE_TOKENS
            self._sequences[table] = _Sequence(
                live,
                np.array(live.for_kernels),
                position,
                table.length,
                tail,
                _merged(lasting),
                source,
            )
            self._hold(table, range(source, len(table.pages)))
        return table

    def keep_resumable(self, table: BlockTable, ends: Sequence[int]) -> None:
        sequence, covered = self._sequences[table], table.length // PAGE_TOKENS
        for end in ends:
            first = (end - max(PAGE_TOKENS, end // CHANGING_END_SHARE)) // PAGE_TOKENS
            if first > covered:
                covered = first + 1
                kept = _resumable_within(first, covered)
                sequence.lasting = _merged([*sequence.lasting.items(), *kept])

    def extend(self, table: BlockTable, position: int, keys: list[int], draft: int = 0) -> None:
        """Raises FrameError too."""
        sequence, committed = self._sequences[table], position + len(keys) - draft
        sequence.check(position)
        with self._lock:
            lasting = self._lasting(sequence, committed, private=bool(keys[0] & PRIVATE))
            wanted = _wanted(sequence, lasting, position, committed, draft)
            states = [index for index, what in wanted.items() if what & KEEP_STATE]
            replaced = states and sequence.keep is not None
            replayed = range(sequence.position // PAGE_TOKENS, -(-position // PAGE_TOKENS))
            needed = {*replayed, *wanted}
            if not replaced:
                needed.add(sequence.checkpoint)
            elif self.is_copied and self.copies.spill and sequence.checkpoint >= 0:
                page = table.pages[sequence.checkpoint]
                self._fallback = page if page.sealed & page.format.state_shards else self._fallback
            self._hold(table, needed & {*range(-(-position // PAGE_TOKENS))})
            super().extend(table, position, keys)
            self._hold(table, needed)
            if states:
                self._thin_history(sequence, max(states) + 1, HISTORY_PAGES)
            try:
                sequence.keep = self._prepare(table, wanted, lasting)
            except CacheFull:
                self._discard_unread(table, position)
                sequence.keep = self._prepare(table, wanted, lasting)
            sequence.checkpoint = max(states, default=sequence.checkpoint)
            sequence.position = sequence.floor = committed
            table.recurrent = sequence.live_for_kernels.ctypes.data, sequence.keep.ctypes.data

    def restore(
        self, table: BlockTable, prefix: Prefix, keys: list[int], copies: Sequence[Copy]
    ) -> None:
        with self._lock:
            super().restore(table, prefix, keys, copies)
            if prefix.page and any(copy.shards & prefix.format.state_shards for copy in copies):
                self._mark_idle(prefix.page)

    def hold_checkpoint(self, table: BlockTable, index: int) -> None:
        with self._lock:
            for page in table.pages[index : index + 1]:
                self._restoring.setdefault(table, []).append(page)
                self._holders[page] += 1
                self._idle.pop(page, None)

    def release(self, table: BlockTable, ended: bool = False) -> None:
        with self._lock:
            for page in self._restoring.pop(table, ()):
                self._holders -= Counter([page])
                self._mark_idle(page)
            if sequence := self._sequences.get(table):
                if ended:
                    self._thin_history(sequence, sequence.checkpoint + 1, (COPY_PAGES,))
                sequence.temporary.clear()
                self._hold(table, ())
                self._page_bytes -= self._sequences.pop(table).live.bytes
            super().release(table, ended)

    def pinned_bytes(self, guests_only: bool = False) -> int:
        with self._lock:
            own = (
                each for table, each in self._sequences.items() if table.guest or not guests_only
            )
            return super().pinned_bytes(guests_only) + sum(each.live.bytes for each in own)

    def _worth_copying(self, table: BlockTable, index: int) -> ShardSet:
        share = table.share
        skipped = 0 if self._copies_state(table, index) else share.format.state_shards
        return share.all_shards & ~skipped

    def _copies_state(self, table: BlockTable, index: int) -> bool:
        sequence = self._sequences[table]
        lasts = not sequence.temporary.get(table.pages[index], 0) & KEEP_STATE
        return lasts or index <= sequence.tail or (index + 1) % COPY_PAGES == 0

    def _temporary(self, table: BlockTable, page: Page) -> ShardSet:
        temporary = self._sequences[table].temporary.get(page, 0) & KEEP_STATE
        return page.format.state_shards if temporary else 0

    def _thin_history(self, sequence: _Sequence, latest: int, steps: Sequence[int]) -> None:
        for page, at in list(sequence.history.items()):
            if not any(at % step == 0 and latest - at < 2 * step for step in (1, *steps)):
                del sequence.history[page]
                if page in self._idle:  # else it is held, evicted or removed
                    del self._idle[page]
                    self._discard(page, KEEP_STATE)
                    self._mark_idle(page)

    def _lasting(self, sequence: _Sequence, committed: int, private: bool) -> dict[int, int]:
        passed = range(sequence.position // PAGE_TOKENS, committed // PAGE_TOKENS)
        regular = [(index, KEEP_STATE) for index in passed if (index + 1) % self._interval == 0]
        return {} if private else _merged([*sequence.lasting.items(), *regular])

    def _prepare(
        self, table: BlockTable, wanted: dict[int, int], lasting: dict[int, int]
    ) -> NDArray[np.uint8]:
        """Allocate what the pass keeps; checkpoints only if they fit. Raises CacheFull."""
        sequence, share = self._sequences[table], table.share
        self._populate(sequence.live, share.state)
        keep = np.zeros(len(table.pages), np.uint8)
        for what in KEEP_INPUTS, KEEP_STATE:
            for index in sorted((i for i in wanted if wanted[i] & what), reverse=True):
                page = table.pages[index]
                mask = share.replayed if what == KEEP_INPUTS else share.within(page.order).state
                is_new = mask & ~page.resident and not lasting.get(index, 0) & what
                try:
                    self._populate(page, mask)
                except CacheFull:
                    if what == KEEP_STATE:  # the pass can do without a checkpoint
                        continue
                    raise
                keep[index] |= what
                if is_new:
                    sequence.temporary[page] = sequence.temporary.get(page, 0) | what
        return keep

    def _discard_unread(self, table: BlockTable, position: int) -> None:
        """Free what a sequence holds of earlier requests, but does not read from `position` on:
        later checkpoints, and the saved inputs before its own."""
        sequence = self._sequences[table]
        for index, page in enumerate(table.pages):
            if page in sequence.held and self._holders[page] == 1:
                if index >= position // PAGE_TOKENS:
                    self._discard(page, KEEP_STATE)
                elif index < sequence.position // PAGE_TOKENS:
                    self._discard(page, KEEP_INPUTS)

    def _hold(self, table: BlockTable, indices: Iterable[int]) -> None:
        """Protect what these pages keep, and let go of the sequence's others."""
        sequence = self._sequences[table]
        pages = {table.pages[index] for index in indices if 0 <= index < len(table.pages)}
        for page in pages - sequence.held:
            self._holders[page] += 1
            self._idle.pop(page, None)
        for page in sequence.held - pages:
            temporary = sequence.temporary.pop(page, 0)
            if self._holders[page] > 1:
                self._holders[page] -= 1
            elif self._holders.pop(page, 0):  # else it has been removed
                self._leave_page(sequence, page, temporary)
        sequence.held = pages

    def _leave_page(self, sequence: _Sequence, page: Page, temporary: int) -> None:
        if self.is_copied and temporary & KEEP_STATE and page.prefix is not None:
            sequence.history[page] = page.prefix.index + 1
            temporary &= ~KEEP_STATE
        self._discard(page, temporary)
        self._mark_idle(page)

    def _mark_idle(self, page: Page) -> None:
        kept = page.format.state_mask | page.format.saved_mask
        if page not in self._holders and page.resident & kept:
            self._idle[page] = self.clock()

    def _discard(self, page: Page, what: int) -> None:
        fmt = page.format
        if what & KEEP_STATE:
            page.filled[fmt.stateful, :-1] = 0
            page.sealed &= ~fmt.state_shards
            self._free(page, fmt.states, fmt.saved)
        if what & KEEP_INPUTS:
            self._free_saved(page)

    def _counted_bytes(self) -> int:
        page = self._fallback
        state = page.resident & page.format.state_mask if page else 0
        return super()._counted_bytes() - state.bit_count() * OS_PAGE

    def _evict_own(self) -> bool:
        idle = (page for page in self._idle if page is not self._fallback)
        page = min(idle, key=self._idle.__getitem__, default=None)
        if page is None or self._idle[page] > super()._oldest_s():
            return super()._evict_own()
        del self._idle[page]
        copies = self._pack_for_disk(page)
        self._discard(page, KEEP_STATE | KEEP_INPUTS)
        for prefix, copy in copies:
            self.copies.add(prefix, copy)
        return True

    def _pack_for_disk(self, page: Page) -> list[tuple[Prefix, Copy]]:
        """Return the page's checkpoint as copies, if it ends a running prompt and fits into the
        overdraft. The spiller is started first, because only then is there an overdraft."""
        prefix, spill, fmt = page.prefix, self.copies.spill, page.format
        if prefix is None or prefix.private or not (spill and self.is_copied):
            return []
        shards = page.sealed & fmt.state_shards & ~prefix.spilled
        users = (table for table in self._sequences if table.number in page.users)
        if not (shards and any(prefix.index in prompt_end(table) for table in users)):
            return []
        spill.start()
        if self.copies.bytes + fmt.packed_bytes(shards) > self._overdraft_bytes():
            return []
        pieces = (self.copies.read(prefix, some) for some in fmt.split(shards, PIECE_BYTES))
        return [(prefix, copy) for copy in pieces if copy]

    def _remove(self, page: Page) -> None:
        self._idle.pop(page, None)
        self._holders.pop(page, None)
        if page is self._fallback:
            self._fallback = None
        super()._remove(page)


class WindowCache(CheckpointCache):
    """A sequence holds its window, and one batch more: after a failure it resumes where the
    copies end, which is usually less than that much earlier."""

    def extend(self, table: BlockTable, position: int, keys: list[int], draft: int = 0) -> None:
        sequence = self._sequences[table]
        sequence.check(position)
        window = table.share.format.window
        first, stop = max(0, position - window) // PAGE_TOKENS, position + len(keys)
        held = range(first - BATCH_TOKENS_MAX // PAGE_TOKENS, -(-stop // PAGE_TOKENS))
        with self._lock:
            self._hold(table, held)
            KVCache.extend(self, table, position, keys)
            self._hold(table, held)
            for index, page in enumerate(table.pages[first:], first):
                state = table.share.within(page.order).state
                if state & ~page.resident and not self._in_checkpoint(sequence, index):
                    sequence.temporary[page] = KEEP_STATE
                self._populate(page, state)
            sequence.floor = position

    def _in_checkpoint(self, sequence: _Sequence, index: int) -> bool:
        window_pages = -(-sequence.live.format.window // PAGE_TOKENS)
        ends = range(index, index + window_pages)
        return any(end in sequence.lasting or (end + 1) % self._interval == 0 for end in ends)

    def _leave_page(self, sequence: _Sequence, page: Page, temporary: int) -> None:
        self._idle[page] = -math.inf if temporary else self.clock()
        if temporary:
            page.sealed &= ~page.format.state_shards

    def _copies_state(self, table: BlockTable, index: int) -> bool:
        return self._idle.get(table.pages[index]) != -math.inf

    def _oldest_s(self) -> float:
        return -math.inf if -math.inf in self._idle.values() else super()._oldest_s()


def _resumable_window(table: BlockTable, tokens: int) -> tuple[int, int]:
    """Return the most of so many tokens whose window is present, and the window's first page."""
    window, best, gap = table.share.format.window, 0, 0
    for start, page in zip(range(0, tokens, PAGE_TOKENS), table.pages, strict=False):
        present = page.present(table.share.stateful, min(PAGE_TOKENS, tokens - start))
        if gap <= max(0, start + present - window):
            best = start + present
        if present < PAGE_TOKENS:
            gap = start + PAGE_TOKENS
    return best, max(0, best - window) // PAGE_TOKENS


def _resumable(table: BlockTable, tokens: int) -> tuple[int, int]:
    """Return the most of so many tokens after which the state can be restored, and the last page
    before them that has a checkpoint of all shards (-1: none)."""
    own, best, source = table.share.stateful, (0, -1), -1
    missing = np.zeros_like(own)  # shards whose state before the page cannot be restored
    for index, page in enumerate(table.pages[: -(-tokens // PAGE_TOKENS)]):
        count, inputs = min(PAGE_TOKENS, tokens - index * PAGE_TOKENS), page.filled[:, -1:]
        if not missing.any():
            replayable = int(inputs.min(initial=count, where=own.any(1, keepdims=True)))
            best = index * PAGE_TOKENS + replayable, source
        if count == PAGE_TOKENS:
            unsaved = own & (page.filled[:, :-1] != PAGE_TOKENS)
            missing = unsaved & (missing | (inputs < PAGE_TOKENS))
            if not unsaved.any():
                source = index
            if not missing.any():
                best = (index + 1) * PAGE_TOKENS, source
    return best


def _resumable_within(first: int, last: int) -> list[tuple[int, int]]:
    """Return what has to be kept to resume at any token of these pages."""
    return [(first - 1, KEEP_STATE), *((index, KEEP_INPUTS) for index in range(first, last + 1))]


def _merged(kept: Iterable[tuple[int, int]]) -> dict[int, int]:
    found: dict[int, int] = {}
    for index, what in kept:
        found[index] = found.get(index, 0) | what
    return found


def _wanted(
    sequence: _Sequence, lasting: dict[int, int], position: int, committed: int, draft: int
) -> dict[int, int]:
    """Return what a pass writes into which pages, besides keys and values."""
    passed = range(sequence.position // PAGE_TOKENS, committed // PAGE_TOKENS)
    written = range(position // PAGE_TOKENS, -(-(committed + draft) // PAGE_TOKENS))
    latest = [i for i in passed if i + 1 >= sequence.tail or (i + 1) % PROMPT_PAGES == 0][-1:]
    open_pages = (i for i in written if i >= passed.stop and (draft or i >= sequence.tail))
    return _merged([
        *((i, KEEP_STATE) for i in passed if i in latest or lasting.get(i, 0) & KEEP_STATE),
        *((i, KEEP_INPUTS) for i in written if lasting.get(i, 0) & KEEP_INPUTS),
        *((i, KEEP_INPUTS) for i in open_pages),
    ])  # fmt: skip
