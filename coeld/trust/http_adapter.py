"""Serves HTTP with uvicorn on connections that the listener has accepted and authenticated.

uvicorn has no public way to do that, so this module uses its internals (`H11Protocol` and
`ServerState`). Check it when the range of uvicorn's versions in pyproject.toml changes.
"""

import asyncio
from typing import Any, Final, cast

import uvicorn
from starlette.applications import Starlette
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from coeld.wire.health import KEEP_S

KEEP_ALIVE_S: Final = int(KEEP_S) + 5
"""A member closes its idle connection before this server does."""


class SocketProtocol(H11Protocol):
    """Lets a route tune its connection, as `socket` in the state of its scope. Closes the
    connection of a request that is cancelled, as all are when the daemon stops."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app_state = {"socket": transport.get_extra_info("socket")}
        self.app = self._serve

    async def _serve(self, *asgi: Any) -> None:
        """uvicorn would take the cancellation for a bug, log a traceback and answer 500."""
        cycle, task = self.cycle, asyncio.current_task()
        try:
            await self.config.loaded_app(*asgi)
        except asyncio.CancelledError:
            if not (task and task.cancelling()):
                raise
            cycle.disconnected = True
            self.transport.close()


class HttpAdapter:
    """Makes an asyncio protocol for each connection to one application."""

    def __init__(self, app: Starlette) -> None:
        self._config = uvicorn.Config(
            app,
            http="h11",
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            timeout_keep_alive=KEEP_ALIVE_S,
        )
        self._config.load()
        self._state = ServerState()

    def protocol(self) -> asyncio.Protocol:
        return SocketProtocol(self._config, self._state, {})

    def abort_connections(self) -> None:
        for connection in list(self._state.connections):
            if transport := cast(H11Protocol, connection).transport:
                transport.abort()
