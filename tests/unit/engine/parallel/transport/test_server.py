"""The sockets of the data path, on loopback, with good peers and bad ones."""

import contextlib
import os
import resource
import socket
import struct
import threading
from random import Random

import numpy as np
import pytest

from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport import server as serving
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.frames import HEADER, FrameKind
from coeld.engine.parallel.transport.server import PeerServer
from coeld.errors import PeerError, PeerGone, PeerRefused
from coeld.ids import NodeId
from lab.waiting import WAIT_S, until
from tests.harness.peer_ends import (
    CALLER,
    HIDDEN,
    SERVER,
    Multiplying,
    X,
    ask,
    call,
    connect,
    forward,
    forward_frame,
    introduction,
)


def raw(server: PeerServer) -> socket.socket:
    return socket.create_connection((server.host, server.port), timeout=WAIT_S)


def greeted(server: PeerServer) -> socket.socket:
    sock = raw(server)
    sock.sendall(b"".join(frames.pack_text(FrameKind.HELLO, introduction(CALLER).to_json())))
    head = sock.recv(HEADER.size, socket.MSG_WAITALL)
    sock.recv(frames.parse_header(head, 0).payload_bytes, socket.MSG_WAITALL)
    return sock


def test_a_refusal_keeps_the_connection(server, pool) -> None:
    with connect(pool, (server.host, server.port)) as peer:
        with pytest.raises(PeerRefused, match="sequence 9"):
            call(pool, peer, factor=9)
        assert np.array_equal(call(pool, peer), X * 4)


def test_a_device_with_other_numerics_is_told_the_remedy_and_named(server, caplog) -> None:
    with pytest.raises(PeerGone, match="install the same coeld"):
        ask(Peers(introduction(CALLER, numerics=1), WAIT_S), server)
    assert "different logits" in caplog.text


@pytest.mark.parametrize("wrong", [{"model": "other"}, {"swarm": "other"}])
def test_a_device_with_another_model_or_swarm_is_turned_away(server, wrong) -> None:
    pool = Peers(introduction(CALLER, **wrong), WAIT_S)
    with pytest.raises(PeerGone, match="another"):
        ask(pool, server)
    pool.close()


def test_another_device_at_the_address_is_noticed(server, pool) -> None:
    with pytest.raises(PeerGone, match="another device"):
        ask(pool, server, node=NodeId("d" * 16))


def test_nobody_listening_is_gone_at_once(pool) -> None:
    with socket.socket() as unheard:
        unheard.bind(("127.0.0.1", 0))
        with pytest.raises(PeerGone):
            connect(pool, unheard.getsockname())


def test_a_restarted_peer_is_called_over_a_new_connection(pool) -> None:
    first = PeerServer("127.0.0.1", 0)
    first.serve(introduction(SERVER), HIDDEN, Multiplying)
    ask(pool, first)
    first.close()
    with pytest.raises(PeerError):
        ask(pool, first)
    second = PeerServer("127.0.0.1", 0)
    second.serve(introduction(SERVER), HIDDEN, Multiplying)
    assert np.array_equal(ask(pool, second), X * 4)
    second.close()


def test_random_bytes_are_refused_and_valid_peers_do_not_notice(server, pool) -> None:
    ask(pool, server)
    rng = Random(3)
    for _ in range(300):
        with raw(server) as sock:
            try:
                sock.sendall(rng.randbytes(rng.randint(1, 400)))
                sock.shutdown(socket.SHUT_WR)
                while sock.recv(4096):
                    pass
            except OSError:
                pass
    assert np.array_equal(ask(pool, server), X * 4)
    assert server.refused >= 200


@pytest.mark.parametrize(("known", "size"), [(True, 1 << 26), (False, 100)])
def test_a_frame_too_large_or_of_a_stranger_is_refused_before_it_is_read(
    server, known, size
) -> None:
    with greeted(server) if known else raw(server) as sock:
        sock.sendall(HEADER.pack(b"CoEL", frames.VERSION, FrameKind.MESSAGE, size))
        assert "out of limits" in message_from(sock)


def message_from(sock: socket.socket) -> str:
    """What the ERROR says that the server sends next."""
    header = frames.parse_header(sock.recv(HEADER.size, socket.MSG_WAITALL), 0)
    assert header.kind is FrameKind.ERROR
    return str(
        frames.unpack_refusal(memoryview(sock.recv(header.payload_bytes, socket.MSG_WAITALL)))
    )


