"""Sets up the sockets of the data path, so that lost packets cost little.

They get the short timers of coeld.host.retransmission. Those need `reno`, so small frames are sent
under that; large ones, which need the whole of a lossy link, under what the system has
(`Congestion`). The kernel repeats a lost SYN only after a second, so within that second further
attempts to connect begin beside the first one.
"""

import contextlib
import select
import socket
from typing import Final, Protocol

from coeld.compression.rows import LinkSpeed
from coeld.errors import PeerError, PeerGone, PeerSlow
from coeld.host.retransmission import (
    LOSSES,
    TCP_DELACK_MAX_US,
    TCP_RTO_MIN_US,
    tune,
    use_congestion,
)
from coeld.host.tcp import begin_connect, tcp_info

DIAL_S: Final = 0.1
"""Attempts to connect begin this far apart."""
DIALS_MAX: Final = 10
"""This many attempts stay open, because on a slow link an earlier one connects first."""
REDIAL_S: Final = 0.5
"""Further attempts replace the oldest at this interval. With LOSSES it would time out after 7 s."""
OPTIONS: Final = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)
"""Small frames are sent at once, and keepalive notices a vanished machine in 25 s: 10 s of silence,
then 3 probes 5 s apart."""
ALL_REDUCE_TIMERS: Final = (TCP_RTO_MIN_US, 8000), (TCP_DELACK_MAX_US, 5000)
"""A token waits for every lost packet of its all-reduces, which normally run over cables. Both
timers round to two ticks at 250 Hz, the kernel's minimum."""
SMALL_BYTES: Final = 1 << 14
"""A frame of up to this size has so few packets that all are under way at once."""
CONGESTION_NAME_BYTES: Final = 16


class Trust(Protocol):
    """Encrypts connections. See coeld.engine.parallel.transport.tls."""

    def secure(self, sock: socket.socket, server: bool) -> socket.socket: ...
    def renew(self) -> None: ...


class Congestion:
    """Chooses the congestion control of a socket, by the size of what is sent next."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        name = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, CONGESTION_NAME_BYTES)
        self._usual = name.rstrip(b"\0")
        self._small = False

    def suit(self, size: int) -> None:
        """Switch the congestion control before a frame of `size` bytes."""
        if (size <= SMALL_BYTES) is not self._small:
            self._small = not self._small
            self._apply()

    def move_to(self, sock: socket.socket) -> None:
        """Give another socket the present choice, and all later ones."""
        self._sock = sock
        self._apply()

    def _apply(self) -> None:
        use_congestion(self._sock, b"reno" if self._small else self._usual)


def prepare(sock: socket.socket) -> None:
    """Set up a socket that is to carry frames."""
    for level, option, value in OPTIONS:
        sock.setsockopt(level, option, value)
    tune(sock, LOSSES)


def dial(address: tuple[str, int], trust: Trust | None = None) -> socket.socket:
    """Return a non-blocking socket that has begun to connect, encrypted if there is `trust`. Raises
    OSError."""
    sock = begin_connect(address)
    return sock if trust is None else trust.secure(sock, server=False)


def arrives(sock: socket.socket, within_s: float | None, event: int = select.POLLIN) -> bool:
    """Return whether there is something to read (or room to write, for POLLOUT) by then, or it is
    gone."""
    poller = select.poll()
    poller.register(sock, event)
    return bool(poller.poll(None if within_s is None else max(0.0, within_s) * 1000))


def peer_error(exc: OSError | EOFError) -> PeerError:
    """Return what a socket raised, as PeerSlow or PeerGone."""
    if isinstance(exc, TimeoutError):  # before OSError: it is a subclass of it
        return PeerSlow("no answer before the deadline")
    return PeerGone(f"connection lost: {exc!r}")


def peer_of(sock: socket.socket) -> str:
    """Return the address of the other end, or "" if it has left already."""
    with contextlib.suppress(OSError):
        return str(sock.getpeername()[0])
    return ""


def link_of(sock: socket.socket) -> LinkSpeed | None:
    """Return the link of a connection as the kernel has seen it, or None if it is not known yet.

    A rate that was limited by what we had to send is a lower bound and not taken.
    """
    info = tcp_info(sock)
    if info.app_limited or not info.bytes_per_s:
        return None
    return LinkSpeed(info.rtt_s, float(info.bytes_per_s))
