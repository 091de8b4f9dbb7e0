"""Opens the API's sockets, and serves HTTP on them with uvicorn, some of whose internals it
overrides.

uvicorn would install signal handlers and a logging configuration of its own (the agent has both),
make the unix socket writable for everybody and delete a file that is in its way. So sockets are
opened here, private to user and group, never somebody else's, or taken from systemd. A stale file,
left by a crash, is removed only if nobody answers on it.
"""

import asyncio
import contextlib
import enum
import errno
import logging
import os
import re
import socket
import stat
from collections.abc import Iterator, Sequence
from email.utils import formatdate
from functools import partial
from pathlib import Path
from typing import Final, cast

import h11
import uvicorn
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

from coeld.agent.api.failures import for_path, plain
from coeld.agent.api.server.capacity import connections_max
from coeld.agent.api.server.half_close import ResponseWriter, abort_when_left
from coeld.agent.support.tasks import cancel_and_wait
from coeld.errors import StartError
from coeld.host.tcp import BACKLOG, SOCKET_ERRORS, listen, open_listener
from coeld.settings.network import is_loopback
from coeld.trust.http_adapter import KEEP_ALIVE_S, SocketProtocol

PATH_BYTES_MAX: Final = 107
"""sun_path of Linux holds 108 bytes with its terminating zero."""
MODE: Final = 0o660
FIRST_INHERITED_FD: Final = 3
"""systemd calls this SD_LISTEN_FDS_START."""
V1_ROUTES: Final = ("chat", "embeddings", "messages", "models", "responses")
"""These routes are below /v1."""
NO_WEBSOCKETS: Final = "coeld serves no WebSockets. Send the request over plain HTTP."
UNACCEPTED_MAX: Final = 4096
"""This many further connections wait in the kernel, if net.core.somaxconn allows it."""
FULL_S: Final = 0.05
"""A full server looks for room this often."""
REQUEST_S: Final = 10.0
"""A request's head must arrive within this time after the connection or the last answer. (uvicorn
waits for ever for the first one, or its second byte.)"""
IDLE_S: Final = 1.0
"""A connection without a request for that long gives way to a new one when there are too many."""
UNREAD_S: Final = 60.0
"""A client that has not taken any of its answer for that long has gone."""
KEEPALIVE_S: Final = 10
"""TCP keepalive probes, this far apart, find a vanished client while nothing is sent to it."""
PROXY_HEADER: Final = re.compile(
    rb"forwarded|(?:real|client|connecting|remote)-?(?:ip|addr)|^via$|^x-envoy-|^tailscale-"
)
"""Matches the names of headers that proxies add, such as X-Forwarded-For and CF-Connecting-IP."""
IN_PODMAN: Final = Path("/run/.containerenv").exists()
"""Rootless Podman relays a published port from the container's own address, whoever connects."""

log = logging.getLogger(__name__)


class Caller(enum.Enum):
    """Says where a request comes from."""

    SOCKET = enum.auto()
    """The caller is a program that may open the unix socket."""
    LOCAL = enum.auto()
    """The caller is a program or a browser on this machine, over TCP."""
    OTHER_ACCOUNT = enum.auto()
    """The gate has not found that a LOCAL caller's account may open the unix socket."""
    REMOTE = enum.auto()
    """The caller is another machine, a container, or anyone behind a proxy."""


def caller_of(scope: Scope) -> Caller:
    """Classify the caller by its address and headers. The value of a proxy's header is never
    trusted: the client may have written it."""
    if any(PROXY_HEADER.search(name) for name, _ in scope["headers"]):
        return Caller.REMOTE
    server, port = scope.get("server") or ("", None)
    if port is None:
        return Caller.SOCKET
    client = (scope.get("client") or ("",))[0]
    own = is_loopback(unmapped(client)) or (client == server and not IN_PODMAN)
    return Caller.LOCAL if own else Caller.REMOTE


