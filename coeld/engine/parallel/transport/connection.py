"""Carries whole frames over a socket, at either end.

A frame that has arrived whole costs one system call, and so does one that the socket takes whole;
only what is left over is waited for. Whoever uses a connection closes it: other threads may only
hang up, for a number that is free again may be somebody else's socket by the time it is read from.
"""

import contextlib
import select
import socket
import time
from dataclasses import dataclass
from typing import Any, Final, Self

from coeld.compression.rows import LinkSpeed
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.frames import HEADER, MAGIC, NUMERICS, VERSION, Header, Pieces
from coeld.engine.parallel.transport.sent import SENT, Cargo
from coeld.engine.parallel.transport.sockets import (
    Congestion,
    Trust,
    arrives,
    link_of,
    peer_error,
    prepare,
)
from coeld.errors import Interrupted, PeerError, PeerSlow
from coeld.ids import NodeId
from coeld.trust.accounts import LocalAccounts

RECEIVE_BYTES: Final = 1 << 14
"""The receive buffer starts at this size, which holds a row of a large model."""
PIECES_MAX: Final = 64
"""One sendmsg gets at most this many pieces, which is below the kernel's limit."""

Frame = tuple[Header, memoryview]
"""The payload is a view that the next frame overwrites."""


@dataclass(frozen=True, slots=True)
class Introduction:
    """Holds the contents of HELLO. Both ends must agree on swarm, model and numerics."""

    swarm: str
    model: str
    node: NodeId
    trust: Trust | None = None
    """Without it, nothing is encrypted."""
    accounts: LocalAccounts | None = None
    """If this is set, nothing is sent to a listener of any other account."""
    numerics: int = NUMERICS

    def check_listener(self, sock: socket.socket) -> None:
        """Raise PeerError if nothing may be sent on a socket that has finished connecting."""
        try:
            if self.accounts:
                self.accounts.check_listener(sock)
        except OSError as exc:
            raise peer_error(exc) from exc

    def to_json(self) -> dict[str, Any]:
        return {key: getattr(self, key) for key in ("swarm", "model", "node", "numerics")}


