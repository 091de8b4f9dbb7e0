"""Opens this device's connections to its peers, and waits for their replies.

Timeouts measure silence, not work. A peer may compute for as long as it needs, provided that it
answers pings on a second connection meanwhile. A peer that cannot be reached directly is reached
through a third device.

Pings begin after PING_S of waiting. The peer has failed when it answers none for
`engine.call_deadline_ms`, or is still not done after WAIT_S_MAX. A peer whose standbys must read
from disk gets a grace period beyond that deadline, in which they read ahead
(coeld.swarm.update.grace).
"""

import contextlib
import logging
import math
import random
import select
import socket
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from coeld.compression.rows import LinkSpeed
from coeld.engine.distributed import frames
from coeld.engine.distributed.board import RouteBoard
from coeld.engine.distributed.connection import Connection, Introduction
from coeld.engine.distributed.frames import FrameKind, PeerReply
from coeld.engine.distributed.paths import Paths
from coeld.engine.distributed.sockets import DIAL_S, DIALS_MAX, REDIAL_S, arrives, dial, peer_error
from coeld.errors import FrameError, Interrupted, PeerError, PeerGone, PeerRefused, PeerSlow
from coeld.host.tcp import Address
from coeld.ids import NodeId

POLL_S: Final = 0.02
"""This equals POLL_MS of step.h."""
PING_S: Final = 0.1
"""Pings begin after this much silence, and are this far apart."""
DOUBT_S: Final = 0.1
"""When a ping or a connection has no answer for this long, the agent tests the path."""
LATE_SHARE: Final = 0.4
"""A peer is *late* while a ping has had no answer for this share of the deadline."""
PING_IDLE_S: Final = 3.0
"""Pings end when nobody has waited for so long."""
WAIT_S_MAX: Final = 300.0
"""A peer that answers pings but does not reply for this long is stuck, not slow."""
WARY_S: Final = 30.0
"""After a peer was silent, its link is probably down for so long: a relay is tried sooner."""
RTT_SAMPLES: Final = 256
Hops = tuple[NodeId, NodeId | None]
"""Names a peer, and the device that relays to it."""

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


