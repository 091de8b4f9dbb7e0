"""A client that has finished sending is answered; one that has left cancels its request."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import h11
import pytest
import uvloop

from coeld.agent.api.server import half_close, sockets
from tests.harness.api_server import served

REQUEST = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi"
everywhere = pytest.mark.parametrize("family", ["unix", "tcp"])


class App:
    """Echoes the body once `may_answer` is set. If it `streams`, its head comes before that."""

    def __init__(self, streams: bool) -> None:
        self._streams = streams
        self.asked, self.may_answer, self.left = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def __call__(self, _scope, receive, send) -> None:
        head, body = {"type": "http.response.start", "status": 200}, (await receive()).get("body")
        if self._streams:
            await send(head)
        self.asked.set()
        waits = [asyncio.create_task(one) for one in (receive(), self.may_answer.wait())]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        if waits[0].done():
            self.left.set()
        for one in waits:
            one.cancel()
        if not self._streams:
            await send(head)
        await send({"type": "http.response.body", "body": body})


@contextlib.asynccontextmanager
async def connected(app: App, family: str, folder: Path) -> AsyncIterator[tuple]:
    listener = sockets.open_unix(folder / "s") if family == "unix" else sockets.open_tcp(0)
    client = socket.socket(listener.family)
    client.connect(listener.getsockname())
    async with served(app, listener):
        reader, writer = await asyncio.open_connection(sock=client)
        with contextlib.closing(writer):
            yield reader, writer


@pytest.fixture
def probes(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Is set once the server watches a half-closed connection."""
    watching = asyncio.Event()

    def watch(*arguments) -> None:
        half_close.abort_when_left(*arguments)
        watching.set()

    monkeypatch.setattr(sockets, "abort_when_left", watch)
    monkeypatch.setattr(half_close, "CHECK_S", 0.01)
    return watching


def bodies(received: bytes) -> list[bytes]:
    client, found = h11.Connection(h11.CLIENT), []
    client.receive_data(received)
    while client.trailing_data[0]:
        client.send(h11.Request(method="GET", target="/", headers=[("Host", "x")]))
        client.send(h11.EndOfMessage())
        events = list(iter(client.next_event, h11.EndOfMessage()))
        found.append(b"".join(one.data for one in events if isinstance(one, h11.Data)))
        client.start_next_cycle()
    return found


@everywhere
@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize("requests", [1, 2])
def test_a_client_that_has_finished_sending_is_answered(
    tmp_path: Path, probes: asyncio.Event, family: str, streams: bool, requests: int
) -> None:
    async def main() -> None:
        async with connected(app := App(streams), family, tmp_path) as (reader, writer):
            writer.write(REQUEST * requests)
            await app.asked.wait()
            writer.write_eof()
            await probes.wait()
            app.may_answer.set()
            assert bodies(await reader.read()) == [b"hi"] * requests
            assert not app.left.is_set()

    uvloop.run(main())


@everywhere
@pytest.mark.parametrize(
    ("streams", "half_closes_first"), [(False, False), (True, False), (False, True)]
)
def test_a_client_that_has_left_cancels_its_request(
    tmp_path: Path, probes: asyncio.Event, family: str, streams: bool, half_closes_first: bool
) -> None:
    async def main() -> None:
        async with connected(app := App(streams), family, tmp_path) as (reader, writer):
            writer.write(REQUEST)
            await app.asked.wait()
            if streams:  # unread data would cause a reset by itself
                await reader.readuntil(b"\r\n\r\n")
            if half_closes_first:
                writer.write_eof()
                await probes.wait()
            writer.close()
            await app.left.wait()

    uvloop.run(main())


@everywhere
def test_half_a_request_is_not_waited_for(tmp_path: Path, family: str) -> None:
    async def main() -> None:
        async with connected(app := App(False), family, tmp_path) as (reader, writer):
            writer.write(REQUEST[:-1])
            await app.asked.wait()
            writer.write_eof()
            assert await reader.read() == b""
            await app.left.wait()

    uvloop.run(main())


@pytest.mark.parametrize("count", [0, 1, 20])
def test_probes_do_not_change_a_response(count: int) -> None:
    sent = bytearray()
    writer = half_close.ResponseWriter(sent.extend)
    pieces = b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n", b"x"
    for piece in pieces:
        for _ in range(count):
            writer.probe()
        writer.write(piece)
    assert sent == b"".join(pieces)
