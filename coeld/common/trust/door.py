"""The one TCP port at which other devices of an encrypted swarm reach everything.

The first byte tells what a connection is for: TLS begins with 22, and what is meant is agreed on
within the handshake (control messages or weights); DATA is for the engine, which gets the socket
and does its own handshake (coeld.engine.distributed.tls); JOIN is for who has the code of an
invitation. Nobody else gets further: strangers have GREET_S for their part, and no address may keep
more than STRANGERS_MAX of them waiting, so a flood from one machine does not keep others out.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
import ssl
from array import array
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, cast

import uvicorn
from starlette.applications import Starlette
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from coeld.common.errors import CoeldError
from coeld.common.host.address import listen
from coeld.common.trust import DATA, RENEW
from coeld.common.trust.credentials import HTTP, MQTT, Credentials
from coeld.common.trust.invitation import JOIN

TLS: Final = b"\x16"
GREET_S: Final = 5.0
"""For the first byte, and for a handshake."""
STRANGERS_MAX: Final = 32
"""At one address. Honest devices open a few connections at once."""
ALL_STRANGERS_MAX: Final = 512
NAMED_S: Final = 60.0
"""Between two log lines about who was turned away."""

Talk = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

log = logging.getLogger(__name__)


class Door:
    """Open it, then `run` it in a task."""

    def __init__(self, host: str, port: int, credentials: Credentials) -> None:
        """`host`: empty = all addresses of this machine. Raises StartError."""
        remedy = (
            "Another program may use that port: choose another network.mqtt_port (0 = any free "
            "one), or check network.host"
        )
        self._listener = listen(host, port, "other devices cannot reach this one", remedy)
        self._listener.setblocking(False)
        self.port = int(self._listener.getsockname()[1])
        self.engine = f"coeld-{secrets.token_hex(16)}"
        """The name at which the engine takes sockets over (abstract, so it leaves no file)."""
        self._credentials = credentials
        self._to_engine = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._strangers: Counter[str] = Counter()
        self._named_at = -NAMED_S

    async def run(self, http: Starlette, mqtt: Callable[[], asyncio.Protocol], join: Talk) -> None:
        """Let devices in until cancelled: to `http`, to what `mqtt` makes for each, to `join`."""
        loop = asyncio.get_running_loop()
        config = uvicorn.Config(
            http, http="h11", lifespan="off", log_config=None, access_log=False, server_header=False
        )
        config.load()
        state = ServerState()
        self._inner = {HTTP: lambda: H11Protocol(config, state, {}), MQTT: mqtt}
        self._join = join
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    try:
                        sock, address = await loop.sock_accept(self._listener)
                    except OSError:  # no file descriptor is free
                        await asyncio.sleep(0.05)
                        continue
                    host, waiting = address[0], self._strangers.total()
                    if self._strangers[host] >= STRANGERS_MAX or waiting >= ALL_STRANGERS_MAX:
                        sock.close()
                        continue
                    self._strangers += Counter((host,))  # which forgets those that have none
                    group.create_task(self._greet(sock, host), name="greet")
        finally:
            for connection in list(state.connections):
                if transport := cast(H11Protocol, connection).transport:
                    transport.abort()

    def close(self) -> None:
        self._to_engine.close()
        self._listener.close()

    def renewed(self) -> None:
        """The swarm has another key."""
        self._tell_engine(RENEW)

    async def _greet(self, sock: socket.socket, host: str) -> None:
        """Find out what a connection is for, and hand it on."""
        with contextlib.ExitStack() as at_the_end:
            at_the_end.callback(self._strangers.subtract, (host,))
            at_the_end.enter_context(sock)
            try:
                async with asyncio.timeout(GREET_S):
                    first = await _first_byte(sock)
                if first != TLS:
                    sock.recv(1)
                if first == DATA:
                    self._tell_engine(DATA, sock)
                elif first in (TLS, JOIN):
                    at_the_end.pop_all()  # it is its transport's now
                    at_the_end.callback(self._strangers.subtract, (host,))
                    await (self._agree(sock) if first == TLS else self._let_join(sock))
            except (OSError, ValueError, CoeldError) as exc:  # TimeoutError, ssl.SSLError too
                self._name(host, exc)

    async def _agree(self, sock: socket.socket) -> None:
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: _Agreed(self._inner),
            sock,
            ssl=self._credentials.server,
            ssl_handshake_timeout=GREET_S,
        )

    async def _let_join(self, sock: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=sock)
        with contextlib.closing(writer):
            await self._join(reader, writer)

    def _tell_engine(self, what: bytes, *sockets: socket.socket) -> None:
        numbers = array("i", [sock.fileno() for sock in sockets])
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, numbers)] if numbers else []
        with contextlib.suppress(OSError):  # there is none just now: who called tries again
            self._to_engine.sendmsg([what], rights, 0, f"\0{self.engine}")

    def _name(self, host: str, exc: Exception) -> None:
        now = asyncio.get_running_loop().time()
        if isinstance(exc, ssl.SSLError) and now - self._named_at >= NAMED_S:
            self._named_at = now
            log.warning(
                "%s was turned away, for it has not this swarm's key (%s)", host, exc.reason
            )


class _Agreed(asyncio.Protocol):
    """Gives its place to what both ends have agreed on."""

    def __init__(self, inner: dict[str, Callable[[], asyncio.Protocol]]) -> None:
        self._inner = inner

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        wanted = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        if wanted not in self._inner:
            transport.close()
            return
        protocol = self._inner[wanted]()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


async def _first_byte(sock: socket.socket) -> bytes:
    """It stays in the socket."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
        return sock.recv(1, socket.MSG_PEEK)
    finally:
        loop.remove_reader(sock)
