"""Sends HTTP/1.1 requests to other devices: for weights, answers, embeddings and new keys.

h11 writes and parses the headers. A response body must have a Content-Length, and is decrypted
straight into a reused buffer: a general client copies every byte several times. Only a
streamed response has no length, and h11 parses all of it.
"""

import asyncio
import contextlib
import mmap
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final, cast

import h11

from coeld.agent.support.account_check import AccountCheck
from coeld.errors import FetchFailed
from coeld.host.async_tcp import connect
from coeld.host.retransmission import LOSSES, tune
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.settings.network import joined_address
from coeld.trust.accounts import NOT_LOCAL
from coeld.wire.health import DISK_STALL_S

CONNECT_S: Final = 3.0
LOCATE_AGAIN_S: Final = 0.05
IDLE_S: Final = DISK_STALL_S / 5
"""This is the time limit for the headers of a GET response, and for each PROGRESS_BYTES of a
body. A blob is asked for five times, from any device that has it."""
PROGRESS_BYTES: Final = 64 << 10
BUFFER_BYTES: Final = 1 << 20
"""Each connection has a buffer of this size. It is mapped, so that only the pages in use take
memory, and short calls do not fragment the heap."""
HEADERS_BYTES_MAX: Final = 16 << 10

Tls = Callable[[], ssl.SSLContext | None]
"""Returns the current TLS context; None: no encryption."""


@dataclass(frozen=True, slots=True)
class HttpPeer:
    """Identifies the HTTP server of another device."""

    host: str
    port: int
    tls: Tls = lambda: None
    owns: Callable[[bytes], bool] | None = field(default=None, compare=False)
    """Returns whether a certificate (DER) is this device's. None: any member of the swarm may
    answer."""
    node: NodeId | None = None
    name: str = ""
    locate: Callable[[], Address | None] | None = field(default=None, compare=False)
    """Returns the address on the path in use, which replaces the announced `host` and `port`; None
    while the paths are being tried."""
    accounts: AccountCheck | None = field(default=None, compare=False)
    """If this is set, nothing is sent to a listener that does not pass it."""

    def __str__(self) -> str:
        return self.name or joined_address(self.host, self.port)

    async def address(self) -> Address:
        """Raises TimeoutError if no path is chosen in time."""
        if self.locate is None:
            return self.host, self.port
        async with asyncio.timeout(CONNECT_S):
            while (address := self.locate()) is None:  # noqa: ASYNC110 - rare and brief
                await asyncio.sleep(LOCATE_AGAIN_S)
        return address


class _Stream(asyncio.BufferedProtocol):
    """Receives into one buffer, and only as much as is asked for."""

    def __init__(self) -> None:
        self._buffer = memoryview(mmap.mmap(-1, BUFFER_BYTES, mmap.MAP_PRIVATE))
        self._start = self._end = self._wanted = 0
        self._closed, self._ready = False, asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.socket = transport.get_extra_info("socket")

    def connection_lost(self, exc: Exception | None) -> None:
        self._closed = True
        self._ready.set()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[self._end : max(self._wanted, HEADERS_BYTES_MAX)]

    def buffer_updated(self, nbytes: int) -> None:
        self._end += nbytes
        if self._end >= self._wanted:
            self.transport.pause_reading()
            self._ready.set()

    async def read(self, count: int) -> memoryview:
        """Return the next `count` bytes, or fewer if the connection ends. Raises OSError."""
        await self._fill(count, IDLE_S)
        self._start = min(count, self._end)
        return self._buffer[: self._start]

    async def read_some(self) -> bytes:
        """Return what has arrived, once anything has. It may be cancelled. Raises OSError."""
        tune(self.socket, [(socket.TCP_QUICKACK, 1)])  # the sender may be waiting for an ACK
        await self._fill(1, None)
        self._start = self._end
        return bytes(self._buffer[: self._end])

    async def read_headers(self) -> bytes:
        """Raises OSError, FetchFailed."""
        data = b""
        while (end := data.find(b"\r\n\r\n")) < 0:
            if len(data) >= HEADERS_BYTES_MAX:
                raise FetchFailed("it does not speak HTTP")
            await self._fill(len(data) + 1, None)
            if self._end == len(data):
                raise ConnectionError("it closed the connection")
            data = bytes(self._buffer[: self._end])
        self._start = end + 4
        return data[: self._start]

    async def _fill(self, count: int, idle_s: float | None) -> None:
        unread = self._buffer[self._start : self._end]
        self._buffer[: len(unread)] = unread
        self._start, self._end, self._wanted = 0, len(unread), count
        while self._end < count and not self._closed:
            before = self._end
            self._ready.clear()
            self.transport.resume_reading()
            try:
                async with asyncio.timeout(idle_s):
                    await self._ready.wait()
            except TimeoutError:
                if self._end - before < PROGRESS_BYTES:
                    raise
        if not self._end:
            raise ConnectionError("it closed the connection")


