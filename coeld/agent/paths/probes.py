"""Measures a path with TCP handshakes and bursts of bytes.

The kernels answer and time both, so a device whose cores are all busy measures like an idle one.
"""

import asyncio
import contextlib
import socket
import time
from typing import Final

from coeld.host.tcp import tcp_info
from coeld.trust import BURST, BURST_BYTES_MAX

BURST_BYTES: Final = 12_000
"""A small burst is about a token's activations, and less than TCP sends before its first
acknowledgement."""
BURST_S: Final = 0.5
"""A burst that takes longer counts as taking this long."""
POLL_S: Final = 0.005
SAMPLE_S: Final = 0.0002
"""The delivery rate is sampled at this interval, which is too short for the event loop."""
SHAPED_S: Final = 0.05
"""A traffic shaper lets the first bytes pass at full speed. So if a burst is still being delivered
after this time, only its later rates count."""


async def transfer_s(sock: socket.socket) -> float:
    """Send a small burst on a fresh connection, and return what it took beyond the round trip."""
    loop, rtt_s = asyncio.get_running_loop(), tcp_info(sock).rtt_s
    await loop.sock_sendall(sock, BURST.ljust(BURST_BYTES, b"\0"))
    until = loop.time() + BURST_S
    while (info := tcp_info(sock)).pending:
        if loop.time() > until:
            return BURST_S
        await asyncio.sleep(POLL_S)
    return max(0.0, BURST_BYTES / info.bytes_per_s - rtt_s) if info.bytes_per_s else 0.0


def bandwidth(sock: socket.socket, header: bytes) -> int:
    """Send a large burst after `header`, and return its highest delivery rate in bytes per second,
    or 0 if that is unknown. The last rate alone says little, because the last acknowledgement is
    often delayed. Blocks for up to BURST_S. Raises OSError."""
    unsent, highest, highest_late = memoryview(header + bytes(BURST_BYTES_MAX)), 0, 0
    began_s, previous = time.monotonic(), 0
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while (elapsed_s := time.monotonic() - began_s) < BURST_S:
        with contextlib.suppress(BlockingIOError):
            unsent = unsent[sock.send(unsent) :] if unsent else unsent
        info = tcp_info(sock)
        highest = max(highest, info.bytes_per_s)
        if not (unsent or info.pending):
            break
        if elapsed_s >= SHAPED_S and info.bytes_per_s != previous:  # the kernel repeats its last
            highest_late = max(highest_late, info.bytes_per_s)
        previous = info.bytes_per_s
        time.sleep(SAMPLE_S)
    return highest_late or highest