class Peer(Connection):
    """Represents an outgoing connection. Nothing here blocks; errors name the peer. One thread may
    send requests while another waits for replies."""

    def __init__(self, node: NodeId, address: Address, introduction: Introduction) -> None:
        self.node, self.address, self._introduction = node, address, introduction
        self.via: NodeId | None = None
        self.opened_s = time.monotonic()
        super().__init__(self._dial())
        self._earlier: list[socket.socket] = []
        """Holds the open attempts to connect before `sock`, the newest first."""
        self._redial_at_s = time.monotonic() + DIAL_S
        self.connected = False
        self.replies = deque[PeerReply | PeerRefused]()
        self._unanswered, self._lock = 0, threading.RLock()
        self._queue_hello()

    @property
    def hops(self) -> Hops:
        return self.node, self.via

    def relay_to(self, node: NodeId) -> None:
        """Turn this connection into one to another device."""
        self.post(frames.Relay(node))
        self.node, self.via = node, self.node
        self._queue_hello()

    def post(self, request: frames.Request) -> None:
        """Queue a request that is not answered."""
        with self._lock:
            self.queue(frames.pack_message(request))

    def ask(self, request: frames.Request, output_bytes: int = 0) -> None:
        """Queue a request whose reply has at most so many bytes of activations."""
        with self._lock:
            earlier = self.message_bytes_max if self._unanswered else 0
            self.message_bytes_max = max(earlier, frames.REPLY_BYTES_MAX + output_bytes)
            self._unanswered += 1
            self.post(request)

    def flush(self) -> None:
        with self._lock:
            super().flush()

    def send_now(self, pieces: frames.Pieces) -> bool:
        """Queue a frame, and return whether the socket took all of it. Raises PeerError."""
        try:
            with self._lock:
                self.queue(pieces)
                super().flush()
        except PeerError as exc:
            exc.node = self.node
            raise
        return not self._out

    def pump(self) -> None:
        """Send and receive what can be without waiting. Raises PeerError."""
        try:
            with self._lock:
                self._connect()
                self.flush()
                self._receive()
        except PeerError as exc:
            exc.node = self.node
            raise

    def close(self) -> None:
        self._close_earlier()
        super().close()

    def _receive(self) -> None:
        more = True
        while more:
            more = self.read()
            while (frame := self.frame()) is not None:
                self._deliver(frame[0].kind, frame[1])

    def _queue_hello(self) -> None:
        self.hello: dict[str, Any] | None = None
        self.queue(frames.pack_text(FrameKind.HELLO, self._introduction.to_json()))

    def _dial(self) -> Any:
        try:
            return dial(self.address, self._introduction.trust)
        except OSError as exc:
            raise PeerGone(str(peer_error(exc)), self.node) from exc

    def _connect(self) -> None:
        """Use an attempt that has connected or failed, or else begin another one when it is due."""
        if self.connected:
            return
        attempts = [self.sock, *self._earlier]  # `sock` comes first: it may have taken the HELLO
        if ended := next((each for each in attempts if arrives(each, 0.0, select.POLLOUT)), None):
            self.connected = True
            if ended is not self.sock:
                self.use(ended)
            self._earlier = [each for each in attempts if each is not ended]
            self._close_earlier()
        elif time.monotonic() >= self._redial_at_s:
            self.use(self._dial())
            self._earlier = attempts
            self._close_earlier(keep=DIALS_MAX - 1)
            pause_s = DIAL_S if len(attempts) < DIALS_MAX else REDIAL_S
            self._redial_at_s = time.monotonic() + pause_s

    def _close_earlier(self, keep: int = 0) -> None:
        while len(self._earlier) > keep:
            self._earlier.pop().close()

    def _deliver(self, kind: FrameKind, payload: memoryview) -> None:
        if self.hello is None and kind is FrameKind.ERROR:
            raise PeerGone(str(frames.unpack_refusal(payload)))
        if self.hello is None and kind is FrameKind.HELLO:
            self.hello = frames.unpack_text(payload)
            if self.hello.get("node") != self.node:
                raise PeerGone("another device answers at {}:{}".format(*self.address))
        elif (
            self.hello is None
            or not self._unanswered
            or kind not in (FrameKind.MESSAGE, FrameKind.ERROR)
        ):
            raise FrameError(f"unexpected {kind.name}")
        else:
            self._unanswered -= 1
            unpack = frames.unpack_refusal if kind is FrameKind.ERROR else frames.unpack_reply
            self.replies.append(unpack(payload))


def poll(peers: Collection[Peer], within_s: float = POLL_S) -> bool:
    """Wait until any peer is ready, and pump them all. Return whether any was ready."""
    poller = select.poll()
    for peer in peers:
        poller.register(peer.sock, peer.awaited if peer.connected else select.POLLOUT)
    ready = bool(poller.poll(within_s * 1000))
    for peer in peers:
        peer.pump()
    return ready


