"""Accepts connections from other engines, and serves each in a thread of its own.

The thread that was blocked in `recv` computes and replies itself: one wake-up per request. What a
connection has pinned is released when it closes, and TCP keepalive closes it when the caller's
machine is gone.

There is no event loop, because a computing thread could starve it.
"""

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from coeld.engine.parallel.transport import frames, handover
from coeld.engine.parallel.transport.connection import Connection, Introduction
from coeld.engine.parallel.transport.frames import FrameKind
from coeld.engine.parallel.transport.sent import cargo_of
from coeld.engine.parallel.transport.sockets import Trust, peer_of
from coeld.errors import FrameError, PeerError, PeerRefused, PeerSlow, StartError
from coeld.host.socket_owner import caller_uid
from coeld.host.tcp import open_listener
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.trust import RENEW
from coeld.trust.accounts import NOT_LOCAL, LocalAccounts

CONNECTIONS_MAX: Final = 256
"""A server starts at most this many threads. Each group needs up to one per rank, and each pinging
peer one."""
STRANGERS_MAX: Final = 16
"""At most this many connections from one address may wait for their HELLO."""
ACCEPT_AGAIN_S: Final = 0.05
"""A failed accept is retried after this time, when file descriptors may be free again."""
FRAME_TIMEOUT_S: Final = 5.0
"""A frame that has begun must be complete by then; between frames a peer may be silent."""
END_S: Final = 0.5
"""Callers' threads get this long to end; the agent kills the engine after twice that."""
NAMED_MAX: Final = 64
"""The log names at most this many devices with another version, each once."""
log = logging.getLogger(__name__)


class Handler(Protocol):
    """Serves one connection. See coeld.engine.parallel.incoming."""

    def handle(self, request: frames.Request) -> frames.PeerReply | None: ...
    def close(self) -> None: ...


class Served(NamedTuple):
    """Describes a model that peers may call. `welcome` makes the handler of each connection."""

    introduction: Introduction
    hidden: int
    welcome: Callable[[Connection], Handler]