class Connection:
    """Sends and receives frames. One thread uses it at a time, except for `hang_up`."""

    def __init__(self, sock: socket.socket) -> None:
        prepare(sock)
        self.sock, self._congestion = sock, Congestion(sock)
        self.message_bytes_max = 0
        """Larger frames are refused before there is room for them."""
        self.cargo: Cargo = "activations"
        """What is queued from now on is counted as this."""
        self._out: Pieces = []
        self._in = bytearray(RECEIVE_BYTES)
        self._have = 0
        self._more = False
        """Something may be left that has been decrypted already: poll does not see it."""
        self._taken = 0
        """This many bytes of `_in` are the frame that was returned last."""
        self._hung_up = False

    def use(self, sock: socket.socket) -> None:
        """Go on with another socket to the same address, before anything has been sent."""
        prepare(sock)
        self.sock = sock
        self._congestion.move_to(sock)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    @property
    def wire(self) -> int:
        """Return its handle for the kernels; see coeld/engine/model/native/allreduce/wire.h."""
        return getattr(self.sock, "wire", 0) or self.sock.fileno()

    @property
    def sending(self) -> bool:
        """Return whether bytes are left that the socket would not take yet."""
        return bool(self._out)

    @property
    def awaited(self) -> int:
        """Return the events to poll for."""
        in_handshake = getattr(self.sock, "node", True) is None  # TLS has to read first
        return select.POLLIN | (select.POLLOUT if self._out and not in_handshake else 0)

    @property
    def version(self) -> int:
        """Return the other end's version, if its last frame was refused for it, or else this
        device's."""
        begun = self._in[: min(self._have, len(MAGIC) + 1)]
        return begun[-1] if len(begun) > len(MAGIC) and begun.startswith(MAGIC) else VERSION

    def queue(self, pieces: Pieces) -> int:
        """Queue the pieces of a frame, which must not change before all are sent. Return its
        size in bytes."""
        size = sum(map(len, pieces))
        SENT.add(self.cargo, size)
        self._congestion.suit(size)
        self._out += pieces
        return size

    def flush(self) -> None:
        """Send what can be without waiting. Raises PeerError."""
        out = self._out
        while out:
            try:
                sent = self.sock.sendmsg(out[:PIECES_MAX], (), socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError as exc:
                raise self._error(exc) from exc
            whole = 0
            for piece in out:
                if sent < len(piece):
                    break
                sent, whole = sent - len(piece), whole + 1
            del out[:whole]
            if sent:
                out[0] = memoryview(out[0])[sent:]

    def send(self, pieces: Pieces, within_s: float) -> None:
        """Send a frame and wait until it is on its way: `within_s` for each MB that is begun.
        Raises PeerGone, PeerSlow."""
        self.queue(pieces)
        self.flush()
        until_s = time.monotonic() + within_s * _megabytes(sum(map(len, self._out)))
        while self._out:
            if not arrives(self.sock, until_s - time.monotonic(), select.POLLOUT):
                raise PeerSlow("the peer does not read what is sent")
            self.flush()

    def frame(self) -> Frame | None:
        """Return the next frame, if it is here whole. Raises FrameError."""
        left = self._have - self._taken
        if self._taken and left:
            self._in[:left] = self._in[self._taken : self._have]
        self._have, self._taken = left, 0
        if left < HEADER.size:
            return None
        header = frames.parse_header(memoryview(self._in)[: HEADER.size], self.message_bytes_max)
        size = HEADER.size + header.payload_bytes
        if len(self._in) < size:  # the old buffer may still be looked at: it cannot grow
            wider = bytearray(size)
            wider[:left] = memoryview(self._in)[:left]
            self._in = wider
        if left < size:
            return None
        self._taken = size
        return header, memoryview(self._in)[HEADER.size : size]

    def receive(self, idle_s: float | None, frame_s: float) -> Frame:
        """Return the next frame. Wait `idle_s` for its first byte (None: for ever), then `frame_s`
        for each MB that is begun. Raises PeerGone, PeerSlow, FrameError."""
        until_s = None if idle_s is None else time.monotonic() + idle_s
        begun_s = None
        while (frame := self.frame()) is None:
            if self._have:
                begun_s = begun_s or time.monotonic()
                until_s = begun_s + frame_s * _megabytes(self._have)
            if until_s is None:
                self.read(0)
            elif self._more or arrives(self.sock, max(until_s - time.monotonic(), 0.001)):
                self.read()
            else:
                raise PeerSlow("no answer before the deadline")
        return frame

    def read(self, flags: int = socket.MSG_DONTWAIT) -> bool:
        """Take what has come after the last `frame`, which was None. Return whether there may be
        more. Raises PeerError."""
        room = memoryview(self._in)[self._have :]
        try:
            got = self.sock.recv_into(room, 0, flags)
        except BlockingIOError:
            self._more = False
            return False
        except OSError as exc:
            raise self._error(exc) from exc
        if not got:
            raise self._error(EOFError())
        self._have += got
        self._more = got == len(room)
        return self._more

    def take(self) -> bytes:
        """Return whatever has come after the last frame, without waiting. Raises PeerError."""
        if self._have == self._taken:
            self._have = self._taken = 0
            self.read()
        data = bytes(self._in[self._taken : self._have])
        self._have = self._taken = 0
        return data

    def link(self) -> LinkSpeed | None:
        """Return the link's speed as the kernel has measured it, or None if it is not known yet."""
        return link_of(self.sock)

    def hang_up(self) -> None:
        """End what its thread waits for. Any thread may call this."""
        self._hung_up = True
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.hang_up()
        self.sock.close()

    def _error(self, cause: OSError | EOFError) -> PeerError:
        """The peer is not to blame for a connection that this device has ended."""
        return Interrupted("the connection was closed") if self._hung_up else peer_error(cause)


def relay(one: Connection, other: Connection) -> None:
    """Pass bytes both ways until either end closes. Raises PeerError."""
    one.cargo = other.cargo = "relayed"
    while True:
        poller = select.poll()
        for source, sink in (one, other), (other, one):
            sink.flush()
            while not sink.sending and (data := source.take()):
                sink.queue([data])
                sink.flush()
        for source, sink in (one, other), (other, one):
            paused = select.POLLIN if sink.sending else 0
            poller.register(source.sock, source.awaited & ~paused | select.POLLRDHUP)
        ended = select.POLLRDHUP | select.POLLHUP | select.POLLERR
        if any(events & ended for _fd, events in poller.poll()):
            raise peer_error(EOFError())


def _megabytes(size: int) -> int:
    return -(-size // 1_000_000)
