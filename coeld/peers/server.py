"""Direct TCP between engines: the end that runs spans for peers, and joins their groups.

Blocking sockets in threads, because the latency of a call is what counts and this is the shortest
path there is: the decoder's own thread writes the rows and reads the answer, the peer's thread
that was blocked in `recv` runs what is asked for and writes back: one wake-up on each side a call.

A connection starts with HELLO both ways (swarm, model, node); then the caller sends SPAN
and gets RESULT or ERROR, in order; FREE is not answered. The caches that spans leave behind belong
to their connection: they go when it closes, and keepalive closes it when the caller's machine is
gone.
"""

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from coeld.compression.rows import Rows, encode_for
from coeld.datapath import frames
from coeld.datapath.frames import Header, Kind, Pieces, SpanCall
from coeld.errors import FrameError, PeerError, PeerRefused, PeerSlow, StartError
from coeld.ids import NodeId
from coeld.peers import handover
from coeld.peers.connection import Connection
from coeld.peers.sockets import Trust, peer_of
from coeld.trust import RENEW

CONNECTIONS_MAX: Final = 256
"""Threads a server starts: for each request in step, up to as many as its group has devices."""
STRANGERS_MAX: Final = 16
"""Of them for callers at one address that have not said yet who they are."""
ACCEPT_AGAIN_S: Final = 0.05
"""After a caller could not be accepted: file descriptors may be free again by then."""
FRAME_TIMEOUT_S: Final = 5.0
"""A frame that has begun must be complete by then; between frames a peer may be silent."""
END_S: Final = 0.5
"""For callers' threads to end: the agent is harsh after twice that."""
NAMED_MAX: Final = 64
"""Devices with another version that the log names, each once."""
log = logging.getLogger(__name__)


class SpanHost(Protocol):
    """What runs spans for one connection, in its thread. See coeld.datapath.guests.Guest."""

    def span(self, asked: SpanCall, x: Rows) -> Rows: ...
    def free(self, number: int) -> None: ...
    def together(self, connection: Connection, header: Header, payload: memoryview) -> None: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Introduction:
    """Who is calling: both ends must agree on swarm and model."""

    swarm: str
    model: str
    node: NodeId
    trust: Trust | None = None
    """None: nothing is encrypted."""

    def to_json(self) -> dict[str, Any]:
        return {"swarm": self.swarm, "model": self.model, "node": self.node}


