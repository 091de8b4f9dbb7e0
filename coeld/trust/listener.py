"""Listens on the one TCP port at which other devices of an encrypted swarm reach this one.

The first byte decides where a connection goes:

    TLS             to the protocol that ALPN selects: control messages, weights or a path probe
    DATA            to the engine, which does its own handshake
    (coeld.engine.parallel.transport.tls) JOIN            to the join handshake, for a device that
    has a code or a token TABLE_EXCHANGE  to coeld.agent.joining.table_exchange, also with an older
    or newer key BURST           nowhere: its bytes measure a path and are discarded

Any other connection is closed. A connection is *pending* until it has been handed on. Each address
may have only PENDING_PER_HOST_MAX of those, so a flood from one machine does not keep others out.
"""

import asyncio
import contextlib
import logging
import math
import secrets
import socket
import ssl
from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from starlette.applications import Starlette

from coeld.errors import CoeldError, StartError
from coeld.host.address import parse_ip
from coeld.host.tcp import listen
from coeld.trust import BURST, BURST_BYTES_MAX, DATA, JOIN, RENEW, TABLE_EXCHANGE
from coeld.trust.credentials import HTTP, MQTT, PATH, Credentials
from coeld.trust.http_adapter import HttpAdapter

TLS: Final = b"\x16"
HANDSHAKE_S: Final = 5.0
"""A peer has this long for its first byte, and again for the TLS handshake."""
PENDING_PER_HOST_MAX: Final = 32
"""Honest devices open only a few connections at once."""
PENDING_MAX: Final = 512
LOG_INTERVAL_S: Final = 60.0
"""Each kind of refusal is logged at most once in this time."""
KEY_CHANGE_S: Final = 15.0
"""Members get a new key one after the other, so their handshakes may fail for this long."""
FAILING_HOSTS_MAX: Final = 256
ENGINE_RETRY_S: Final = 0.01
"""The engine's socket queues as few as 10 messages (net.unix.max_dgram_qlen). While it is full, a
message is sent again at this interval."""

StreamHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

log = logging.getLogger(__name__)


