"""Tests which connections the listener accepts, and that strangers cannot keep members out."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from starlette.applications import Starlette

from coeld.engine.parallel.transport import handover
from coeld.trust import DATA, RENEW, listener
from coeld.trust.credentials import HTTP, MQTT, Credentials, device_of
from coeld.trust.listener import PENDING_PER_HOST_MAX, SwarmListener
from lab.engines.trusted import member, running_listener, swarm
from lab.waiting import WAIT_S

KEY = swarm()


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[SwarmListener]:
    with running_listener(member(tmp_path, KEY)[1]) as found:
        yield found


def connect(opened: SwarmListener, host: str = "127.0.0.1") -> socket.socket:
    return socket.create_connection(("127.0.0.1", opened.port), WAIT_S, (host, 0))


def fetch_certificate(
    opened: SwarmListener, context: ssl.SSLContext, host: str = "127.0.0.1"
) -> bytes:
    """The certificate of who answers. Raises OSError when we are not let in."""
    with context.wrap_socket(connect(opened, host)) as sock:
        sock.sendall(b"GET /blobs/x HTTP/1.1\r\nHost: x\r\n\r\n")
        if (reply := sock.recv(12)) != b"HTTP/1.1 404":
            raise ConnectionError(f"closed after {reply!r}")
        return sock.getpeercert(binary_form=True)


def test_members_are_let_in_and_see_who_it_is_whatever_the_clock_says(tmp_path: Path) -> None:
    identity, own = member(tmp_path, KEY)
    with running_listener(own) as opened:
        context = member(tmp_path, KEY)[1].http
        assert device_of(fetch_certificate(opened, context)) == identity.node
    assert b"\x18\x0f99991231235959Z" in ssl.PEM_cert_to_DER_cert(
        own.path.read_text().partition("-----END CERTIFICATE-----\n")[0]
        + "-----END CERTIFICATE-----\n"
    )


def stranger(tmp_path: Path, kind: str) -> ssl.SSLContext:
    """Who has no key, that of another swarm, or speaks an older TLS."""
    if kind == "another swarm":
        return member(tmp_path, swarm(KEY.name))[1].http
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols([HTTP, MQTT])
    if kind == "an older TLS":
        credentials = member(tmp_path, KEY)[1]  # their file lasts as long as they do
        context.load_cert_chain(credentials.path)
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


@pytest.mark.parametrize("kind", ["no certificate", "another swarm", "an older TLS"])
def test_strangers_are_not_let_in(opened: SwarmListener, tmp_path: Path, kind: str) -> None:
    with pytest.raises(OSError, match=r"SSL|reset|closed|pipe"):
        fetch_certificate(opened, stranger(tmp_path, kind))


@pytest.mark.parametrize(("key_change_s", "warnings"), [(600.0, 0), (0.0, 1)])
def test_another_key_is_logged_only_if_it_outlasts_a_key_change(
    key_change_s, warnings, opened: SwarmListener, tmp_path: Path, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(listener, "KEY_CHANGE_S", key_change_s)
    for _ in range(2):
        with pytest.raises(OSError, match=r"SSL|reset|closed|pipe"):
            fetch_certificate(opened, stranger(tmp_path, "no certificate"))
    fetch_certificate(opened, member(tmp_path, KEY)[1].http)  # the failures are handled by now
    assert caplog.text.count("connections from 127.0.0.1 keep failing") == warnings


def test_a_new_key_shuts_out_who_has_the_last_one(tmp_path: Path) -> None:
    _, own = member(tmp_path, KEY)
    thief = member(tmp_path, KEY)[1].http
    with running_listener(own) as opened:
        fetch_certificate(opened, thief)
        own.use(swarm(KEY.name))
        with pytest.raises(OSError, match=r"SSL|reset|closed"):
            fetch_certificate(opened, thief)


def test_a_flood_from_one_address_keeps_no_member_out(
    opened: SwarmListener, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_S", 600.0)  # the flood must not just time out
    credentials: Credentials = member(tmp_path, KEY)[1]
    with contextlib.ExitStack() as flood:
        for number in range(5 * PENDING_PER_HOST_MAX):
            sock = flood.enter_context(connect(opened, "127.0.0.66"))
            with contextlib.suppress(OSError):  # it may be closed already
                sock.sendall((b"\x16\x03\x01\x02\x00", b"d", b"j", b"", b"x")[number % 5])
        fetch_certificate(opened, credentials.http)


def test_connections_beyond_the_limit_are_counted_and_logged_once(
    opened: SwarmListener, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_S", 600.0)
    with contextlib.ExitStack() as pending:
        for _ in range(PENDING_PER_HOST_MAX):
            pending.enter_context(connect(opened))
        for _ in range(3):
            with connect(opened) as sock:
                assert sock.recv(1) == b""
    assert opened.refused_connections == 3
    [line] = [line for line in caplog.messages if "was refused" in line]
    assert "127.0.0.1" in line


def test_one_byte_a_second_is_cut_off(
    opened: SwarmListener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_S", 0.5)
    hello = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(
            ssl.MemoryBIO(), hello, server_hostname="x"
        ).do_handshake()
    with connect(opened) as sock, pytest.raises(OSError, match=r"reset|Broken|closed"):  # noqa: PT012
        for byte in hello.read():
            sock.sendall(bytes((byte,)))
            sock.settimeout(0.2)
            with contextlib.suppress(TimeoutError):
                if not sock.recv(1):
                    raise ConnectionError("closed")
        pytest.fail("it was listened to for ever")


def test_a_new_key_ends_the_http_connections_that_were_made_with_the_old_one(tmp_path) -> None:
    """Else a removed device could still send the swarm a key of its own."""
    key = swarm()
    server, removed = member(tmp_path, key)[1], member(tmp_path, key)[1]

    async def main(opened: SwarmListener) -> None:
        task = asyncio.create_task(opened.run(Starlette(), asyncio.Protocol, None))
        reader, writer = await asyncio.open_connection("127.0.0.1", opened.port, ssl=removed.http)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readuntil(b"Not Found")
        server.use(swarm())
        opened.renewed()
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
        writer.transport.abort()
        task.cancel()
        await asyncio.wait([task])

    with contextlib.closing(SwarmListener("127.0.0.1", 0, server)) as opened:
        asyncio.run(main(opened))


def test_connections_and_a_new_key_reach_an_engine_whose_queue_was_full(tmp_path) -> None:
    async def main(opened: SwarmListener, engine: socket.socket) -> list[bytes]:
        task = asyncio.create_task(opened.run(Starlette(), asyncio.Protocol, None))
        filler = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        with filler, contextlib.suppress(BlockingIOError):
            filler.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 22)
            while True:
                filler.sendto(b"-", engine.getsockname())
        with connect(opened) as caller:
            caller.sendall(DATA)
            await asyncio.to_thread(fetch_certificate, opened, member(tmp_path, KEY)[1].http)
            opened.renewed()
            received = []
            while len(received) < 2:
                what, sock = await asyncio.to_thread(handover.receive, engine)
                received += [what] * (what != b"-")
                if sock:
                    sock.close()
        task.cancel()
        await asyncio.wait([task])
        return received

    opened = SwarmListener("127.0.0.1", 0, member(tmp_path, KEY)[1])
    with contextlib.closing(opened), handover.listen(opened.engine) as engine:
        engine.settimeout(WAIT_S)
        assert sorted(asyncio.run(main(opened, engine))) == sorted([DATA, RENEW])
