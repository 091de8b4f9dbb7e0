"""Copies full KV pages and checkpoints to the devices that would need them, in the background
(cf. Strati et al., DéjàVu, 2024).

The route table *assigns* each device the shards of its primary and standby blocks, and those of the
layout that is being prepared. There is one rule: a device sends what it has to each device that is
assigned it and lacks it, and then drops what it is not assigned itself. It applies the rule to a
sequence whenever that fills a page, and to all cached conversations when the table changes. That
covers failover, moves, devices that return, and new standbys. A coordinator that holds the whole
model also gets all pages of its own requests.

No pass waits for a copy. One small message is under way at a time, and while this device computes,
each is followed by a pause of the same length. On a slow link, copies lag. So they do
while a receiver without memory waits for its disk (coeld.engine.model.kv_cache.spill).

Copying the last page as it grows would save a short replay after a failure, but cost traffic in
every answer.
"""

import threading
from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from coeld.engine.model.kv_cache.checkpoints import prompt_end
from coeld.engine.model.kv_cache.copies import resumable_pages
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.kv_cache.page import BlockTable, Prefix
from coeld.engine.model.kv_cache.page_format import PageFormat, ShardSet
from coeld.engine.parallel.kv_copies.copy_session import CopyService, RemoteCopies
from coeld.engine.parallel.kv_copies.placement import assignments
from coeld.engine.parallel.rank import Local
from coeld.engine.parallel.transport.peer import Peer
from coeld.errors import Interrupted, PeerError, PeerSlow
from coeld.ids import NodeId
from coeld.wire.layout import shares
from coeld.wire.routes import RouteTable

MESSAGE_BYTES: Final = 1 << 18
"""A token's packets queue behind at most this much, or one shard: 2 ms on gigabit Ethernet."""
TURN_S: Final = 2.0
"""After this time a conversation with a backlog lets the others have their turn."""
BUSY_S: Final = 1.0
"""A device counts as computing for this long after a pass."""
SPILL_WAIT_S: Final = 0.25
"""A device that is making room on its disk gets further copies after this time."""
END_S: Final = 0.5
SURVEYS: Final = 3
"""A conversation's copies are counted until this many counts in a row agree."""


class Backlog(NamedTuple):
    """Names a conversation whose pages are to be copied."""

    last: Prefix
    computed: ShardSet = 0
    """This device computes these shards of it, so it decides which of their checkpoints stay."""
    ended: bool = False
    fallback: NodeId | None = None
    """See Opening.fallback."""
    prompt_end: range = range(0)
    """The copies of these pages' checkpoints stay even if this device has evicted its own."""


class Coverage(NamedTuple):
    tokens: int
    protected_tokens: int
    """This many would not be computed again, whichever single device were lost."""


def _computed(fmt: PageFormat, table: RouteTable, me: NodeId) -> ShardSet:
    assert table.layout is not None
    blocks = table.layout.blocks(table.absent) or table.layout.primary
    return fmt.carried_by(shares(blocks, table.layout.experts).get(me, 0))


