"""Opens and keeps this device's connections to its peers, and waits for their replies.

Timeouts measure silence, not work. A peer may compute for as long as it needs, provided that it
answers pings on a second connection meanwhile. The health table (coeld.wire.health) decides when to
give it up. A peer that cannot be reached directly is reached through a third device.

Connections are kept, because handshakes would count against deadlines. They are tested before their
next use, so that a peer's restart does not fail a pass.
"""

import contextlib
import logging
import math
import random
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from coeld.compression.rows import LinkSpeed
from coeld.engine.model.progress import PROGRESS
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.board import RouteBoard
from coeld.engine.parallel.transport.connection import Introduction
from coeld.engine.parallel.transport.frames import PeerReply
from coeld.engine.parallel.transport.link_timer import LinkTimer
from coeld.engine.parallel.transport.paths import Paths
from coeld.engine.parallel.transport.peer import POLL_S, Hops, Peer, poll
from coeld.errors import Interrupted, PeerError, PeerGone, PeerRefused, PeerSlow
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.wire.health import AGENT_DEADLINES, KEEP_S, PING_S, WAIT_S_MAX, Condition, HealthTable

DOUBT_S: Final = 0.1
"""When a ping has no answer for this long, the agent tests the path, and all peers are pinged."""
PING_IDLE_S: Final = 3.0
"""Pings end when nobody has waited for so long."""
FRESH_S: Final = 1.0
"""A connection that was idle for longer is tested before it is used again."""
RTT_SAMPLES: Final = 256

log = logging.getLogger(__name__)


@dataclass(slots=True)
class PeerStats:
    """Counts the forward passes with one peer, for `coeld status`."""

    calls: int = 0
    failures: int = 0
    late: int = 0
    """Counts the failures by silence."""
    stalls: int = 0
    """Counts the silences that outlasted the deadline, but ended within the grace period."""
    failing: bool = False
    """No pass has succeeded since the last failure. Only the first failure in a row is logged."""
    rtt_us: deque[int] = field(default_factory=lambda: deque(maxlen=RTT_SAMPLES))
    """These times include the peer's compute time."""


@dataclass(slots=True)
class _Pinger:
    """Describes the thread that pings one peer."""

    ping_until_s: float = 0.0
    keep_until_s: float = 0.0
    wake: threading.Event = field(default_factory=threading.Event)