class IncomingConnection(Connection):
    """Represents a connection from a peer."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self.host, self.known = peer_of(sock), False
        self.model = ""
        """It asked for the model with this hash."""


class PeerServer:
    """Serves peers on one listening socket. `close` ends every thread."""

    def __init__(
        self,
        host: str,
        port: int,
        trust: Trust | None = None,
        accounts: LocalAccounts | None = None,
    ) -> None:
        """A `host` that begins with "@" names the abstract socket at which the agent hands
        connections over, which are then encrypted. With `accounts`, callers of any other account
        are refused. Raises OSError when the address is taken."""
        self._trust, self.accounts = trust, accounts
        self._key_outdated = False
        self.on_key_change: Callable[[], None] = lambda: None
        if host.startswith("@"):
            assert trust is not None, "only encrypted connections are handed over"
            self._listener = handover.listen(host[1:])
            self.host, self.port = host, port
        else:
            self._listener = open_listener(host, port)
            self.host, self.port = self._listener.getsockname()[:2]
        self.refused = 0
        """Counts the refused connections and frames."""
        self._served: dict[str, Served] = {}
        """The key is the model's hash."""
        self._logged_hosts: set[str] = set()
        self._connections: set[IncomingConnection] = set()
        self._left = threading.Condition()
        """Guards the connections, and is notified when one has ended."""
        self._closing = False
        self._acceptor = threading.Thread(target=self._accept, name="peers.accept", daemon=True)
        self._acceptor.start()

    def serve(
        self, introduction: Introduction, hidden: int, welcome: Callable[[Connection], Handler]
    ) -> None:
        """From now on also answer calls about this model, whose rows have `hidden` values."""
        self._served[introduction.model] = Served(introduction, hidden, welcome)

    def rest(self, model: str) -> None:
        """From now on answer no calls about this model. Returns when no caller's thread holds
        anything of it any more, or after FRAME_TIMEOUT_S."""
        self._served.pop(model, None)
        self._hang_up(FRAME_TIMEOUT_S, model)

    def close(self) -> None:
        """Returns when no caller's thread runs any more, or after END_S."""
        self._closing = True
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join(END_S)
        self._listener.close()  # not before: the thread could accept on a reused descriptor
        self._hang_up(END_S)

    def _hang_up(self, within_s: float, model: str = "") -> None:
        """Hang up on the callers of one model, or on all."""
        with self._left:
            callers = {each for each in self._connections if model in ("", each.model)}
            for connection in callers:
                connection.hang_up()
            self._left.wait_for(lambda: callers.isdisjoint(self._connections), within_s)

    def _accept(self) -> None:
        while not self._closing:
            try:
                connection = self._next()
            except (OSError, MemoryError):
                if not self._closing:
                    time.sleep(ACCEPT_AGAIN_S)  # no file descriptor is free
                continue
            if connection is None:
                continue
            with self._left:
                strangers = [c.host for c in self._connections if not c.known]
                full = len(self._connections) >= CONNECTIONS_MAX
                full |= strangers.count(connection.host) >= STRANGERS_MAX
                if not full:
                    self._connections.add(connection)
            if full:
                self.refused += 1
                connection.close()
                continue
            thread = threading.Thread(
                target=self._serve_caller, args=(connection,), name="peers.serve", daemon=True
            )
            try:
                thread.start()
            except RuntimeError:  # the system lets no further thread begin
                self._drop(connection)

    def _next(self) -> IncomingConnection | None:
        """Accept the next caller, or return None for another message. Raises OSError,
        MemoryError."""
        with contextlib.ExitStack() as unless_accepted:
            if self._trust is None:
                sock = self._listener.accept()[0]
            else:
                what, plain = handover.receive(self._listener)
                if plain:
                    unless_accepted.enter_context(plain)
                if what == RENEW or (plain and self._key_outdated):
                    self._renew(self._trust)
                if what == RENEW:
                    self.on_key_change()
                if plain is None or self._key_outdated:
                    return None
                sock = self._trust.secure(plain, True)
            caller = IncomingConnection(unless_accepted.enter_context(sock))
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

    def _serve_caller(self, connection: IncomingConnection) -> None:
        """Serve one caller until it leaves or breaks the protocol."""
        with contextlib.ExitStack() as hosts:
            hosts.callback(self._drop, connection)
            try:
                self._check_hello(connection)
                self._serve_requests(connection, hosts)
            except FrameError as exc:
                self._refuse(connection, str(exc), FRAME_TIMEOUT_S)
            except PeerSlow as exc:
                why = f"a frame did not go through in {FRAME_TIMEOUT_S:g} s: {exc}"
                self._refuse(connection, why, 0)
            except PeerError:
                pass  # it left

    def _serve_requests(self, connection: IncomingConnection, opened: contextlib.ExitStack) -> None:
        """Answer request after request. Raises PeerError."""
        if (served := self._served.get(connection.model)) is None:
            raise FrameError("the model is not open here any more")
        handler = opened.enter_context(contextlib.closing(served.welcome(connection)))
        while True:
            header, payload = connection.receive(None, FRAME_TIMEOUT_S)
            if header.kind is not FrameKind.MESSAGE:
                raise FrameError(f"unexpected {header.kind.name}")
            try:
                request = frames.unpack_request(payload)
                connection.cargo = cargo_of(request)
                reply = handler.handle(request)
                del request  # an idle connection must not hold a batch
                if reply is not None:
                    connection.send(frames.pack_message(reply), FRAME_TIMEOUT_S)
            except PeerRefused as exc:
                connection.send(frames.pack_refusal(exc), FRAME_TIMEOUT_S)

    def _refuse(self, connection: IncomingConnection, why: str, within_s: float) -> None:
        """Send the reason. A caller of another version gets it in a frame that it can read."""
        self.refused += 1
        theirs = frames.VERSION if connection.known else connection.version
        with contextlib.suppress(PeerError, OSError):
            if theirs != frames.VERSION:
                why = (
                    f"this device speaks version {frames.VERSION} of the data path, its caller "
                    f"{theirs}: install the same coeld on both"
                )
                self._log_refusal(connection.host, why)
            connection.send(frames.pack_text(FrameKind.ERROR, {"message": why}, theirs), within_s)

    def _log_refusal(self, host: str, why: str) -> None:
        """Log a refusal, once for each host."""
        if host not in self._logged_hosts and len(self._logged_hosts) < NAMED_MAX:
            self._logged_hosts.add(host)
            log.warning("%s was refused: %s", host, why)

    def _drop(self, connection: IncomingConnection) -> None:
        connection.close()
        with self._left:
            self._connections.discard(connection)
            self._left.notify_all()

    def _check_hello(self, connection: IncomingConnection) -> None:
        """Check the caller and its HELLO, and answer it. Raises PeerError."""
        if self.accounts and not self.accounts.admits(caller_uid(connection.sock)):
            raise FrameError(NOT_LOCAL)
        header, payload = connection.receive(FRAME_TIMEOUT_S, FRAME_TIMEOUT_S)
        if header.kind is not FrameKind.HELLO:
            raise FrameError("the first frame must be HELLO")
        theirs = frames.unpack_text(payload)
        connection.model = str(theirs.get("model"))
        if not self._served:
            raise FrameError("no model is open here yet")
        if (served := self._served.get(connection.model)) is None:
            raise FrameError("this device has another model")
        ours = served.introduction
        if theirs.get("swarm") != ours.swarm:
            raise FrameError("this device has another swarm")
        if theirs.get("numerics") != ours.numerics:
            why = "the two devices compute different logits: install the same coeld on both"
            self._log_refusal(connection.host, why)
            raise FrameError(why)
        connection.send(frames.pack_text(FrameKind.HELLO, ours.to_json()), FRAME_TIMEOUT_S)
        connection.known = True
        connection.message_bytes_max = (
            frames.CONTROL_BYTES_MAX + 8 * BATCH_TOKENS_MAX * served.hidden
        )