def test_a_peer_of_another_version_can_read_why_and_is_named_once_in_the_log(
    server, caplog
) -> None:
    old = frames.VERSION - 1
    for _ in range(2):
        with raw(server) as sock:
            hello = frames.pack_text(FrameKind.HELLO, introduction(CALLER).to_json(), old)
            sock.sendall(b"".join(hello))
            header = HEADER.unpack(sock.recv(HEADER.size, socket.MSG_WAITALL))
            assert header[:3] == (frames.MAGIC, old, FrameKind.ERROR)
            said = frames.unpack_text(memoryview(sock.recv(header[3], socket.MSG_WAITALL)))
            assert f"version {frames.VERSION} of the data path, its caller {old}" in said["message"]
    (named,) = caplog.messages
    assert named.startswith("127.0.0.1 was refused")


@pytest.mark.timing
def test_a_peer_that_sends_half_a_frame_is_told_and_cut_off(server, monkeypatch) -> None:
    monkeypatch.setattr(serving, "FRAME_TIMEOUT_S", 0.1)
    with greeted(server) as sock:
        sock.sendall(b"CoEL")
        assert "did not go through" in message_from(sock)
        assert sock.recv(1) == b""


@pytest.mark.timing
def test_a_peer_that_sends_byte_by_byte_is_cut_off_and_others_are_answered(
    server, pool, monkeypatch
) -> None:
    monkeypatch.setattr(serving, "FRAME_TIMEOUT_S", 0.5)
    with greeted(server) as sock:
        sock.settimeout(0.02)
        frame = forward_frame(X)
        sent = 0
        for byte in frame:
            try:
                sock.sendall(bytes([byte]))
                sent += 1
                sock.recv(1)
                break  # it has been told
            except TimeoutError:
                assert np.array_equal(ask(pool, server), X * 4)
        assert sent < len(frame)
    assert server.refused == 1


@pytest.mark.timing
def test_a_peer_that_never_reads_is_cut_off_and_others_are_answered(
    server, pool, monkeypatch
) -> None:
    monkeypatch.setattr(serving, "FRAME_TIMEOUT_S", 0.3)
    rows = np.ones((512, HIDDEN), np.float32)
    frame = forward_frame(rows)
    with greeted(server) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.settimeout(0.05)

        def is_cut_off() -> int:
            with contextlib.suppress(OSError):  # it stops reading once its answers are stuck
                sock.sendall(frame)
            assert np.array_equal(ask(pool, server), X * 4)
            return server.refused

        until(is_cut_off, poll_s=0.002)


def test_requests_sent_at_once_are_answered_in_order(server, pool) -> None:
    with connect(pool, (server.host, server.port)) as peer:
        for factor in (7, 7, 3, 8):
            peer.ask(forward(X, factor), X.nbytes)
        for factor in (7, 7, 3, 8):
            (reply,) = pool.replies([peer])
            assert np.array_equal(frames.unpack_rows(reply.output, *X.shape), X * factor)


def test_connections_beyond_the_limit_are_closed(server, monkeypatch) -> None:
    monkeypatch.setattr(serving, "CONNECTIONS_MAX", 2)
    kept = [greeted(server) for _ in range(2)]
    with raw(server) as extra:
        assert extra.recv(1) == b""
    for sock in kept:
        sock.close()


def test_no_file_descriptor_for_a_moment_and_the_server_serves_on(server, pool) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    held: list[int] = []
    with socket.socket() as waiting:
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
        try:
            with contextlib.suppress(OSError):
                while True:
                    held.append(os.dup(0))
            waiting.connect((server.host, server.port))
            waiting.settimeout(3 * serving.ACCEPT_AGAIN_S)
            with pytest.raises(TimeoutError):
                waiting.recv(1)
        finally:
            for fd in held:
                os.close(fd)
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert np.array_equal(ask(pool, server), X * 4)


def test_no_thread_for_a_caller_and_the_server_serves_on(server, pool, monkeypatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with raw(server) as sock:
            assert sock.recv(1) == b""
    assert np.array_equal(ask(pool, server), X * 4)


def test_closing_the_server_ends_its_threads() -> None:
    before = {*threading.enumerate()}
    server = PeerServer("127.0.0.1", 0)
    server.serve(introduction(SERVER), HIDDEN, Multiplying)
    sockets = [greeted(server) for _ in range(5)]
    server.close()
    until(lambda: {*threading.enumerate()} <= before)
    for sock in sockets:
        sock.close()


def test_the_header_has_the_size_that_older_versions_read() -> None:
    assert HEADER.size == struct.calcsize("<4sBBBBIHHIIIf") == 32