class Peers:
    """Connects to peers and watches them. It is thread-safe, but a connection belongs to one
    thread."""

    def __init__(
        self,
        introduction: Introduction,
        deadline_s: float,
        paths: Paths | None = None,
        health: HealthTable | None = None,
        board: RouteBoard | None = None,
    ) -> None:
        self.introduction, self.deadline_s = introduction, deadline_s
        self.board = board or RouteBoard()
        self.paths = paths or Paths()
        self.health = health or HealthTable(introduction.node, deadline_s, time.monotonic)
        self.stats = defaultdict[NodeId, PeerStats](PeerStats)
        self.links: dict[NodeId, LinkSpeed] = {}
        self.link_timer = LinkTimer()
        self.on_failure: Callable[[NodeId, PeerError], None] = lambda _node, _error: None
        """Lets the agent suspect a device."""
        self._pingers: dict[Hops, _Pinger] = {}
        self._relays: dict[NodeId, NodeId | None] = {}
        """The last connection to each peer went through this device."""
        self._idle: dict[Peer, float] = {}
        """Maps the kept connections to the time of their last use."""
        self._lock, self._closed = threading.Lock(), threading.Event()

    def grace_s(self, node: NodeId) -> float:
        """Return how long a peer may be silent beyond the deadline."""
        return table.grace_s.get(node, 0.0) if (table := self.board.table) else 0.0

    def address(self, node: NodeId) -> Address:
        """Return where this device connects to a peer."""
        return self.paths.address(node, self.announced(node))

    def announced(self, node: NodeId) -> Address:
        """Return the address in a peer's record, which means the same on all devices."""
        table = self.board.table
        if table is None or node not in table.addresses:
            raise PeerRefused(f"{node} is not in the route table", node)
        return table.addresses[node]

    def connect(self, nodes: Sequence[NodeId], addresses: Sequence[Address] = ()) -> list[Peer]:
        """Connect to all at once, at the announced `addresses` or those in the route table. Raises
        PeerError."""
        was_silent = not self.health.having(Condition.SILENT).keys().isdisjoint(nodes)
        direct_s = self.deadline_s / (10 if was_silent else 2)
        with contextlib.ExitStack() as opened:
            both = zip(nodes, addresses or map(self.announced, nodes), strict=True)
            peers = [opened.enter_context(self._begin(node, address)) for node, address in both]
            self._await_hellos(peers, 0.0, direct_s)
            for at, peer in enumerate(peers):
                if not peer.connected and (via := self._relay_for(peer.node, peers)):
                    peers[at] = opened.enter_context(self._dial((peer.node, via)))
                    peer.close()
            if silent := self._await_hellos(peers, direct_s, self._patience_s(nodes)):
                raise PeerSlow("no connection before the deadline", silent[0].node)
            opened.pop_all()
        for peer in peers:
            self._relays[peer.node] = peer.via
            self.ping(peer.hops, 0.0)
            if peer.via:
                self.paths.outdate()  # so that the next request tries the direct link again
        return peers

    def _patience_s(self, nodes: Sequence[NodeId]) -> float:
        """Return how long peers that answer pings may take for something that needs no work."""
        return AGENT_DEADLINES * self.deadline_s + max(map(self.grace_s, nodes), default=0.0)

    def take(self, node: NodeId) -> Peer:
        """Return a kept connection, or a new one if that is stale. Raises PeerError."""
        self.expire()
        with self._lock:
            peer = next((each for each in reversed(self._idle) if each.node == node), None)
            used_s = self._idle.pop(peer) if peer else 0.0
        if peer:
            try:
                peer.pump()
                if time.monotonic() - used_s > FRESH_S:
                    self.confirm([peer])
                return peer
            except PeerError:
                peer.close()
        return self.connect([node])[0]

    def confirm(self, peers: Sequence[Peer]) -> None:
        """Test connections that were idle, in one round trip. Raises PeerError."""
        for peer in peers:
            if peer.opened_s < self.paths.outdated_s:
                raise Interrupted("a network path or the key has changed")
            peer.ask(frames.PeerPing())
            self.ping(peer.hops, 0.0)
        self.replies(peers, self._patience_s([peer.node for peer in peers]))

    def release(self, peer: Peer) -> None:
        """Keep a connection for `take`, unless it has failed or is in the middle of a call."""
        with self._lock:
            if peer.is_reusable and not self._closed.is_set():
                self._idle[peer] = time.monotonic()
            else:
                peer.close()

    @contextlib.contextmanager
    def borrowed(self, node: NodeId) -> Iterator[Peer]:
        peer = self.take(node)
        try:
            yield peer
        finally:
            self.release(peer)

    def expire(self, idle_s: float = KEEP_S) -> None:
        """Close the connections that were idle for so long, or whose path or key has changed."""
        with self._lock:
            for peer, used_s in [*self._idle.items()]:
                if time.monotonic() - used_s >= idle_s or peer.opened_s < self.paths.outdated_s:
                    del self._idle[peer]
                    peer.close()

    def flush(self, peers: Sequence[Peer]) -> None:
        """Wait until all that is queued is on its way. Raises PeerError."""
        for peer in peers:
            peer.pump()
        self._wait(peers, lambda peer: peer.sending)

    def broadcast(self, peers: Sequence[Peer], request: frames.Request) -> int:
        """Send all the same request, which is not answered, and return the bytes of all frames.
        Raises PeerError."""
        pieces = frames.pack_message(request)
        if unsent := [peer for peer in peers if not peer.send_now(pieces)]:
            self._wait(unsent, lambda peer: peer.sending)
        return len(peers) * sum(map(len, pieces))

    def replies(self, peers: Sequence[Peer], within_s: float = math.inf) -> list[PeerReply]:
        """Wait for the next reply of each peer. Raises PeerError; Interrupted only if no peer has
        another error. A peer that sends nothing for `within_s` fails even if it answers pings."""
        self._wait(peers, lambda peer: not peer.replies, within_s)
        found = [(peer.node, peer.replies.popleft()) for peer in peers]
        for node, reply in sorted(found, key=lambda each: type(each[1]) is Interrupted):
            if isinstance(reply, PeerRefused):
                raise type(reply)(
                    str(reply), reply.node if isinstance(reply, Interrupted) else node
                )
        return [reply for _node, reply in found if isinstance(reply, PeerReply)]

    def ping(self, hops: Hops, for_s: float = PING_IDLE_S) -> None:
        """Ping a peer for so long. With 0, only have the connection ready: a new one passes through
        the peer's agent, and cannot tell a late agent from a lost device."""
        with self._lock:
            if (pinger := self._pingers.get(hops)) is None:
                pinger = self._pingers[hops] = _Pinger()
                threading.Thread(target=self._ping, args=(hops,), name="ping", daemon=True).start()
            pinger.ping_until_s = max(pinger.ping_until_s, time.monotonic() + for_s)
            pinger.keep_until_s = time.monotonic() + KEEP_S
            pinger.wake.set()

    def ping_layout(self) -> None:
        """Ping all devices that a failover may need, so that their deadlines run together."""
        if (table := self.board.table) and table.layout:
            for node in (table.layout.devices & {*table.addresses}) - {self.introduction.node}:
                self.ping((node, self._relays.get(node)))

    def count_pass(self, peer: Peer, took_s: float, large: bool) -> None:
        """Record a pass with a peer. After a `large` one, keep its connection's delivery rate."""
        self.stats[peer.node].calls += 1
        self.stats[peer.node].failing = False
        self.stats[peer.node].rtt_us.append(int(took_s * 1e6))
        if large and peer.via is None and (link := peer.link()):
            self.links[peer.node] = link

    def count_failure(self, node: NodeId, error: PeerError) -> None:
        stats = self.stats[node]
        if not stats.failing:
            log.info("a forward pass with device %s failed: %s", node, error)
        stats.failing = True
        stats.failures += 1
        stats.late += isinstance(error, PeerSlow)
        self.on_failure(node, error)

    def forget_link(self, node: NodeId) -> None:
        """Drop what was measured on the previous path to a peer."""
        self.links.pop(node, None)

    def close(self) -> None:
        """End the pings, and close the kept connections."""
        self._closed.set()
        self.expire(0.0)
        for pinger in [*self._pingers.values()]:
            pinger.wake.set()

    def _begin(self, node: NodeId, announced: Address) -> Peer:
        try:
            return Peer(node, self.paths.address(node, announced), self.introduction)
        except PeerGone:  # no route leads there
            if (via := self._relay_for(node, ())) is None:
                raise
            return self._dial((node, via))

    def _wait(
        self, peers: Sequence[Peer], pending: Callable[[Peer], bool], within_s: float = math.inf
    ) -> None:
        opened_s = min((peer.opened_s for peer in peers), default=0.0)
        silence, polls = Silence(self, [peer.hops for peer in peers], opened_s), 0
        while waiting := [*filter(pending, peers)]:
            polls = 0 if poll(waiting) else polls + 1
            silence.check(polls, waiting[0].node)
            if polls * POLL_S >= within_s:
                raise PeerSlow(f"it has not answered in {within_s:g} s", waiting[0].node)

    def _await_hellos(self, peers: Sequence[Peer], waited_s: float, until_s: float) -> list[Peer]:
        """Wait for the peers' HELLO frames, and return those that are still silent. Raises
        PeerError."""
        polls = waited_s / POLL_S
        while (silent := [p for p in peers if p.hello is None]) and polls * POLL_S < until_s:
            Silence(self, [p.hops for p in silent], silent[0].opened_s).check(polls, silent[0].node)
            polls += 0.05 if poll(silent) else 1  # bytes that drip in buy little time
        return silent

    def _relay_for(self, node: NodeId, peers: Sequence[Peer]) -> NodeId | None:
        table, reached = self.board.table, [peer.node for peer in peers if peer.hello]
        unfit = {node, self.introduction.node, *self.health.late()}
        others = sorted(table.addresses.keys() - unfit) if table else []
        return random.choice(reached or others) if others else None

    def _dial(self, hops: Hops) -> Peer:
        node, via = hops
        return Peer(node, self.address(via or node), self.introduction, via)

    # The thread of one pinger

    def _ping(self, hops: Hops) -> None:
        while True:
            with contextlib.suppress(PeerError), self._dial(hops) as peer:
                while self._pong(peer) and not self._closed.wait(PING_S) and self._rest(hops):
                    pass
            self._closed.wait(PING_S)
            with self._lock:
                if not self._wants_pings(hops):
                    del self._pingers[hops]
                    break
            self._missed(hops)
        self.health.clear(hops[0], Condition.LATE)

    def _wants_pings(self, hops: Hops) -> bool:
        """A silent peer is pinged too, because its answer ends the silence."""
        is_awaited = time.monotonic() < self._pingers[hops].ping_until_s
        is_silent = hops[1] is None and hops[0] in self.health.having(Condition.SILENT)
        return (is_awaited or is_silent) and not self._closed.is_set()

    def _rest(self, hops: Hops) -> bool:
        """Wait until pings are wanted. Return False if the connection is not worth keeping."""
        pinger = self._pingers[hops]
        while not self._wants_pings(hops):
            if self._closed.is_set() or time.monotonic() >= pinger.keep_until_s:
                return False
            pinger.wake.wait(pinger.keep_until_s - time.monotonic())
            pinger.wake.clear()
        return True

    def _missed(self, hops: Hops) -> None:
        if time.monotonic() < self._pingers[hops].ping_until_s:
            self.health.ping_missed(*hops)
        else:
            self.health.clear(hops[0], Condition.LATE)

    def _pong(self, peer: Peer) -> bool:
        asked_s, waited_s, asked, doubted = time.monotonic(), 0.0, False, False
        while not (peer.replies or self._closed.is_set()):
            if not asked and (peer.hello or not peer.via):
                peer.ask(frames.PeerPing())
                asked = True
            waited_s = time.monotonic() - asked_s
            if waited_s >= self.deadline_s + self.grace_s(peer.node):
                return False
            if waited_s >= DOUBT_S and not doubted:
                self.paths.doubt(peer.via or peer.node)
                doubted = True
            self.paths.check(peer.hops, peer.opened_s)
            self._missed(peer.hops)
            poll([peer], POLL_S)
        if not (peer.replies and isinstance(peer.replies.popleft(), PeerReply)):
            return False
        self.health.ping_answered(*peer.hops)
        if waited_s >= self.deadline_s:
            self.stats[peer.node].stalls += 1
            log.info("device %s answers again after %.1f s", peer.node, waited_s)
        return True


class Silence:
    """Consults the health table while one thread waits for peers."""

    def __init__(
        self, peers: Peers, watched: Sequence[Hops], opened_s: float, deadlines: float = 1.0
    ) -> None:
        """The first connection to the `watched` peers was begun at `opened_s`."""
        self._peers, self._watched, self._opened_s = peers, watched, opened_s
        self._limit_s = deadlines * peers.deadline_s

    def check(self, polls: float, awaited: NodeId) -> None:
        """Judge the peers after this many polls in a row without data. Raises PeerSlow,
        Interrupted."""
        peers, health, waited_s = self._peers, self._peers.health, polls * POLL_S
        PROGRESS.advance()
        if waited_s < health.ping_s:
            return
        for hops in self._watched:
            peers.paths.check(hops, self._opened_s)
            peers.ping(hops)
            if why := health.judge_rank(*hops, waited_s, self._limit_s + peers.grace_s(hops[0])):
                raise PeerSlow(why, hops[0])
            if health.silence_s(hops, waited_s) >= PING_S + DOUBT_S:
                peers.ping_layout()
        if waited_s >= WAIT_S_MAX:
            raise PeerSlow(f"it has not answered in {WAIT_S_MAX:g} s", awaited)