def origin_of(scope: Scope) -> str:
    """Name the caller's address, or its user if it uses the unix socket."""
    if address := (scope.get("client") or ("",))[0]:
        return unmapped(address)
    with contextlib.suppress(KeyError, *SOCKET_ERRORS):  # it has left
        found = scope["state"]["socket"].getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        return f"user {memoryview(found).cast('I')[1]}"  # the fields are pid, uid and gid
    return ""


def unmapped(address: str) -> str:
    """A dual-stack socket, such as systemd's, reports 127.0.0.1 as ::ffff:127.0.0.1."""
    return address.removeprefix("::ffff:") if "." in address else address


class _Lingering:
    """Wraps the transport that a response sees. Closing a socket while the request body still
    arrives resets the connection, and a client that sends it all before it reads never sees the
    refusal. So only our side is closed, and the rest is discarded until the client or REQUEST_S
    ends it."""

    def __init__(self, transport: asyncio.Transport, conn: h11.Connection) -> None:
        self._transport, self._conn = transport, conn
        self.writer = ResponseWriter(transport.write)
        self.write, self.is_closing = self.writer.write, transport.is_closing

    def close(self) -> None:
        if self._conn.our_state is h11.CLOSED and self._conn.their_state is h11.SEND_BODY:
            with contextlib.suppress(OSError):  # the client has gone already
                self._transport.write_eof()
                return
        self._transport.close()


def _drop_if_silent(sock: socket.socket) -> None:
    """Has the kernel end a TCP connection whose client acknowledges nothing for UNREAD_S. An answer
    is too small to fill the send buffer, and retransmission goes on for 15 minutes by default."""
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(UNREAD_S * 1000))


