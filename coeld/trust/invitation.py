"""Admits one new device by a short code that a person reads off one screen and types at another.

A short code is safe because of the handshake (`handshake.py`): the only way to try one is to ask
the inviting device, which counts the attempts. The code's number is no secret: it tells
invitations apart.
"""

import asyncio
import contextlib
import re
import secrets
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from coeld.errors import BadRequest
from coeld.trust.handshake import NO_INVITATION, Channel, Line, connected
from coeld.trust.join_token import looks_like_token
from coeld.trust.swarm_key import SwarmKey

VALID_S: Final = 600.0
TRIES_MAX: Final = 3
WORDS: Final = Path(__file__).with_name("words.txt").read_text().split()


def new_code() -> str:
    """Return three words and a number: "maple-otter-river-42"."""
    return "-".join([*(secrets.choice(WORDS) for _ in range(3)), str(10 + secrets.randbelow(90))])


def read_code(text: str) -> str:
    """Normalize a code, however it was typed. Raises BadRequest."""
    if looks_like_token(text):
        raise BadRequest(
            "a join token cannot be an argument, because other users see it in the process list. "
            "Use `coeld join --token-file FILE`, or `--token-file -` for standard input."
        )
    parts = re.findall(r"[a-z]+|\d+", text.lower())
    well_formed = len(parts) == 4 and parts[3].isdigit()
    unknown_words = sorted({*parts[:3]}.difference(WORDS)) if well_formed else []
    if unknown_words or not well_formed:
        unknown = f" ({', '.join(unknown_words)}?)" if unknown_words else ""
        raise BadRequest(
            f"{text!r} is not an invitation code{unknown}: it has three words and a number, like "
            '"maple-otter-river-42". `coeld invite` shows one on a device of the swarm.'
        )
    return "-".join(parts)


def number_of(code: str) -> str:
    return code.rpartition("-")[2]


@dataclass(slots=True)
class Invitation:
    """Admits one device. It ends after VALID_S, after TRIES_MAX wrong codes, or when it is
    taken."""

    swarm: SwarmKey
    code: str = field(default_factory=new_code)
    ends_at: float = field(default_factory=lambda: time.monotonic() + VALID_S)
    wrong: int = 0
    taken: str = ""
    """Holds the name of the device that has joined with it."""
    _end: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def over(self) -> str:
        """Return why the invitation has ended, or an empty text while it is open."""
        if self.taken:
            return "this invitation was taken by another device"
        if self.wrong >= TRIES_MAX:
            return f"{TRIES_MAX} wrong codes were tried: this invitation is over"
        return "this invitation has expired" if time.monotonic() >= self.ends_at else ""

    def withdraw(self) -> None:
        self.ends_at = time.monotonic()
        self._end.set()

    async def ended(self) -> None:
        """Returns when it is over."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.ends_at - time.monotonic()):
                await self._end.wait()

    async def handle_join(self, channel: Channel, first: Line) -> None:
        """Answer a device that has sent its `first` line. Raises what Channel raises."""
        if first.get("number", number_of(self.code)) != number_of(self.code):
            channel.send(error=f"{NO_INVITATION} with this number is open here: check the code")
            return
        if self._refuse(channel):
            return
        await channel.challenge(self.code, first)
        name = await channel.receive_proof()
        if self._refuse(channel):  # others may have tried meanwhile
            return
        if name is None:
            self.wrong += 1
            if self.over:
                self._end.set()
            left = TRIES_MAX - self.wrong
            channel.send(error=f"the code is wrong; {left} more tries" if left else self.over)
            return
        self.taken = name.decode(errors="replace") or "a device"
        self._end.set()
        channel.send_key(self.swarm)

    def _refuse(self, channel: Channel) -> bool:
        if self.over:
            channel.send(error=f"{self.over}. Ask for a new one: coeld invite")
        return bool(self.over)


async def accept(host: str, port: int, code: str, name: str) -> SwarmKey:
    """Join through the device at that address; `name` is what people call this one. Raises
    BadRequest when it refuses, OSError and Unavailable when it cannot be asked."""
    async with connected(host, port) as channel:
        return await channel.request_key(code, name.encode(), number=number_of(code))
