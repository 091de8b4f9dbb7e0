"""A call of a peer, and the connection that it goes over, as the caller drives it.

Nothing here waits. Connecting, HELLO and the call are queued and pumped, so a peer that is off,
frozen or does not read costs its caller a deadline and never a blocked thread, and several peers
can be waited for at once (`client.py`). What an answer may make us allocate is bounded by what was
asked, before it is read.
"""

import select
import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

from coeld.compression.rows import Rows
from coeld.datapath import frames
from coeld.datapath.frames import Header, Kind, Pieces
from coeld.datapath.spent import Traffic
from coeld.errors import FrameError, PeerError, PeerGone
from coeld.ids import NodeId
from coeld.peers.connection import Connection
from coeld.peers.server import Introduction
from coeld.peers.sockets import DIAL_S, arrives, dial, peer_error

NEVER: Final = float("inf")
Address = tuple[str, int]


@dataclass(slots=True, eq=False)
class Call:
    """Layers that a peer runs; `outcome` is set when it has ended."""

    connection: "Outgoing"
    call_id: int
    layer: int
    shape: tuple[int, int]
    """Of the answer."""
    row_layers: int
    """Rows times layers that the peer works on."""
    started_s: float
    deadline_s: float
    traffic: Traffic
    """Its rows on their way out, and the answer, once it has come."""
    outcome: Rows | PeerError | None = None
    computed_us: int = 0
    """Of its time, what the peer computed."""
    prolonged: bool = False
    """Its deadline was, since the answer had begun to arrive."""

    @property
    def node(self) -> NodeId:
        return self.connection.node


class Outgoing(Connection):
    """A connection that this device has begun: one call at a time."""

    def __init__(self, node: NodeId, address: Address, introduction: Introduction) -> None:
        """Begin to connect, and to introduce ourselves. Raises PeerGone."""
        try:
            super().__init__(dial(address, introduction.trust))
        except OSError as exc:
            raise peer_error(exc) from exc
        self.node, self.address, self._trust = node, address, introduction.trust
        self.requests: set[int] = set()
        """That may have caches there."""
        self.call: Call | None = None
        self.said: dict[str, Any] | None = None
        """What the peer has said of itself."""
        self.silent_s = 0.0
        """When it was last seen without a complete answer."""
        self._redial_s = DIAL_S
        self.redial_at_s = time.monotonic() + DIAL_S
        """If it is not connected by then, another attempt is to be made: `pump` does so."""
        self._out += frames.pack_text(Kind.HELLO, 0, introduction.to_json())

    @property
    def dialling(self) -> bool:
        """Whether an attempt to connect was in vain, and no later one has succeeded."""
        return self.said is None and self._redial_s > DIAL_S and self.redial_at_s < NEVER

    def ask(self, call: Call, pieces: Pieces) -> None:
        """Queue a call. Raises PeerError."""
        assert self.call is None
        self.call = call
        self.silent_s = call.started_s
        self.begin(pieces)

    def pump(self) -> None:
        """Send and receive what can be without waiting. Raises PeerError: then close it."""
        if self.redial_at_s < NEVER and self.redial_at_s <= (now_s := time.monotonic()):
            self._redial(now_s)
        self.flush()
        more = True
        while more:
            more = self.read()
            while (frame := self.frame()) is not None:
                self._deliver(*frame)

    def expect(self, header: Header) -> None:
        if self.said is None:
            if header.kind not in (Kind.HELLO, Kind.ERROR):
                raise FrameError("the first frame must be HELLO")
            return
        call = self.call
        if call is None or header.call_id != call.call_id:
            raise FrameError("an answer to another call")
        asked, answered = (call.layer, call.shape), (header.layer, (header.rows, header.hidden))
        if header.kind is not Kind.ERROR and (header.kind is not Kind.RESULT or answered != asked):
            raise FrameError(f"asked for {asked}, got {header.kind.name} {answered}")

    def _redial(self, now_s: float) -> None:
        """Unless it is connected: the first packet, or its answer, may be lost."""
        if arrives(self.sock, 0.0, select.POLLOUT):
            self.redial_at_s = NEVER
            return
        self.sock.close()
        try:
            self.use(dial(self.address, self._trust))
        except OSError as exc:
            raise peer_error(exc) from exc
        self._redial_s *= 2
        self.redial_at_s = now_s + self._redial_s

    def _deliver(self, header: Header, payload: memoryview) -> None:
        if self.said is None:
            if header.kind is Kind.ERROR:
                raise PeerGone(str(frames.refusal(payload)))
            said = frames.unpack_text(payload)
            if said.get("node") != self.node:
                raise PeerGone("another device answers at {}:{}".format(*self.address))
            self.said = said
            return
        call = self.call
        assert call is not None
        if header.kind is Kind.ERROR:
            call.outcome = frames.refusal(payload)
        else:
            rows, call.computed_us = frames.unpack_result(header, payload)
            received_bytes = header.payload_bytes - frames.COMPUTED.size
            call.traffic = call.traffic.back(received_bytes, header.error)
            # The buffer is the connection's.
            call.outcome = rows.copy()
        self.call = None


def wait_for(connections: Collection[Outgoing], until_s: float) -> None:
    """Until one of them has something to pump."""
    poller = select.poll()
    for connection in connections:
        poller.register(connection.sock, connection.awaited)
        until_s = min(until_s, connection.redial_at_s)
    poller.poll(max(0.0, until_s - time.monotonic()) * 1000)