class HttpConnection:
    """Keeps a persistent connection, which it opens on demand. Its methods raise OSError
    (TimeoutError included) if it fails, and FetchFailed if the peer refuses or sends an invalid
    response."""

    def __init__(self, peer: HttpPeer) -> None:
        self.peer = peer
        self._stream: _Stream | None = None
        self._address: Address | None = None
        self._tls: ssl.SSLContext | None = None
        self._left: int | None = None
        """Counts the unread bytes of the response's body. At 0 the connection can be reused."""
        self._parser = h11.Connection(h11.CLIENT)

    async def request(
        self, target: str, size_max: int, start: int = 0, body: bytes | None = None
    ) -> None:
        """GET at most `size_max` bytes from byte `start` on, or PUT a `body` and wait however long
        the peer computes. Then `read` the response."""
        try:
            response = await self._exchange(target, start, body)
        except h11.ProtocolError as exc:
            raise FetchFailed("it does not speak HTTP") from exc
        status, length = response.status_code, dict(response.headers).get(b"content-length")
        self._left = 0 if status == 204 else int(length) if length else None
        if status not in (204, 206 if start else 200):
            if self._left and self._left <= PROGRESS_BYTES:  # a 404 should not cost a TLS handshake
                await self.read()
            raise FetchFailed(f"it answers HTTP {status}")
        if self._left is None or self._left > size_max:
            raise FetchFailed(f"it sends more than {size_max} bytes")

    async def read(self, count: int = BUFFER_BYTES) -> memoryview:
        """Return up to `count` bytes of the body, valid until the next call, or none at its end."""
        if not (self._stream and self._left):
            return memoryview(b"")
        piece = await self._stream.read(min(count, self._left, BUFFER_BYTES))
        self._left -= len(piece)
        return piece

    async def stream(self, target: str, body: bytes) -> None:
        """PUT a `body`, and wait until the response begins. Then call `next_bytes`."""
        try:
            response = await self._exchange(target, 0, body)
        except h11.ProtocolError as exc:
            raise FetchFailed("it does not speak HTTP") from exc
        if response.status_code != 200:
            raise FetchFailed(f"it answers HTTP {response.status_code}")

    async def next_bytes(self) -> bytes:
        """Return the next piece of a streamed response, or none at its end. It has no time limit,
        and may be cancelled and called again."""
        assert self._stream is not None
        try:
            while (event := self._parser.next_event()) is h11.NEED_DATA:
                self._parser.receive_data(await self._stream.read_some())
        except h11.ProtocolError as exc:
            raise FetchFailed("it does not speak HTTP") from exc
        if isinstance(event, h11.EndOfMessage):
            self._left = 0
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    @property
    def has_old_key(self) -> bool:
        return self.peer.tls() is not self._tls

    @property
    def is_on_old_path(self) -> bool:
        return self.peer.locate is not None and self.peer.locate() not in (None, self._address)

    def close(self) -> None:
        if self._stream:
            self._stream.transport.abort()

    async def _exchange(self, target: str, start: int, body: bytes | None) -> h11.Response:
        headers = [
            (b"Host", joined_address(self.peer.host, self.peer.port).encode()),
            (b"Content-Length", b"%d" % len(body or b"")),
        ]
        headers += [(b"Range", b"bytes=%d-" % start)] if start else []
        method = "GET" if body is None else "PUT"
        request = h11.Request(method=method, target=target.encode(), headers=headers)
        address = await self.peer.address()
        reusable = self._left == 0 and address == self._address and not self.has_old_key
        self._left = None
        if reusable:
            with contextlib.suppress(ConnectionError):  # servers close idle connections
                return await self._send(request, body)
        await self._connect(address)
        return await self._send(request, body)

    async def _connect(self, address: Address) -> None:
        self.close()
        self._address = address
        peer, loop = self.peer, asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_S):
                sock, self._tls = await _connected(address), peer.tls()
                transport, self._stream = await loop.create_connection(
                    _Stream, sock=sock, ssl=self._tls, server_hostname="" if self._tls else None
                )
        except ssl.SSLCertVerificationError as exc:
            raise OSError("it does not have this swarm's key") from exc
        except ValueError as exc:  # a label of the name is empty or too long
            raise OSError(f"not a host name: {exc}") from exc
        if peer.owns and not peer.owns(transport.get_extra_info("ssl_object").getpeercert(True)):
            raise OSError("another device answers at its address")
        if peer.accounts and not await peer.accounts.admits_listener(self._stream.socket):
            raise PermissionError(NOT_LOCAL)

    async def _send(self, request: h11.Request, body: bytes | None) -> h11.Response:
        if not (stream := self._stream) or stream.transport.is_closing():
            raise ConnectionError("it closed the connection")
        if body is not None:
            tune(stream.socket, LOSSES)  # an answer may wait for it
        parser = self._parser = h11.Connection(h11.CLIENT)
        stream.transport.write(parser.send(request) + (body or b""))
        async with asyncio.timeout(IDLE_S if body is None else None):
            parser.receive_data(await stream.read_headers())
        if not isinstance(response := parser.next_event(), h11.Response):
            raise FetchFailed("it sends an interim response")
        return response


async def _connected(address: Address) -> socket.socket:
    """Connect so that a lost SYN costs little, also to a host name. Raises OSError, ValueError."""
    host, port = address
    try:
        ip_address(host.partition("%")[0])
        hosts = [host]
    except ValueError:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        hosts = [str(each[4][0]) for each in found]
    for each in hosts[:-1]:
        with contextlib.suppress(OSError):
            return await connect((each, port))
    return await connect((hosts[-1], port))


async def request(peer: HttpPeer, target: str, size_max: int, body: bytes | None = None) -> bytes:
    """GET, or PUT a `body`, on a connection of its own. Raises OSError, FetchFailed."""
    with contextlib.closing(HttpConnection(peer)) as connection:
        await connection.request(target, size_max, body=body)
        pieces = []
        while piece := await connection.read():
            pieces.append(bytes(piece))
        return b"".join(pieces)
