"""The one client for all that this device asks of peers: spans, groups, probes.

Calls of spans go over *lines*, each a connection of its own with one call at a time: line 0, and
one for each further request at once. The caches that a call leaves at the peer belong to its line,
and go when that closes, as it does when the call fails or is given up.
"""

import itertools
import select
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from coeld.compression.rows import LinkSpeed, Rows, encode_for
from coeld.datapath import frames
from coeld.datapath.frames import SpanCall
from coeld.datapath.pace import LinkMeter, Paces
from coeld.datapath.ports import OWN_LINE
from coeld.datapath.spent import EXACT, Errors, Traffic
from coeld.errors import PeerError, PeerSlow
from coeld.ids import NodeId
from coeld.peers.calls import NEVER, Address, Call, Outgoing, wait_for
from coeld.peers.groups import Partner
from coeld.peers.server import Introduction
from coeld.peers.sockets import arrives, greeting_s, highest_rate

CONNECT_S: Final = 0.5
"""For a probe. A link that is down counts as that slow: so the market stops placing a group over
it, while both its ends live."""
RTT_SAMPLES: Final = 256
"""Kept for each peer: their median is in `coeld status`."""
LINK_BYTES: Final = 1 << 14
"""Calls that send less say nothing about a link's speed."""
LOOK_S: Final = 0.05
"""An answer found later than this after the last look counts as having come by then."""


@dataclass(slots=True)
class PeerStats:
    """What calls to one peer, and passes in step with it, have looked like."""

    calls: int = 0
    failures: int = 0
    late: int = 0
    """Calls that were given up."""
    rtt_us: deque[int] = field(default_factory=lambda: deque(maxlen=RTT_SAMPLES))
    """From the call to its last byte received, the peer's compute included."""