class Caller(Connection):
    """A connection from a peer."""

    hidden_max = 0
    """Of rows: none before it is known who calls."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self.host = peer_of(sock)

    def expect(self, header: Header) -> None:
        if header.hidden > self.hidden_max:
            raise FrameError(f"rows of {header.hidden}, not of {self.hidden_max}")
        if not self.hidden_max and header.kind is not Kind.HELLO:
            raise FrameError("the first frame must be HELLO")


class PeerServer:
    """Serves peers on one listening socket. `close` ends every thread."""

    def __init__(self, host: str, port: int, trust: Trust | None = None) -> None:
        """`host`: with "@" the name (abstract) at which the agent hands connections over, which are
        then encrypted. Raises OSError when the address is taken."""
        self._trust = trust
        self._key_outdated = False
        if host.startswith("@"):
            assert trust is not None, "only encrypted connections are handed over"
            self._listener = handover.listen(host[1:])
            self.host, self.port = host, port
        else:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            self._listener = socket.create_server((host, port), family=family, backlog=32)
            self.host, self.port = self._listener.getsockname()[:2]
        self.refused = 0
        """Connections and frames turned away."""
        self.busy = False
        """Lots are loaded, perhaps through the links that others would measure."""
        self._introduction: Introduction | None = None
        self._welcome: Callable[[], SpanHost] | None = None
        self._hidden = 0
        self._named: set[str] = set()
        self._connections: set[Caller] = set()
        self._left = threading.Condition()
        """Guards them, and tells when one has ended."""
        self._acceptor = threading.Thread(target=self._accept, name="peers.accept", daemon=True)
        self._acceptor.start()

    def serve(
        self, introduction: Introduction, hidden: int, welcome: Callable[[], SpanHost]
    ) -> None:
        """From now on answer calls with rows of `hidden` values, through what `welcome` makes for
        each connection. Present ones, which may be about another model, are closed."""
        self._introduction, self._hidden, self._welcome = introduction, hidden, welcome
        self._hang_up(0)

    def rest(self) -> None:
        """From now on answer nobody, until `serve`. Returns when no caller's thread holds anything
        of the model any more, or after FRAME_TIMEOUT_S."""
        self._introduction = self._welcome = None
        self._hang_up(FRAME_TIMEOUT_S)

    def close(self) -> None:
        """Returns when no caller's thread runs any more, or after END_S."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._acceptor.join(END_S)
        self._hang_up(END_S)

    def _hang_up(self, within_s: float) -> None:
        with self._left:
            for connection in self._connections:
                connection.hang_up()
            self._left.wait_for(lambda: not self._connections, within_s)

    def _accept(self) -> None:
        while True:
            try:
                connection = self._next()
            except (OSError, MemoryError):
                if self._listener.fileno() < 0:
                    return
                time.sleep(ACCEPT_AGAIN_S)  # no file descriptor is free, or it is closed just now
                continue
            if connection is None:
                continue
            with self._left:
                strangers = [c.host for c in self._connections if not c.hidden_max]
                full = len(self._connections) >= CONNECTIONS_MAX
                full |= strangers.count(connection.host) >= STRANGERS_MAX
                if not full:
                    self._connections.add(connection)
            if full:
                self.refused += 1
                connection.close()
                continue
            thread = threading.Thread(
                target=self._converse, args=(connection,), name="peers.serve", daemon=True
            )
            try:
                thread.start()
            except RuntimeError:  # the system lets no further thread begin
                self._let_go(connection)

    def _next(self) -> Caller | None:
        """The next caller; None: it was something else. Raises OSError, MemoryError."""
        with contextlib.ExitStack() as unless_accepted:
            if self._trust is None:
                sock = self._listener.accept()[0]
            else:
                what, plain = handover.receive(self._listener)
                if plain:
                    unless_accepted.enter_context(plain)
                if what == RENEW or (plain and self._key_outdated):
                    self._renew(self._trust)
                if plain is None or self._key_outdated:
                    return None
                sock = self._trust.secure(plain, True)
            caller = Caller(unless_accepted.enter_context(sock))
            unless_accepted.pop_all()
            return caller

    def _renew(self, trust: Trust) -> None:
        """Load the swarm's new key. Until that succeeds, no caller is accepted with the old one."""
        try:
            trust.renew()
            self._key_outdated = False
        except StartError as exc:
            if not self._key_outdated:
                log.error("refusing peers until the swarm's new key can be loaded: %s", exc)
            self._key_outdated = True
        self._hang_up(0)

    def _converse(self, connection: Caller) -> None:
        """One caller, until it leaves or breaks the protocol."""
        with contextlib.ExitStack() as hosts:
            hosts.callback(self._let_go, connection)
            try:
                self._greet(connection)
                self._attend_to(connection, hosts)
            except FrameError as exc:
                self._turn_away(connection, str(exc), FRAME_TIMEOUT_S)
            except PeerSlow as exc:
                why = f"a frame did not go through in {FRAME_TIMEOUT_S:g} s: {exc}"
                self._turn_away(connection, why, 0)
            except PeerError:
                pass  # it left

    def _attend_to(self, connection: Caller, hosts: contextlib.ExitStack) -> None:
        """Answer call after call. What runs spans is closed with `hosts`. Raises PeerError."""
        host: SpanHost | None = None
        while True:
            header, payload = connection.receive(None, FRAME_TIMEOUT_S)
            if header.kind is Kind.BALLAST:
                continue
            if host is None:
                if (welcome := self._welcome) is None:
                    raise FrameError("no model is open here any more")
                host = hosts.enter_context(contextlib.closing(welcome()))
            if header.kind in (Kind.GROUP, Kind.STEP):
                host.together(connection, header, payload)
            elif header.kind is Kind.FREE:
                host.free(header.call_id)
            else:
                connection.send(self._answer(connection, header, payload, host), FRAME_TIMEOUT_S)

    def _turn_away(self, connection: Caller, why: str, within_s: float) -> None:
        """Say why; to a stranger in a frame that it can read though it speaks another version."""
        self.refused += 1
        theirs = frames.VERSION if connection.hidden_max else connection.version
        with contextlib.suppress(PeerError, OSError):
            if theirs != frames.VERSION:
                why = (
                    f"this device speaks version {frames.VERSION} of the data path, its caller "
                    f"{theirs}: install the same coeld on both"
                )
                self._name(connection.host, why)
            connection.send(frames.pack_text(Kind.ERROR, 0, {"message": why}, theirs), within_s)

    def _name(self, host: str, why: str) -> None:
        """Once in the log."""
        if host not in self._named and len(self._named) < NAMED_MAX:
            self._named.add(host)
            log.warning("%s was turned away: %s", host, why)

    def _let_go(self, connection: Caller) -> None:
        connection.close()
        with self._left:
            self._connections.discard(connection)
            self._left.notify_all()

    def _greet(self, connection: Caller) -> None:
        """Check who calls. Raises PeerError."""
        header, payload = connection.receive(FRAME_TIMEOUT_S, FRAME_TIMEOUT_S)
        theirs, ours = frames.unpack_text(payload), self._introduction
        if ours is None:
            raise FrameError("no model is open here yet")
        for key, value in (("swarm", ours.swarm), ("model", ours.model)):
            if theirs.get(key) != value:
                raise FrameError(f"this device has another {key}")
        said = {**ours.to_json(), "busy": self.busy}
        connection.send(frames.pack_text(Kind.HELLO, header.call_id, said), FRAME_TIMEOUT_S)
        connection.hidden_max = self._hidden

    def _answer(
        self, connection: Caller, header: Header, payload: memoryview, host: SpanHost
    ) -> Pieces:
        """To a SPAN. Raises FrameError."""
        started_s = time.monotonic()
        if header.hidden != self._hidden:
            raise FrameError(f"rows of {header.hidden}, not of {self._hidden}")
        if header.kind is not Kind.SPAN:
            raise FrameError(f"unexpected {header.kind.name}")
        try:
            y = host.span(*frames.unpack_span(header, payload))
        except PeerRefused as exc:
            return frames.pack_refusal(header.call_id, exc)
        computed_us = int((time.monotonic() - started_s) * 1e6)
        coded = encode_for(connection.link(), y, header.error) if header.error > 0 else None
        return frames.pack_result(header.call_id, header.layer, y, computed_us, coded)