class _Protocol(SocketProtocol):
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        _drop_if_silent(transport.get_extra_info("socket"))
        self._expect_request()

    def data_received(self, data: bytes) -> None:
        if self.conn.our_state is h11.CLOSED:  # see _Lingering
            self._unset_keepalive_if_required()
        else:
            super().data_received(data)

    def _should_upgrade(self) -> bool:
        """A request for another protocol is served as plain HTTP."""
        return False

    def handle_events(self) -> None:
        self.server_state.default_headers = [(b"date", formatdate(usegmt=True).encode())]
        super().handle_events()
        if self.cycle and self.cycle.transport is self.transport:
            self.cycle.transport = cast("asyncio.Transport", _Lingering(self.transport, self.conn))

    def on_response_complete(self) -> None:
        self._expect_request()
        super().on_response_complete()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._unread = self.loop.call_later(UNREAD_S, self.transport.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._unread.cancel()

    def _expect_request(self) -> None:
        self.idle_since = self.loop.time()
        is_kept = self.cycle is not None and self.timeout_keep_alive == KEEP_ALIVE_S
        within_s = KEEP_ALIVE_S if is_kept else REQUEST_S
        self.loop.call_later(within_s, self._end_if_none_since, self.cycle)

    def _end_if_none_since(self, cycle: object) -> None:
        if self.cycle is cycle:
            self.transport.close()


class _ClientProtocol(_Protocol):
    """Also answers a client that has closed its sending side after a whole request."""

    _half_closed = False

    def eof_received(self) -> bool:  # type: ignore[override]
        """Returns whether the connection stays open."""
        if self._owes_response() and not self._half_closed:
            self._half_closed = True
            self.loop.call_soon(abort_when_left, self.transport, self._probe)
        return self._owes_response()

    def on_response_complete(self) -> None:
        super().on_response_complete()  # this begins a pipelined request
        if self._half_closed and not self._owes_response():
            self.transport.close()

    def _owes_response(self) -> bool:
        return bool(self.cycle) and not (self.cycle.more_body or self.cycle.response_complete)

    def _probe(self) -> None:
        cast("_Lingering", self.cycle.transport).writer.probe()


async def _next_connection(listener: socket.socket) -> socket.socket:
    """Unlike the loop's `sock_accept`, this loses no connection when it is cancelled."""
    loop = asyncio.get_running_loop()
    while True:
        with contextlib.suppress(BlockingIOError):
            return listener.accept()[0]
        loop.add_reader(listener.fileno(), (readable := asyncio.Event()).set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(listener.fileno())


class _Server(uvicorn.Server):
    """Accepts connections itself. The event loop would accept them until no file descriptor is
    left, and then close further ones without a reply."""

    def __init__(self, config: uvicorn.Config, listeners: list[socket.socket]) -> None:
        super().__init__(config)
        self._listeners, self._connections_max = listeners, connections_max()
        self.ended: asyncio.Future[None] = asyncio.Future()

    async def main_loop(self) -> None:
        """uvicorn would wake ten times a second to look whether it is to end, and at the clock."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._accept(one), name="accept") for one in self._listeners]
            await asyncio.shield(self.ended)
            await cancel_and_wait(tasks)

    async def _accept(self, listener: socket.socket) -> None:
        loop, kind = asyncio.get_running_loop(), cast("type[_Protocol]", self.config.http)
        protocol = partial(kind, self.config, self.server_state, {})
        listener.setblocking(False)
        if kind is _ClientProtocol and listener.family != socket.AF_UNIX:
            # A busy client sends late. Until then its connection is not ours to close as idle.
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, int(REQUEST_S))
        listener.listen(UNACCEPTED_MAX)
        while True:
            try:
                with contextlib.ExitStack() as on_error:
                    sock = on_error.enter_context(await _next_connection(listener))
                    await self._make_room()
                    on_error.pop_all()
                # If uvloop is cancelled here, it closes the socket without telling the protocol.
                opening = loop.create_task(
                    loop.connect_accepted_socket(protocol, sock), name="open"
                )
                try:
                    await asyncio.shield(opening)
                finally:
                    await asyncio.wait([opening])
            except OSError as exc:
                log.debug("a connection could not be accepted: %s", exc)
                await asyncio.sleep(FULL_S)

    async def _make_room(self) -> None:
        """Wait until a connection has closed, or close the one that has been idle longest."""
        connections = cast("set[_Protocol]", self.server_state.connections)
        while len(connections) >= self._connections_max:
            idle = (one for one in connections if not one.cycle or one.cycle.response_complete)
            oldest = min(idle, key=lambda one: one.idle_since, default=None)
            if oldest and oldest.loop.time() - oldest.idle_since >= IDLE_S:
                connections.discard(oldest)
                oldest.transport.abort()
            else:
                await asyncio.sleep(FULL_S)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Signals belong to the agent."""
        yield


async def serve(app: ASGIApp, sockets: list[socket.socket], half_close: bool = True) -> None:
    """Serve until cancelled; then give running answers a second to notice their end. Without
    `half_close`, a client that stops sending has left."""
    config = uvicorn.Config(
        app,
        http=_ClientProtocol if half_close else _Protocol,
        loop="none",
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        server_header=False,
        proxy_headers=False,  # see caller_of
        timeout_keep_alive=5 if half_close else KEEP_ALIVE_S,
        timeout_graceful_shutdown=1,
    )
    server = _Server(config, sockets)
    task = asyncio.create_task(server.serve([]), name="api-server")
    try:
        await asyncio.shield(task)
    finally:
        server.should_exit = server.force_exit = True
        server.ended.set_result(None)
        try:
            await task
        finally:
            for listener in sockets:
                listener.close()


def entrance(app: ASGIApp, gate: ASGIApp) -> ASGIApp:
    """Return the outermost application, which sends requests through `gate`, except those of the
    unix socket's own users.

    People put addresses together from parts, so //v1/models/ is /v1/models, and so is /models.
    """

    async def enter(scope: Scope, receive: Receive, send: Send) -> None:
        parts = [part for part in scope.get("path", "").split("/") if part]
        if parts and parts[0] in V1_ROUTES:
            parts = ["v1", *parts]
        elif parts[:2] == ["v1", "v1"]:  # Anthropic's clients append /v1 to the base URL
            del parts[0]
        path = "/" + "/".join(parts)
        inner = app if caller_of(scope) is Caller.SOCKET else gate
        if Headers(scope=scope).get("upgrade", "").lower() == "websocket":
            inner = for_path(path, plain(426, NO_WEBSOCKETS, "invalid_request_error"))
        await inner({**scope, "path": path}, receive, send)

    return enter


def inherited_sockets() -> list[socket.socket]:
    """Return the sockets that systemd opened for us (coeld.socket), if any."""
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        return []
    count = int(os.environ.get("LISTEN_FDS", "0"))
    fds = range(FIRST_INHERITED_FD, FIRST_INHERITED_FD + count)
    for fd in fds:
        os.set_inheritable(fd, False)
    return [socket.socket(fileno=fd) for fd in fds]


def path_of(sockets: list[socket.socket]) -> Path | None:
    """Return the path of the first unix socket among them."""
    paths = [sock.getsockname() for sock in sockets if sock.family is socket.AF_UNIX]
    return Path(paths[0]) if paths and isinstance(paths[0], str) and paths[0] else None


def open_unix(path: Path) -> socket.socket:
    """Listen on `path`, mode 0660. Raises StartError when it is too long, in use or forbidden."""
    length = len(os.fsencode(path))
    if length > PATH_BYTES_MAX:
        raise StartError(
            f"the socket path {path} has {length} bytes, and the system allows {PATH_BYTES_MAX}. "
            f"Set api.socket to a shorter one, for example /tmp/coeld-{os.getuid()}/coeld.sock."
        )
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o750)
        _clear_stale(path)
        old_umask = os.umask(0o777 & ~MODE)
        try:
            return socket.create_server(os.fspath(path), family=socket.AF_UNIX, backlog=BACKLOG)
        finally:
            os.umask(old_umask)
    except OSError as exc:
        reason = os.strerror(exc.errno) if exc.errno else exc
        raise StartError(
            f"the socket {path} cannot be opened: {reason}. Set api.socket to a path this user "
            "may write."
        ) from exc


def _clear_stale(path: Path) -> None:
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise StartError(
            f"{path} exists and is not a socket. Move it away, or set api.socket to another path."
        )
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(os.fspath(path))
        except (ConnectionRefusedError, FileNotFoundError):
            path.unlink(missing_ok=True)
            return
        except TimeoutError:
            pass  # somebody holds it, though busy
    raise StartError(
        f"another daemon answers on the socket {path}. Stop it, or give this one a socket of its "
        "own (api.socket)."
    )


def open_tcp_sockets(port: int, hosts: Sequence[str]) -> list[socket.socket]:
    """Listens on the addresses of api.listen. Whatever serves 127.0.0.1 also serves ::1, because
    clients may resolve `localhost` to either. Raises StartError."""
    wanted = dict.fromkeys("127.0.0.1" if host == "localhost" else host for host in hosts)
    with contextlib.ExitStack() as on_failure:
        sockets = [
            on_failure.enter_context(open_tcp(port, host))
            for host in wanted
            if host == (wildcard := "::" if ":" in host else "0.0.0.0") or wildcard not in wanted
        ]
        on_failure.pop_all()
    if wanted.keys() & {"127.0.0.1", "0.0.0.0"} and not wanted.keys() & {"::1", "::"}:
        try:
            sockets.append(open_listener("::1", port))
        except OSError as exc:
            if exc.errno == errno.EADDRINUSE:  # any other error: this machine has no IPv6
                log.warning(
                    "another program listens on [::1]:%d: use 127.0.0.1, not localhost", port
                )
    return sockets


def open_tcp(port: int, host: str = "127.0.0.1") -> socket.socket:
    """Listen there. Raises StartError when the port is taken or the address is not ours."""
    remedy = (
        "Choose another api.tcp_port, or 0 to serve the unix socket alone; api.listen takes "
        "addresses of this device, without a port"
    )
    return listen(host, port, "the API cannot listen", remedy)