class Peers:
    """Connects to peers and watches them. It is thread-safe, but a connection belongs to one
    thread."""

    def __init__(
        self, introduction: Introduction, deadline_s: float, paths: Paths | None = None
    ) -> None:
        self.introduction, self.deadline_s, self.board = introduction, deadline_s, RouteBoard()
        self.paths = paths or Paths()
        self.stats = defaultdict[NodeId, PeerStats](PeerStats)
        self.links: dict[NodeId, LinkSpeed] = {}
        self.on_failure: Callable[[NodeId, PeerError], None] = lambda _node, _error: None
        """Lets the agent suspect a device."""
        self.on_late: Callable[[tuple[NodeId, ...]], None] = lambda _nodes: None
        """It is called with all late peers that have a grace period, whenever those change."""
        self._late: set[Hops] = set()
        self.silent_at_s: dict[NodeId, float] = {}
        """Records when a peer last missed the deadline, alone or together with others."""
        self._pongs = defaultdict[Hops, int](int)
        self._pinged_until_s: dict[Hops, float] = {}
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
        direct_s = self.deadline_s / (2 if {*nodes}.isdisjoint(self.silent(WARY_S)) else 10)
        with contextlib.ExitStack() as opened:
            both = zip(nodes, addresses or map(self.announced, nodes), strict=True)
            peers = [opened.enter_context(self._begin(node, address)) for node, address in both]
            self._await_hellos(peers, direct_s)
            for at, peer in enumerate(peers):
                if not peer.connected and (via := self._relay_for(peer.node, peers)):
                    peers[at] = opened.enter_context(self._connect_by((peer.node, via)))
                    peer.close()
            silent = self._await_hellos(peers, self.deadline_s - direct_s)
            if silent and (grace_s := min(self.grace_s(peer.node) for peer in silent)):
                for peer in silent:
                    self.pongs(peer.hops)  # the pings report it as late
                silent = self._await_hellos(silent, grace_s)
            if silent:
                raise PeerSlow("no connection before the deadline", silent[0].node)
            opened.pop_all()
        return peers

    def flush(self, peers: Sequence[Peer]) -> None:
        """Wait until all that is queued is on its way. Raises PeerError."""
        for peer in peers:
            peer.pump()
        self._wait(peers, lambda peer: peer.sending)

    def broadcast(self, peers: Sequence[Peer], request: frames.Request) -> None:
        """Send all the same request, which is not answered. Raises PeerError."""
        pieces = frames.pack_message(request)
        if unsent := [peer for peer in peers if not peer.send_now(pieces)]:
            self._wait(unsent, lambda peer: peer.sending)

    def replies(self, peers: Sequence[Peer], within_s: float = math.inf) -> list[PeerReply]:
        """Wait for the next reply of each peer. Raises PeerError; Interrupted only if no peer has
        another error. A peer that sends nothing for `within_s` fails even if it answers pings."""
        self._wait(peers, lambda peer: not peer.replies, within_s)
        found = [(peer.node, peer.replies.popleft()) for peer in peers]
        for node, reply in sorted(found, key=lambda each: isinstance(each[1], Interrupted)):
            if isinstance(reply, PeerRefused):
                raise type(reply)(
                    str(reply), reply.node if isinstance(reply, Interrupted) else node
                )
        return [reply for _node, reply in found if isinstance(reply, PeerReply)]

    def pongs(self, hops: Hops) -> int:
        """Return how many pings a peer has answered. Asking keeps the pings going."""
        with self._lock:
            if hops not in self._pinged_until_s:
                threading.Thread(target=self._ping, args=(hops,), name="ping", daemon=True).start()
            self._pinged_until_s[hops] = time.monotonic() + PING_IDLE_S
            return self._pongs[hops]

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

    def silent(self, within_s: float = 0.0) -> list[NodeId]:
        """Return the peers that have missed the deadline just now, or within that time."""
        since_s = time.monotonic() - max(within_s, self.deadline_s)
        return [node for node, at_s in [*self.silent_at_s.items()] if at_s > since_s]

    def forget_link(self, node: NodeId) -> None:
        """Drop what was measured on the previous path to a peer."""
        self.links.pop(node, None)

    def close(self) -> None:
        """End the pings."""
        self._closed.set()

    def _begin(self, node: NodeId, announced: Address) -> Peer:
        try:
            return Peer(node, self.paths.address(node, announced), self.introduction)
        except PeerGone:  # no route leads there
            if (via := self._relay_for(node, ())) is None:
                raise
            return self._connect_by((node, via))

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

    def _await_hellos(self, peers: Sequence[Peer], within_s: float) -> list[Peer]:
        """Wait for the peers' HELLO frames, and return those that are still silent. Raises
        PeerError."""
        polls, doubted = 0.0, False
        while (silent := [p for p in peers if p.hello is None]) and polls * POLL_S < within_s:
            polls += 0.05 if poll(silent) else 1  # bytes that drip in buy little time
            if polls * POLL_S >= DOUBT_S:
                for peer in silent:
                    self.paths.check(peer.hops, peer.opened_s)
                    if not doubted:
                        self.paths.doubt(peer.via or peer.node)
                doubted = True
        return silent

    def _relay_for(self, node: NodeId, peers: Sequence[Peer]) -> NodeId | None:
        table, reached = self.board.table, [peer.node for peer in peers if peer.hello]
        others = sorted(table.addresses.keys() - {node, self.introduction.node}) if table else []
        return random.choice(reached or others) if others else None

    def _connect_by(self, hops: Hops) -> Peer:
        """Errors name the peer, not its relay."""
        node, via = hops
        try:
            with contextlib.ExitStack() as opened:
                first = via or node
                peer = opened.enter_context(Peer(first, self.address(first), self.introduction))
                if via and not self._await_hellos([peer], self.deadline_s):
                    peer.relay_to(node)
                if peer.node != node:
                    raise PeerSlow("no connection before the deadline")
                opened.pop_all()
                return peer
        except Interrupted:
            raise
        except PeerError as exc:
            raise PeerSlow(f"it is not reachable: {exc}", node) from exc

    def _ping(self, hops: Hops) -> None:
        while self._wants_pings(hops):
            with contextlib.suppress(PeerError), self._connect_by(hops) as peer:
                while time.monotonic() < self._pinged_until_s[hops] and self._pong(peer):
                    self._pongs[hops] += 1
                    self._closed.wait(PING_S)
            self._closed.wait(PING_S)

    def _pong(self, peer: Peer) -> bool:
        peer.ask(frames.PeerPing())
        asked_s, waited_s, doubted = time.monotonic(), 0.0, False
        while not (peer.replies or self._closed.is_set()):
            waited_s, grace_s = time.monotonic() - asked_s, self.grace_s(peer.node)
            if waited_s >= self.deadline_s + grace_s:
                return False
            if grace_s and waited_s >= LATE_SHARE * self.deadline_s:
                with self._lock:
                    self._set_late(self._late | {peer.hops})
            if waited_s >= DOUBT_S and not doubted:
                self.paths.doubt(peer.via or peer.node)
                doubted = True
            self.paths.check(peer.hops, peer.opened_s)
            poll([peer], POLL_S)
        with self._lock:
            self._set_late(self._late - {peer.hops})
        if waited_s >= self.deadline_s:
            self.stats[peer.node].stalls += 1
            log.info("device %s answers again after %.1f s", peer.node, waited_s)
        return bool(peer.replies) and isinstance(peer.replies.popleft(), PeerReply)

    def _wants_pings(self, hops: Hops) -> bool:
        with self._lock:
            if self._closed.is_set() or time.monotonic() >= self._pinged_until_s[hops]:
                del self._pinged_until_s[hops]
                self._set_late(self._late - {hops})
            return hops in self._pinged_until_s

    def _set_late(self, late: set[Hops]) -> None:
        """The caller holds the lock, so that changes are reported in order."""
        if late != self._late:
            self._late = late
            self.on_late(tuple(sorted({node for node, _via in late})))


