"""Whose socket it is, and who may open it."""

import asyncio
import contextlib
import ctypes
import os
import socket
import stat
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import uvloop
from starlette.responses import StreamingResponse

from coeld.agent.api.server import sockets
from coeld.agent.api.server.sockets import Caller, caller_of, open_tcp, open_tcp_sockets, open_unix
from coeld.errors import StartError
from lab.daemons.driver import free_ports
from tests.harness.api_server import served


def test_the_socket_is_for_user_and_group_only(tmp_path: Path) -> None:
    path = tmp_path / "run" / "s"
    with open_unix(path):
        assert stat.S_IMODE(path.stat().st_mode) == 0o660


def test_a_stale_socket_is_replaced(tmp_path: Path) -> None:
    open_unix(tmp_path / "s").close()  # as a crash leaves it: the file, and nobody behind it
    with open_unix(tmp_path / "s"), socket.socket(socket.AF_UNIX) as client:
        client.connect(str(tmp_path / "s"))


def test_a_socket_in_use_is_not_taken_over(tmp_path: Path) -> None:
    with open_unix(tmp_path / "s"), pytest.raises(StartError, match="another daemon answers"):
        open_unix(tmp_path / "s")


def test_a_file_in_the_way_is_kept(tmp_path: Path) -> None:
    (tmp_path / "s").write_text("precious")
    with pytest.raises(StartError, match="is not a socket"):
        open_unix(tmp_path / "s")
    assert (tmp_path / "s").read_text() == "precious"


def test_a_path_that_is_too_long_is_explained_with_a_shorter_one(tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"107.*/tmp/coeld-"):
        open_unix(tmp_path / ("x" * 100) / "s")


def test_the_longest_path_that_fits_works(tmp_path: Path) -> None:
    name = "y" * (107 - len(os.fsencode(tmp_path)) - 1)
    open_unix(tmp_path / name).close()


def test_a_directory_that_cannot_be_written_is_explained(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StartError, match=r"api\.socket"):
        open_unix(tmp_path / "file" / "s")


def test_a_tcp_port_in_use_is_named() -> None:
    with open_tcp(0) as first, pytest.raises(StartError, match=r"api\.tcp_port"):
        open_tcp(first.getsockname()[1])


def test_a_client_that_stops_reading_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "UNREAD_S", 0.1)
    left = asyncio.Event()

    async def endless() -> AsyncIterator[bytes]:
        try:
            while True:
                yield b"x" * 65536
                await asyncio.sleep(0)
        finally:
            left.set()

    async def app(scope, receive, send) -> None:
        await StreamingResponse(endless())(scope, receive, send)

    async def main() -> None:
        async with served(app) as address:
            with socket.create_connection(address) as client:
                client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                await left.wait()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("client", "server", "usually", "in_podman"),
    [
        ("127.0.0.1", "127.0.1.1", Caller.LOCAL, Caller.LOCAL),
        ("::1", "::1", Caller.LOCAL, Caller.LOCAL),
        ("::ffff:127.0.0.1", "::ffff:127.0.1.1", Caller.LOCAL, Caller.LOCAL),
        ("192.0.2.2", "192.0.2.2", Caller.LOCAL, Caller.REMOTE),
        ("192.0.2.7", "192.0.2.2", Caller.REMOTE, Caller.REMOTE),
        ("::ffff:192.0.2.7", "::ffff:192.0.2.2", Caller.REMOTE, Caller.REMOTE),
    ],
)
def test_the_addresses_of_a_connection_say_whether_it_is_local(
    monkeypatch: pytest.MonkeyPatch, client: str, server: str, usually: Caller, in_podman: Caller
) -> None:
    scope = {"headers": [], "client": (client, 50000), "server": (server, 8000)}
    for podman, expected in ((False, usually), (True, in_podman)):
        monkeypatch.setattr(sockets, "IN_PODMAN", podman)
        assert caller_of(scope) is expected


@pytest.mark.parametrize(
    ("hosts", "bound"),
    [
        (["127.0.0.1"], ["127.0.0.1", "::1"]),
        (["localhost", "127.0.0.1", "::1"], ["127.0.0.1", "::1"]),
        (["0.0.0.0", "localhost"], ["0.0.0.0", "::1"]),
        (["::", "0.0.0.0", "::1"], ["::", "0.0.0.0"]),
        (["127.0.0.2"], ["127.0.0.2"]),
    ],
)
def test_localhost_is_served_in_both_families(hosts: list[str], bound: list[str]) -> None:
    (port,) = free_ports(1)
    with contextlib.ExitStack() as stack:
        sockets = map(stack.enter_context, open_tcp_sockets(port, hosts))
        assert [sock.getsockname()[:2] for sock in sockets] == [(host, port) for host in bound]


def test_another_program_on_ipv6_is_named_and_stops_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with open_tcp(*free_ports(1), "::1") as other:
        (sock,) = open_tcp_sockets(other.getsockname()[1], ["127.0.0.1"])
        sock.close()
    assert "another program listens on [::1]" in caplog.text


def pull_cable(sock: socket.socket) -> None:
    """Attaches a packet filter that drops everything, so the socket acknowledges nothing."""
    attach_filter, return_zero = 26, ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(return_zero))
    sock.setsockopt(socket.SOL_SOCKET, attach_filter, program)


@pytest.mark.parametrize("streamed", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_client_that_vanishes_is_left(monkeypatch: pytest.MonkeyPatch, streamed: bool) -> None:
    with socket.socket() as probe:
        try:
            pull_cable(probe)
        except PermissionError:
            pytest.skip("this kernel lets only root attach a filter to a TCP socket")
    monkeypatch.setattr(sockets, "UNREAD_S", 0.1)
    monkeypatch.setattr(sockets, "KEEPALIVE_S", 1)
    asked, vanished, left = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def app(_scope, receive, send) -> None:
        await receive()
        asked.set()
        await vanished.wait()
        if streamed:
            await send({"type": "http.response.start", "status": 200})
        assert await receive() == {"type": "http.disconnect"}
        left.set()

    async def main() -> None:
        async with served(app) as address:
            with socket.create_connection(address) as client:
                client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                await asked.wait()
                pull_cable(client)
                vanished.set()
                await left.wait()

    uvloop.run(main())