class Copier:
    """Any thread may call it. Its own thread runs while there is work, and ends with `close`."""

    def __init__(self, local: Local) -> None:
        self._local, self._kv = local, local.kv
        self._clock, self._limits = local.kv.clock, local.limits
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None
        self._connections: dict[NodeId, Peer] = {}

        self._placement: object = None
        self._targets: dict[NodeId, ShardSet] = {}
        self._assigned: ShardSet = 0
        self._retry_at_s: dict[NodeId, float] = {}
        self._backoff_s: dict[NodeId, float] = {}

        self._running: dict[tuple[int, ShardSet], Backlog] = {}
        """Maps the number and the shards of sequences to their backlogs, oldest first."""
        self._cached: list[Prefix] = []
        self._rescan = False
        self._epoch = 0
        """The other devices were last notified of this epoch."""
        self.busy = False
        """Some copies have yet to be sent or counted."""

        self.coverage: Coverage | None = None
        """Describes the conversation that was last given to `maintain`."""
        self._watched: tuple[list[int], int] = [], 16
        self._surveys_left, self._survey_due = 0, False
        self._kv.on_sealed = self._sealed

    @property
    def left_out(self) -> list[NodeId]:
        """Return the devices that get no copies until their next attempt."""
        with self._lock:
            return sorted(self._retry_at_s)

    def follow(self, table: RouteTable) -> None:
        fmt, me, layout = self._kv.formats[16], self._local.me, table.layout
        is_replica = layout is None or me in layout.replicas or table.is_burst_replica
        placement = layout, table.upcoming, table.addresses, table.absent, is_replica
        if placement == self._placement:
            return
        targets = assignments(fmt, table, me)
        assigned = targets.pop(me, 0)
        self._kv.computed_shards = fmt.all_shards if is_replica else _computed(fmt, table, me)
        with self._lock:
            self._placement, self._targets = placement, targets
            self._assigned = fmt.all_shards if is_replica else assigned
            self._kv.is_copied = bool(targets)
            self.coverage = self.coverage if targets else None
            self._retry_at_s = {}
            self._start_over()

    def maintain(self, keys: list[int], kv_bits: int) -> None:
        """Retry failed devices, and update `coverage` for these keys. Call it every few seconds."""
        with self._lock:
            left_out = {n: at_s for n, at_s in self._retry_at_s.items() if self._clock() < at_s}
            if left_out != self._retry_at_s or self._epoch != self._kv.epoch:
                self._retry_at_s = left_out
                self._start_over()
            if (keys, kv_bits) != self._watched:
                self._watched, self._surveys_left = (keys, kv_bits), SURVEYS
            if not keys:
                self.coverage = None
            elif self._surveys_left:
                self._survey_due = True
                self._wake()

    def is_computing(self) -> bool:
        idle_s = self._local.runner.idle_s
        return idle_s is not None and idle_s < BUSY_S

    def service(self) -> CopyService:
        return CopyService(self._kv, lambda: self._assigned, lambda: self._local.caches_gpu_results)

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            thread = self._thread
            for peer in self._connections.values():
                peer.hang_up()
        if thread is not None:
            thread.join(END_S)

    def _sealed(self, table: BlockTable, ended: bool) -> None:
        shards = table.share.all_shards
        with self._lock:
            if self._targets:
                self._running[table.number, shards] = Backlog(
                    table.sealed[-1], shards, ended, table.fallback, prompt_end(table)
                )
                self._wake()

    def _start_over(self) -> None:
        self._epoch = self._kv.epoch
        self._rescan, self._surveys_left = True, SURVEYS
        self._wake()

    def _wake(self) -> None:
        if self._closed.is_set() or not self._targets:
            return
        self.busy = True
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._run, name="copier", daemon=True)
            self._thread.start()

    # The copier's thread

    def _run(self) -> None:
        while self._has_work():
            if self._rescan:
                self._rescan = False
                if self._kv.epoch:
                    self._list([*self._targets], [])
                self._cached = self._kv.copies.conversations()
            if self._survey_due:
                self._survey_due = False
                self._survey(*self._watched)
            if self._running:
                with self._lock:
                    key = next(iter(self._running))
                    backlog = self._running.pop(key)
                if not self._copy(backlog):
                    with self._lock:
                        self._running.setdefault(key, backlog)
            elif self._cached and self._copy(Backlog(self._cached[-1])):
                self._cached.pop()

    def _has_work(self) -> bool:
        """Return False if the thread is to end."""
        with self._lock:
            has_work = self._running or self._cached or self._rescan or self._survey_due
            if has_work and not self._closed.is_set():
                return True
            while self._connections:
                self._local.peers.release(self._connections.popitem()[1])
            self._thread, self.busy = None, False
        return False

    def _copy(self, backlog: Backlog) -> bool:
        """Choose the pages of one conversation to `_send`. Return False if it needs another
        turn."""
        path, targets, assigned = backlog.last.path(), self._targets, self._assigned
        offered = backlog.computed or reduce(or_, (prefix.held for prefix in path))
        wanted = {n: offered if n == backlog.fallback else some for n, some in targets.items()}
        nodes = [node for node, shards in wanted.items() if shards & offered]
        remotes = self._list(nodes, path, max(0.0, self._clock() - backlog.last.used_s))
        receivers = [each for each in remotes if self._drop_obsolete(each, path, backlog)]
        for prefix in path:
            if replaced := prefix.spilled & self._replaced(prefix, backlog):
                self._kv.copies.drop_spilled(prefix, replaced)
        until_s = self._clock() + TURN_S
        for index, prefix in enumerate(path):
            if backlog.ended and prefix.private:  # another stage here may still pin its page
                continue
            held = prefix.held & offered
            for remote in receivers:
                if lacking := held & wanted[remote.node] & remote.portable & ~remote.held[index]:
                    if self._clock() > until_s or self._closed.is_set():
                        return False
                    if not self._send(remote, prefix, lacking):
                        receivers = [each for each in receivers if each is not remote]
            if (surplus := held & ~assigned) and targets is self._targets:
                kept = reduce(or_, (each.held[index] & each.assigned for each in remotes), 0)
                self._kv.drop(prefix, surplus & kept)
        if must_wait := any(remote.is_spilling for remote in remotes):
            self._closed.wait(SPILL_WAIT_S)
        return not must_wait

    def _replaced(self, prefix: Prefix, backlog: Backlog) -> ShardSet:
        """Return the shards of a page's checkpoint that no device needs to keep any more."""
        states = backlog.computed & self._assigned & prefix.format.state_shards
        return 0 if prefix.index in backlog.prompt_end else states & ~prefix.held

    def _drop_obsolete(self, remote: RemoteCopies, path: list[Prefix], backlog: Backlog) -> bool:
        """Drop the copies of replaced checkpoints, and of private pages whose sequence has ended.
        Return False if the peer has failed."""
        obsolete = {}
        for prefix, held in zip(path, remote.held, strict=True):
            replaced = self._replaced(prefix, backlog)
            if shards := held if backlog.ended and prefix.private else held & replaced:
                obsolete[prefix.index] = shards
        try:
            if obsolete:
                remote.drop(obsolete)
        except PeerError as error:
            self._failed(remote.node, error)
            return False
        return True

    def _send(self, remote: RemoteCopies, prefix: Prefix, shards: ShardSet) -> bool:
        """Copy shards of one page to a peer. Return False if the peer has failed or has no room."""
        for some in prefix.format.split(shards, MESSAGE_BYTES):
            started_s = self._clock()
            copy = self._kv.copies.read(prefix, some)
            try:
                if copy and not remote.store(prefix.index, copy, self._local.caches_gpu_results):
                    return False
            except PeerError as error:
                self._failed(remote.node, error)
                return False
            if self.is_computing():
                self._closed.wait(min(self._clock() - started_s, BUSY_S))
        return True

    def _survey(self, keys: list[int], kv_bits: int) -> None:
        fmt = self._kv.formats[kv_bits]
        path = self._kv.copies.path_of(fmt, keys)
        devices = [remote.held for remote in self._list([*self._targets] if path else [], path)]
        devices.append([prefix.held | self._kv.copies.readable(prefix) for prefix in path])
        twice = map(_held_twice, zip(*devices, strict=True))
        found = Coverage(len(keys), PAGE_TOKENS * resumable_pages(fmt, fmt.all_shards, twice))
        with self._lock:
            self._surveys_left = (
                max(0, self._surveys_left - 1) if found == self.coverage else SURVEYS
            )
            self.coverage = found if self._targets else None

    def _list(
        self, nodes: Sequence[NodeId], path: list[Prefix], idle_s: float | None = None
    ) -> list[RemoteCopies]:
        """Name a conversation to these devices. Those that fail are left out."""
        peers, found = self._local.peers, []
        within_s = self._limits.copy_reply_deadlines * peers.deadline_s
        for node in nodes:
            if node in self._retry_at_s or self._closed.is_set():
                continue
            try:
                if node not in self._connections:
                    peer = peers.take(node)
                    with self._lock:
                        self._connections[node] = peer
                peer = self._connections[node]
                found.append(RemoteCopies(self._kv, peers, peer, path, within_s, idle_s))
                self._backoff_s.pop(node, None)
            except PeerError as error:
                self._failed(node, error)
        return found

    def _failed(self, node: NodeId, error: PeerError) -> None:
        with self._lock:
            if peer := self._connections.pop(node, None):
                peer.close()
            is_new_path = isinstance(error, Interrupted)
            pause_s = 0.0 if is_new_path else self._backoff_s.get(node, self._limits.copy_retry_s)
            self._retry_at_s[node] = self._clock() + pause_s
            if isinstance(error, PeerSlow):
                self._backoff_s[node] = min(2 * pause_s, self._limits.copy_retry_s_max)


def _held_twice(by_device: Sequence[ShardSet]) -> ShardSet:
    once = twice = 0
    for shards in by_device:
        twice |= once & shards
        once |= shards
    return twice
