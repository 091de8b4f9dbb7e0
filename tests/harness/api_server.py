"""Serves an ASGI application with the API's own server, inside a test's event loop."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any

from starlette.types import ASGIApp

from coeld.agent.api.server.sockets import open_tcp, serve
from lab.waiting import WAIT_S


@contextlib.asynccontextmanager
async def served(app: ASGIApp, listener: socket.socket | None = None) -> AsyncIterator[Any]:
    """Yield the server's address, by default on loopback. A block that hangs is ended."""
    listener = listener or open_tcp(0)
    server = asyncio.create_task(serve(app, [listener]))
    try:
        async with asyncio.timeout(WAIT_S):
            yield listener.getsockname()
    finally:
        server.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await server
