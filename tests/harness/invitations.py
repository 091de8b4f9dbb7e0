"""Serves an invitation to a swarm on loopback."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from coeld.errors import CoeldError
from coeld.trust import JOIN
from coeld.trust.handshake import Channel
from coeld.trust.invitation import WORDS, Invitation
from lab.engines.trusted import swarm

KEY = swarm("attic")


@contextlib.asynccontextmanager
async def inviting(invitation: Invitation) -> AsyncIterator[int]:
    """The port where it is open."""

    async def handle_join(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, CoeldError):
            assert await reader.readexactly(1) == JOIN
            channel = Channel(reader, writer)
            await invitation.handle_join(channel, await channel.receive())

    async with await asyncio.start_server(handle_join, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


def wrong(code: str) -> str:
    first, rest = code.split("-", 1)
    return f"{WORDS[WORDS.index(first) - 1]}-{rest}"