class PeerPool:
    """See the module. Any thread, but each line only one at a time."""

    def __init__(self, introduction: Introduction, call_deadline_s: float) -> None:
        self._introduction, self.call_deadline_s = introduction, call_deadline_s
        self._lines: dict[tuple[NodeId, int], Outgoing] = {}
        self._ids = itertools.count(1)
        self._stats = defaultdict[NodeId, PeerStats](PeerStats)
        self.links: dict[NodeId, LinkSpeed] = {}
        """As far as known."""
        self.paces, self.meter = Paces(), LinkMeter()

    def span(
        self,
        node: NodeId,
        address: Address,
        asked: SpanCall,
        x: Rows,
        errors: Errors = EXACT,
        line: int = OWN_LINE,
    ) -> Call:
        """Send rows (n, H) of a request, which may err so much, through layers of a peer. Raises
        PeerError."""
        connection = self._line(node, address, line)
        connection.requests.add(asked.number)
        coded = encode_for(self.links.get(node), x, errors[0])
        row_layers, answer = len(x) * (asked.stop - asked.first), (asked.keep, x.shape[1])
        now_s, call_id = time.monotonic(), next(self._ids) & 0xFFFFFFFF
        until_s = now_s + self.call_deadline_s + self.paces.allowed_s(node, row_layers)
        sent = Traffic.out(x, coded)
        call = Call(connection, call_id, asked.first, answer, row_layers, now_s, until_s, sent)
        try:
            connection.ask(call, frames.pack_span(call_id, asked, x, coded, errors[1]))
        except PeerError as exc:
            self._lose(call, exc)
            raise
        while call.outcome is None and connection.sending:  # so that the peer works while we do
            self._wait([call], NEVER)
        return call

    def ready(self, calls: Sequence[Call], until_s: float) -> list[Call]:
        """Those of `calls` that have ended, as soon as there is one; none at `until_s`."""
        while not any(call.outcome is not None for call in calls):
            self._wait(calls, until_s)
            if time.monotonic() >= until_s:
                break
        return [call for call in calls if call.outcome is not None]

    def result(self, call: Call) -> Rows:
        """What came back, (n, H); waits for it. Raises PeerError."""
        while call.outcome is None:
            self._wait([call], NEVER)
        if isinstance(call.outcome, PeerError):
            raise call.outcome
        return call.outcome

    def give_up(self, call: Call) -> None:
        """Do not wait for it any longer. Does nothing if it has ended."""
        if call.outcome is None:
            self._stats[call.node].late += 1
            call.outcome = PeerSlow("nobody waits for it")
            self._close(call.connection)

    def free(self, node: NodeId, number: int, line: int = OWN_LINE) -> None:
        """Let the peer drop a request's caches; one that cannot be reached has none."""
        if (connection := self._lines.get((node, line))) is None:
            return
        connection.requests.discard(number)
        if line != OWN_LINE and not connection.requests:
            self._close(connection)
            return
        try:
            connection.begin(frames.pack_free(number))
        except PeerError as exc:
            self._close(connection)
            if connection.call is not None:
                self._lose(connection.call, exc)

    def partner(self, node: NodeId, address: Address) -> Partner:
        """Begin a connection to a device of the same group, the caller's own. Raises PeerError."""
        return Partner(node, address, self._introduction)

    def _line(self, node: NodeId, address: Address, number: int) -> Outgoing:
        """The connection of that number. Raises PeerError."""
        if (connection := self._lines.get((node, number))) is not None:
            if connection.address == address:
                return connection
            self._close(connection)
        connection = self._lines[node, number] = Outgoing(node, address, self._introduction)
        return connection

    def _close(self, connection: Outgoing) -> None:
        for key, line in list(self._lines.items()):
            if line is connection:
                del self._lines[key]
        connection.close()

    def _wait(self, calls: Sequence[Call], until_s: float) -> None:
        """Until any of these can read or write; end those that are overdue."""
        until_s = min(until_s, *(call.deadline_s for call in calls))
        wait_for([call.connection for call in calls], until_s)
        for call in calls:
            try:
                call.connection.pump()
                self._look_at(call, time.monotonic())
            except PeerError as exc:
                self._lose(call, exc)

    def _look_at(self, call: Call, now_s: float) -> None:
        """Raises PeerSlow. What began to arrive while its caller did something else gets time for
        the rest; an answer that nobody looked for meanwhile may have lain there long."""
        connection = call.connection
        if isinstance(call.outcome, PeerError):
            self.failed(call.node)
        elif call.outcome is not None:
            took_s = min(now_s, connection.silent_s + LOOK_S) - call.started_s
            self.used(connection, took_s, call.traffic.sent_bytes >= LINK_BYTES)
            self.paces.needed(call.node, took_s, call.row_layers)
        elif connection.dialling and now_s >= call.started_s + self.call_deadline_s:
            raise PeerSlow("no connection before the deadline")
        elif now_s >= call.deadline_s:
            if call.prolonged or not connection.arriving:
                self.paces.overran(call.node, call.row_layers)
                raise PeerSlow("no answer before the deadline")
            call.deadline_s, call.prolonged = now_s + self.call_deadline_s, True
        connection.silent_s = now_s

    def _lose(self, call: Call, error: PeerError) -> None:
        self._close(call.connection)
        self.failed(call.node)
        call.outcome = error if call.outcome is None else call.outcome

    # What is known of peers

    def failed(self, node: NodeId) -> None:
        self._stats[node].failures += 1
        self.meter.doubt(node)

    def used(self, connection: Outgoing, took_s: float, large: bool) -> None:
        """A call or a pass went over it; a `large` one tells how fast its link is."""
        stats = self._stats[connection.node]
        stats.calls += 1
        stats.rtt_us.append(int(took_s * 1e6))
        if large and (link := connection.link()):
            self.links[connection.node] = link
        if large:
            self.meter.carried(connection.node)

    def probe(self, node: NodeId, address: Address) -> None:
        """Measure a link with a connection of its own. Any thread. Raises PeerError, which
        says no more than that there was nothing to measure."""
        connection = Outgoing(node, address, self._introduction)
        try:
            if not arrives(connection.sock, CONNECT_S, select.POLLOUT):
                self.meter.connected(node, CONNECT_S, time.monotonic())
                raise PeerSlow("no connection in time")
            rtt_s, until_s = greeting_s(connection.sock), time.monotonic() + self.call_deadline_s
            connection.pump()
            while connection.said is None:
                if not arrives(connection.sock, until_s - time.monotonic()):
                    raise PeerSlow("no answer before the deadline")
                connection.pump()
            if rtt_s and not connection.said.get("busy"):
                self.meter.connected(node, rtt_s, time.monotonic())
                if self.meter.wants_rate(node):
                    connection.send(frames.pack_ballast(), CONNECT_S)
                    self.meter.delivered(node, highest_rate(connection.sock, CONNECT_S))
        finally:
            connection.close()

    def stats(self) -> dict[NodeId, PeerStats]:
        return dict(self._stats)

    def close(self) -> None:
        for connection in list(self._lines.values()):
            self._close(connection)
