"""Shortens TCP's timers on connections that an answer waits for, so that lost packets cost little.

The kernel waits at least 200 ms before it retransmits, and twice as long each further time. Between
devices that answer within a millisecond, one lost packet would cost a token a hundred times what it
takes otherwise. With LOSSES it waits only RESEND_S (Linux 6.15 and later; else a route's `rto_min`
does the same), and does not back off while few packets are in flight.

That holds only under a congestion control that slows down when packets get lost, such as `reno`.
`bbr` does not, and with it the kernel backs off after all.

With four or more unacknowledged packets, the kernel backs off exponentially in any case, and lost
ACKs inflate its RTT estimate. RESEND_S_MAX bounds both, so a stall ends soon after the loss does.
"""

import contextlib
import socket
from collections.abc import Iterable
from typing import Final

from coeld.host.tcp import SOCKET_ERRORS

RESEND_S: Final = 0.02
"""A packet is sent again after this time beyond the round trip."""
RESEND_S_MAX: Final = 1.0
"""This is the lowest cap on the retransmission timeout that Linux accepts. With it, a connection
fails when its data stays unacknowledged for about 15 s."""
ACKNOWLEDGE_S: Final = 0.01
"""A receiver that is still computing acknowledges after this time, so that nothing is sent
twice."""
TCP_THIN_LINEAR_TIMEOUTS: Final = 16
TCP_RTO_MAX_MS: Final = 44
TCP_RTO_MIN_US: Final = 45
TCP_DELACK_MAX_US: Final = 46
LOSSES: Final = (
    (TCP_THIN_LINEAR_TIMEOUTS, 1),
    (TCP_RTO_MAX_MS, int(RESEND_S_MAX * 1e3)),
    (TCP_RTO_MIN_US, int(RESEND_S * 1e6)),
    (TCP_DELACK_MAX_US, int(ACKNOWLEDGE_S * 1e6)),
)
"""These are options of Linux for which the `socket` module has no names."""


def tune(sock: socket.socket, options: Iterable[tuple[int, int]]) -> None:
    """Set those TCP options that the kernel accepts."""
    for option, value in options:
        with contextlib.suppress(*SOCKET_ERRORS):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def use_congestion(sock: socket.socket, name: bytes) -> None:
    """Choose a congestion control, if the system lets programs use it."""
    with contextlib.suppress(*SOCKET_ERRORS):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name)


def can_resend_early() -> bool:
    """Return whether the kernel lets a socket lower its retransmission timeout."""
    try:
        with socket.socket() as sock:
            sock.setsockopt(socket.IPPROTO_TCP, TCP_RTO_MIN_US, int(RESEND_S * 1e6))
    except OSError:
        return False
    return True
