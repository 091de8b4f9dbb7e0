"""Sends a coordinator's frames so that lost packets do not make it seem silent.

TCP's short timers (coeld.host.retransmission) hold only while few packets are in flight. So frames
wait until the earlier ones are acknowledged, and then go together; the entry acknowledges at once.
Nagle's algorithm does not suffice, because TCP's loss recovery sends data that it holds back.

Each write costs both agents processor time that their engines could use, far more than a further
token in it does. So the tokens of a fast answer go a few at a time, and the more answers the entry
relays, the more go together. The first token and the end of an answer are not delayed.
"""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Final

from coeld.agent.forwarding.protocol import BEATS_PER_DEADLINE, Frame, encode_frame
from coeld.host.retransmission import LOSSES, tune, use_congestion
from coeld.host.tcp import tcp_info
from coeld.wire.requests import TokensSent

POLL_S: Final = 0.002
INTERVAL_S_MIN: Final = 0.05
INTERVAL_S_MAX: Final = 0.25
WRITES_PER_S: Final = 40
"""All coordinators together aim to write to an entry at this rate."""
QUEUED_BYTES_MAX: Final = 64 << 10
"""Beyond this, `put` waits."""


def tokens_interval_s(streams: int, deadline_s: float) -> float:
    """Return the wait after a write with tokens, for an entry that relays `streams` answers. It
    ends before a beat would be missing."""
    wanted_s = max(INTERVAL_S_MIN, streams / WRITES_PER_S)
    return min(wanted_s, INTERVAL_S_MAX, deadline_s / BEATS_PER_DEADLINE)


class FrameWriter:
    """Writes to one connection while `run` runs."""

    def __init__(self, sock: socket.socket, write: Callable[[bytes], Awaitable[None]]) -> None:
        """If `write` is cancelled, it must have written nothing."""
        self._sock, self._write = sock, write
        self.queued = bytearray()
        """Holds the frames that are not written yet."""
        self._has_tokens = False
        self._added, self._written = asyncio.Event(), asyncio.Event()
        tune(sock, LOSSES)
        use_congestion(sock, b"reno")

    async def put(self, frame: Frame) -> None:
        while len(self.queued) > QUEUED_BYTES_MAX:
            self._written.clear()
            await self._written.wait()
        self.queued += encode_frame(frame)
        self._has_tokens |= any(isinstance(event, TokensSent) for event in frame)
        self._added.set()

    async def run(self, silence_s: float, interval_s: float) -> None:
        """Return when retransmissions have had no ACK for `silence_s`. An entry that only reads
        slowly still acknowledges, and is waited for."""
        while await self._added.wait() and await self._wait_for_ack(silence_s):
            self._added.clear()
            data, had_tokens, self._has_tokens = bytes(self.queued), self._has_tokens, False
            await self._write(data)
            del self.queued[: len(data)]
            self._written.set()
            if had_tokens:
                await asyncio.sleep(interval_s)

    async def _wait_for_ack(self, silence_s: float) -> bool:
        """Return whether everything that was written has been acknowledged."""
        until_s = time.monotonic() + silence_s
        while (info := tcp_info(self._sock)).pending:  # no event reports an ACK
            if not info.timed_out:
                until_s = time.monotonic() + silence_s
            elif time.monotonic() >= until_s:
                return False
            await asyncio.sleep(POLL_S)
        return True
