"""Implements an outgoing connection to another engine, directly or through a relay."""

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Collection
from typing import Any, Final

from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.connection import Connection, Introduction
from coeld.engine.parallel.transport.frames import FrameKind, PeerReply
from coeld.engine.parallel.transport.sent import cargo_of
from coeld.engine.parallel.transport.sockets import (
    DIAL_S,
    DIALS_MAX,
    REDIAL_S,
    arrives,
    dial,
    peer_error,
)
from coeld.errors import FrameError, PeerError, PeerGone, PeerRefused
from coeld.host.tcp import Address
from coeld.ids import NodeId

POLL_S: Final = 0.02
"""This equals POLL_MS of step.h."""
Hops = tuple[NodeId, NodeId | None]
"""Names a peer, and the device that relays to it."""


class Peer(Connection):
    """Represents an outgoing connection. Nothing here blocks; errors name the peer. One thread may
    send requests while another waits for replies."""

    def __init__(
        self, node: NodeId, address: Address, introduction: Introduction, via: NodeId | None = None
    ) -> None:
        """With `via`, the address is that of the relay."""
        self.node, self.via, self.address, self._introduction = node, via, address, introduction
        self._greeter = via or node
        """The next HELLO must come from this device."""
        self.opened_s = time.monotonic()
        super().__init__(self._dial())
        self._earlier: list[socket.socket] = []
        """Holds the open attempts to connect before `sock`, the newest first."""
        self._redial_at_s = time.monotonic() + DIAL_S
        self.connected = False
        """Nothing is sent or received before this is set, because the listener is checked first."""
        self.replies = deque[PeerReply | PeerRefused]()
        self._unanswered, self._lock = 0, threading.RLock()
        self._queue_hello()

    @property
    def hops(self) -> Hops:
        return self.node, self.via

    @property
    def is_reusable(self) -> bool:
        return not (self._unanswered or self.replies or self._hung_up or self.via)

    def post(self, request: frames.Request) -> int:
        """Queue a request that is not answered, and return its size in bytes."""
        with self._lock:
            self.cargo = cargo_of(request)
            return self.queue(frames.pack_message(request))

    def ask(self, request: frames.Request, output_bytes: int = 0) -> int:
        """Like `post`, for a request whose reply has at most `output_bytes` of activations."""
        with self._lock:
            earlier = self.message_bytes_max if self._unanswered else 0
            self.message_bytes_max = max(earlier, frames.REPLY_BYTES_MAX + output_bytes)
            self._unanswered += 1
            return self.post(request)

    def flush(self) -> None:
        with self._lock:
            if self.connected:
                super().flush()

    def send_now(self, pieces: frames.Pieces) -> bool:
        """Queue a frame, and return whether the socket took all of it. Raises PeerError."""
        try:
            with self._lock:
                self.queue(pieces)
                if self.connected:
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
                if self.connected:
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
        attempts = [self.sock, *self._earlier]
        if ended := next((each for each in attempts if arrives(each, 0.0, select.POLLOUT)), None):
            self._introduction.check_listener(ended)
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
            if self.hello.get("node") != self._greeter:
                raise PeerGone("another device answers at {}:{}".format(*self.address))
            if self._greeter != self.node:
                self._greeter = self.node
                self.post(frames.Relay(self.node))
                self._queue_hello()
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
