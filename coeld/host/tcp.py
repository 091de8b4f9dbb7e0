"""Opens the TCP sockets of both processes, and reads the kernel's statistics about them.

A host may end in "%adapter", as link-local IPv6 addresses do. coeld allows that for any address:
"10.0.0.2%eth0" is reached through eth0, whatever the routing table prefers.
"""

import contextlib
import os
import socket
import struct
from typing import Final, NamedTuple

from coeld.errors import StartError

Address = tuple[str, int]
BACKLOG: Final = 256
ATTEMPTS_S: Final = (0.07, 0.07, 0.07, 0.3, 1.5)
"""Each SYN is given this long. The kernel would repeat a lost one only after a second."""
IP_FREEBIND: Final = 15
"""This Linux option binds an address that does not exist yet. It also applies to IPv6 sockets."""
TCP_INFO: Final = struct.Struct("=2xB4xB16xI40xI28xI40xI12xQ")
"""Unpacks the fields of Linux's struct tcp_info that `tcp_info` reads."""
SOCKET_ERRORS: Final = OSError, ValueError
"""The socket of a closed uvloop transport raises the second."""


def listen(host: str, port: int, what: str, remedy: str) -> socket.socket:
    """Calls `open_listener`, but raises a StartError that names `what` failed and the `remedy`."""
    try:
        return open_listener(host, port)
    except OSError as exc:
        address = f"{host or 'any address'}, port {port}"
        raise StartError(f"{what} on {address}: {exc.strerror or exc}. {remedy}.") from exc


def open_listener(host: str, port: int) -> socket.socket:
    """Listen at an address, even one that a VPN or DHCP brings later. An empty `host` means all
    addresses, IPv4 and IPv6; "%adapter" means those of one adapter. Raises OSError."""
    ip, _, adapter = host.partition("%")
    both = not ip and socket.has_dualstack_ipv6()
    with contextlib.ExitStack() as on_error:
        sock = on_error.enter_context(
            socket.socket(socket.AF_INET6 if both or ":" in ip else socket.AF_INET)
        )
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not both)
        if adapter:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, adapter.encode())
        sock.bind((ip, port))
        sock.listen(BACKLOG)
        on_error.pop_all()
        return sock


def begin_connect(address: Address) -> socket.socket:
    """Return a non-blocking socket that has begun to connect. Raises OSError, also for a host name,
    whose resolution would block."""
    ip, _, adapter = address[0].partition("%")
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    socket.inet_pton(family, ip)
    with contextlib.ExitStack() as on_error:
        sock = on_error.enter_context(
            socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        )
        scope = socket.if_nametoindex(adapter) if adapter else 0
        if adapter:
            with contextlib.suppress(PermissionError):  # before Linux 5.7 the routes decide
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, adapter.encode())
        with contextlib.suppress(BlockingIOError):
            sock.connect((ip, address[1], 0, scope) if ":" in ip else (ip, address[1]))
        on_error.pop_all()
        return sock


def check_connected(sock: socket.socket) -> None:
    """Raise the OSError with which a socket that became writable has failed to connect."""
    if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(code, os.strerror(code))


class TcpInfo(NamedTuple):
    """Holds the kernel's measurements of a connection, which busy processes do not distort. 0 means
    unknown."""

    app_limited: bool
    """The sender had too little to send, so `bytes_per_s` is a lower bound."""
    pending: bool
    """Some bytes are not sent or not acknowledged yet."""
    timed_out: bool
    """The retransmission timer has expired since the last acknowledgment of new data."""
    rtt_s: float
    retransmissions: int
    bytes_per_s: int


def tcp_info(sock: socket.socket) -> TcpInfo:
    try:
        data = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
    except SOCKET_ERRORS:
        data = b""
    fields = TCP_INFO.unpack(data.ljust(TCP_INFO.size, b"\0"))
    timeouts, flags, unacked, rtt_us, retransmissions, unsent, bytes_per_s = fields
    pending = unacked + unsent > 0
    rtt_s = rtt_us * 1e-6
    return TcpInfo(bool(flags & 1), pending, timeouts > 0, rtt_s, retransmissions, bytes_per_s)