class Silence:
    """Judges peers while one thread waits for them.

    Time is counted in polls, so a device that was itself frozen or throttled blames nobody.
    """

    def __init__(
        self, peers: Peers, watched: Sequence[Hops], opened_s: float, deadlines: float = 1.0
    ) -> None:
        """The first connection to the `watched` peers was begun at `opened_s`."""
        self._peers, self._watched, self._opened_s = peers, watched, opened_s
        self._limit_s = deadlines * peers.deadline_s
        self._last_pongs: dict[Hops, tuple[int, int]] = {}
        """Records how many pongs each had sent, and at which poll the last was seen."""

    def check(self, polls: int, awaited: NodeId) -> None:
        """Judge the peers after this many polls in a row without data. Raises PeerSlow,
        Interrupted."""
        if polls * POLL_S < min(PING_S, self._limit_s / 4):
            self._last_pongs.clear()
            return
        for hops in self._watched:
            self._peers.paths.check(hops, self._opened_s)
            pongs = self._peers.pongs(hops)
            if self._last_pongs.setdefault(hops, (pongs, 0))[0] != pongs:
                self._last_pongs[hops] = pongs, polls
        limits_s = {hops: self._limit_s + self._peers.grace_s(hops[0]) for hops in self._watched}
        silent = {
            hops[0]: limit_s
            for hops, limit_s in limits_s.items()
            if self._last_pongs[hops][1] <= polls - limit_s / POLL_S
        }
        if silent:
            self._peers.silent_at_s |= dict.fromkeys(silent, time.monotonic())
            node = next(iter(silent))
            raise PeerSlow(f"it has been silent for {silent[node]:g} s", node)
        if polls * POLL_S >= WAIT_S_MAX:
            raise PeerSlow(f"it has not answered in {WAIT_S_MAX:g} s", awaited)