class SwarmListener:
    """Binds the port when it is created, and accepts connections while `run` runs."""

    def __init__(self, host: str, port: int, credentials: Credentials) -> None:
        """An empty `host` means all addresses of this machine. Raises StartError."""
        remedy = (
            "Another program may use that port: choose another network.mqtt_port (0 = any free "
            "one), or check network.host"
        )
        self._socket = listen(host, port, "other devices cannot reach this one", remedy)
        self._listens_everywhere = not host
        self._adapters: dict[int, asyncio.Task[None]] = {}
        """Holds the tasks that accept on single adapters, by interface index."""
        self._tasks: asyncio.TaskGroup | None = None
        self._accepted: set[socket.socket] = set()
        """These connections' tasks have not begun, and so cannot close them when cancelled."""
        self._http: HttpAdapter | None = None
        self.port = int(self._socket.getsockname()[1])
        self.engine = f"coeld-{secrets.token_hex(16)}"
        """The engine receives sockets at this name, which is abstract and so leaves no file."""
        self._credentials = credentials
        self._to_engine = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._pending: Counter[str] = Counter()
        self.refused_connections = 0
        """Counts the connections that were closed at once because too many were pending."""
        self._flood_logged_at = -LOG_INTERVAL_S
        self._handshake_logged_at = -LOG_INTERVAL_S
        self._failing_since: dict[str, float] = {}
        """Holds the time of each host's first failed handshake since its last good one."""
        self._key_changed = False

    async def run(
        self,
        http: Starlette,
        mqtt: Callable[[], asyncio.Protocol],
        join: StreamHandler,
        path: Callable[[], asyncio.Protocol] = asyncio.Protocol,
        table_exchange: Callable[[socket.socket], Awaitable[None]] | None = None,
    ) -> None:
        """Accept connections until cancelled, and hand them to `http`, to `join`, or to the
        protocols that `mqtt` and `path` make for each connection."""
        self._http = HttpAdapter(http)
        self._protocols = {HTTP: self._http.protocol, MQTT: mqtt, PATH: path}
        self._join = join
        self._table_exchange = table_exchange
        try:
            async with asyncio.TaskGroup() as self._tasks:
                try:
                    await self._accept(self._socket)
                finally:
                    self._tasks = None  # it takes no new task while the others end
        finally:
            self._abort_http()
            while self._accepted:
                self._accepted.pop().close()

    def answer_on(self, adapters: Collection[str]) -> None:
        """Answer connections that arrive on these adapters through the same adapter.

        Linux sends replies by its routing table. With a cable and Wi-Fi in one subnet, that puts
        all of them on one of the two, unless each adapter has a listener of its own.
        """
        if self._tasks is None or not self._listens_everywhere:
            return
        existing = dict(socket.if_nameindex())
        for index in self._adapters.keys() - existing.keys():
            self._adapters.pop(index).cancel()
        for index, name in existing.items():
            if name in adapters and index not in self._adapters:
                self._adapters[index] = self._tasks.create_task(self._serve(name), name="listener")

    async def _serve(self, adapter: str) -> None:
        # Only now: with this option from the start, a second daemon could take the same port.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        remedy = "Its replies take the adapter that the routing table prefers"
        try:
            with listen(f"%{adapter}", self.port, "no listener", remedy) as listener:
                await self._accept(listener)
        except StartError as exc:  # not allowed before Linux 5.7
            log.info("%s", exc)

    async def _accept(self, listener: socket.socket) -> None:
        assert self._tasks is not None
        listener.setblocking(False)
        while True:
            # `loop.sock_accept` would leak a socket that arrives just as this task is cancelled.
            await _wait_readable(listener)
            try:
                sock, address = listener.accept()
            except BlockingIOError:
                continue
            except OSError:  # no file descriptor is free
                await asyncio.sleep(0.05)
                continue
            sock.setblocking(False)
            host = str(parse_ip(address[0]))
            if self._pending[host] >= PENDING_PER_HOST_MAX or self._pending.total() >= PENDING_MAX:
                self._refuse(sock, host)
                continue
            self._pending += Counter([host])  # this also drops the hosts whose count is zero
            self._accepted.add(sock)
            self._tasks.create_task(self._dispatch(sock, host), name="dispatch")

    def _refuse(self, sock: socket.socket, host: str) -> None:
        self.refused_connections += 1
        now = asyncio.get_running_loop().time()
        if now - self._flood_logged_at >= LOG_INTERVAL_S:
            self._flood_logged_at = now
            log.warning(
                "a connection from %s was refused, because too many have not finished their "
                "handshake (%d refused so far). Check what floods port %d.",
                host,
                self.refused_connections,
                self.port,
            )
        sock.close()

    def close(self) -> None:
        self._to_engine.close()
        self._socket.close()

    def renewed(self) -> None:
        """The swarm has another key: end what was opened with the old one."""
        self._key_changed = True
        self._failing_since.clear()
        if not self._try_to_notify_engine(RENEW) and self._tasks:
            self._tasks.create_task(self._notify_engine(RENEW), name="renew")
        self._abort_http()

    def _abort_http(self) -> None:
        if self._http:
            self._http.abort_connections()

    async def _dispatch(self, sock: socket.socket, host: str) -> None:
        """Find out what a connection is for, and hand it on."""
        self._accepted.discard(sock)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._pending.subtract, (host,))
            cleanup.enter_context(sock)
            try:
                async with asyncio.timeout(HANDSHAKE_S):
                    first = await _peek_first_byte(sock)
                if first != TLS:
                    sock.recv(1)
                if first == DATA:
                    async with asyncio.timeout(HANDSHAKE_S):
                        await self._notify_engine(DATA, sock)
                elif first == BURST:
                    await _discard_burst(sock)
                elif first == TABLE_EXCHANGE and self._table_exchange:
                    await self._table_exchange(sock)
                elif first in (TLS, JOIN):
                    cleanup.pop_all()  # the transport owns the socket from here on
                    cleanup.callback(self._pending.subtract, (host,))
                    await (self._start_tls(sock) if first == TLS else self._serve_join(sock))
                    self._failing_since.pop(host, None)
            except (OSError, ValueError, CoeldError) as exc:  # TimeoutError, ssl.SSLError too
                self._log_bad_handshake(host, exc)

    async def _start_tls(self, sock: socket.socket) -> None:
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: _AlpnSwitch(self._protocols, self._credentials),
            sock,
            ssl=self._credentials.server,
            ssl_handshake_timeout=HANDSHAKE_S,
        )

    async def _serve_join(self, sock: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=sock)
        with contextlib.closing(writer):
            await self._join(reader, writer)

    async def _notify_engine(self, what: bytes, *sockets: socket.socket) -> None:
        while not self._try_to_notify_engine(what, *sockets):  # noqa: ASYNC110 (poll cannot tell)
            await asyncio.sleep(ENGINE_RETRY_S)

    def _try_to_notify_engine(self, what: bytes, *sockets: socket.socket) -> bool:
        """Return False if the engine's queue is full."""
        numbers = array("i", [sock.fileno() for sock in sockets])
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, numbers)] if numbers else []
        try:
            self._to_engine.sendmsg([what], rights, 0, f"\0{self.engine}")
        except OSError as exc:  # otherwise the engine is restarting, and the peer will retry
            return not isinstance(exc, BlockingIOError)
        return True

    def _log_bad_handshake(self, host: str, exc: Exception) -> None:
        """Log, once, a host whose handshakes fail for longer than a key change takes. After a key
        change that is no reason to warn: a removed device goes on calling."""
        if not isinstance(exc, ssl.SSLError):
            return
        if len(self._failing_since) >= FAILING_HOSTS_MAX:
            del self._failing_since[next(iter(self._failing_since))]
        now = asyncio.get_running_loop().time()
        lasts = now - self._failing_since.setdefault(host, now) >= KEY_CHANGE_S
        if lasts and now - self._handshake_logged_at >= LOG_INTERVAL_S:
            self._handshake_logged_at = now
            self._failing_since[host] = math.inf
            log.log(
                logging.INFO if self._key_changed else logging.WARNING,
                "connections from %s keep failing, because it has another key than this device "
                "(%s). That is expected of a removed device; else run `coeld doctor` on both.",
                host,
                exc.reason,
            )


class _AlpnSwitch(asyncio.Protocol):
    """Replaces itself by the protocol that the TLS handshake has selected."""

    def __init__(
        self, protocols: dict[str, Callable[[], asyncio.Protocol]], credentials: Credentials
    ) -> None:
        self._protocols, self._credentials = protocols, credentials

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        tls = transport.get_extra_info("ssl_object")
        wanted = tls.selected_alpn_protocol()
        key_changed = tls.context is not self._credentials.server
        if wanted not in self._protocols or key_changed:
            transport.close()
            return
        protocol = self._protocols[wanted]()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


async def _discard_burst(sock: socket.socket) -> None:
    """Closing with unread bytes would reset the connection before its sender has measured it."""
    loop, left = asyncio.get_running_loop(), BURST_BYTES_MAX
    async with asyncio.timeout(HANDSHAKE_S):
        while left > 0 and (data := await loop.sock_recv(sock, left)):
            left -= len(data)


async def _peek_first_byte(sock: socket.socket) -> bytes:
    """Wait for the first byte and return it, leaving it in the socket."""
    await _wait_readable(sock)
    return sock.recv(1, socket.MSG_PEEK)


async def _wait_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)
