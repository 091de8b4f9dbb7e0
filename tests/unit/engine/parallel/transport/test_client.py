"""Waiting for peers on loopback: slow ones, silent ones, wrong ones, and the way round a cut."""

import contextlib
import socket
import threading
import time
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.model.batch import Pruning
from coeld.engine.parallel.transport import client, frames
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.connection import Connection
from coeld.engine.parallel.transport.frames import FrameKind, PeerReply
from coeld.engine.parallel.transport.sockets import link_of
from coeld.errors import FrameError, PeerError, PeerGone, PeerSlow
from lab.engines.layouts import Span
from lab.engines.span_devices import CHAIN, HIGH, LOTS, LOW, A, B, C, random_tokens, routed
from lab.waiting import WAIT_S
from tests.harness.peer_ends import (
    CALLER,
    HIDDEN,
    SERVER,
    Crowd,
    Multiplying,
    X,
    call,
    connect,
    introduction,
)

REPLY = b"".join(frames.pack_message(PeerReply(output=frames.pack_rows(X))))


@contextlib.contextmanager
def answering(pieces):
    """A listener whose first caller gets HELLO, and these pieces for its first request. Further
    callers get nothing, as from a process that is frozen."""
    done = threading.Event()

    def answer() -> None:
        with (
            Connection(listener.accept()[0]) as connection,
            contextlib.suppress(OSError, PeerError),
        ):
            connection.message_bytes_max = 1 << 20
            connection.receive(WAIT_S, WAIT_S)
            connection.send(frames.pack_text(FrameKind.HELLO, {"node": SERVER}), WAIT_S)
            connection.receive(WAIT_S, WAIT_S) if pieces else None
            for piece in pieces:
                connection.sock.sendall(piece)
            done.wait()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=answer)).start()
        try:
            yield listener.getsockname()
        finally:
            done.set()
            thread.join()


@pytest.fixture
def hasty():
    with contextlib.closing(Peers(introduction(CALLER), 0.3)) as made:
        yield made


@pytest.mark.parametrize("rows", [1, 512], ids=["waiting", "sending"])
@pytest.mark.timing
def test_a_peer_that_answers_no_pings_has_failed(hasty, rows: int) -> None:
    with answering([]) as address, connect(hasty, address) as peer:
        with pytest.raises(PeerSlow, match="silent") as caught:
            call(hasty, peer, np.zeros((rows, 32768), np.float32))
        assert caught.value.node == SERVER


@pytest.mark.timing
def test_a_peer_that_answers_pings_but_never_finishes_is_given_up(
    server, pool, monkeypatch
) -> None:
    monkeypatch.setattr(client, "WAIT_S_MAX", 0.3)
    released = threading.Event()

    class Stuck(Multiplying):
        def handle(self, request):
            assert isinstance(request, frames.PeerPing) or released.wait(60)
            return super().handle(request)

    server.serve(introduction(SERVER), HIDDEN, Stuck)
    with (
        connect(pool, (server.host, server.port)) as peer,
        pytest.raises(PeerSlow, match="not answ"),
    ):
        call(pool, peer)
    released.set()


def test_a_frozen_peer_is_known_when_connecting(hasty) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen, pytest.raises(PeerSlow):
        connect(hasty, frozen.getsockname())


def test_a_reply_in_odd_pieces_is_put_together(pool) -> None:
    pieces = [REPLY[at : at + 7] for at in range(0, len(REPLY), 7)]
    with answering(pieces) as address, connect(pool, address) as peer:
        assert np.array_equal(call(pool, peer), X)


@pytest.mark.parametrize(
    ("lie", "why"),
    [
        (PeerReply(output=frames.pack_rows(np.zeros((512, 4096), np.float32))), "out of limits"),
        (PeerReply(output=frames.pack_rows(X[:1])), "expected activations"),
        (PeerReply(output=frames.pack_rows(X[:, :1])), "8 bytes"),
        (PeerReply(), "expected activations"),
        (frames.PeerPing(), "malformed"),
        (REPLY * 2, "unexpected MESSAGE"),
        (b"".join(frames.pack_text(FrameKind.HELLO, {})), "unexpected HELLO"),
    ],
    ids=["huge", "fewer rows", "narrower", "nothing", "no reply", "twice", "hello"],
)
def test_a_reply_to_something_else_is_not_accepted(pool, lie, why: str) -> None:
    sent = lie if isinstance(lie, bytes) else b"".join(frames.pack_message(lie))
    with answering([sent]) as address, connect(pool, address) as peer:
        with pytest.raises(FrameError, match=why):
            call(pool, peer)
        assert len(peer._in) < 1 << 16


def test_a_name_instead_of_an_address_is_not_looked_up(pool) -> None:
    with pytest.raises(PeerGone):
        connect(pool, ("localhost", 1))


def test_the_kernel_tells_the_speed_of_a_link(server, pool) -> None:
    rows = np.zeros((512, HIDDEN), np.float32)
    began_s = time.monotonic()
    with connect(pool, (server.host, server.port)) as peer:
        for _ in range(20):
            call(pool, peer, rows)
        link = peer.link()
    took_s = time.monotonic() - began_s
    assert link is None or (0 < link.rtt_s < took_s and link.bytes_per_s > rows.nbytes / took_s)
    with socket.socket() as unconnected:
        assert link_of(unconnected) is None


@pytest.mark.parametrize("grouped", [False, True], ids=["pipeline", "group"])
@pytest.mark.timing
def test_a_peer_that_cannot_be_reached_is_reached_through_another(device, grouped: bool) -> None:
    devices = [device(A, lots=LOW, call_deadline_s=1.0), device(B, lots=HIGH if grouped else LOTS)]
    devices.append(device(C, lots=[]))
    routed(devices, [] if grouped else [Span(B, 0, 3)])
    nowhere, known = Crowd(), devices[0].model.board.table
    devices[0].follow(replace(known, addresses={**known.addresses, B: nowhere.address}))
    prompt = random_tokens(Random(0), 300)
    assert (devices[0].answer(prompt=prompt), devices[0].failed) == (
        device(A).answer(prompt=prompt),
        [],
    )
    nowhere.free()
    nowhere.listener.close()


@pytest.mark.parametrize(("budget", "known"), [(0.0, True), (0.05, True), (0.05, False)])
def test_only_lossy_prompts_cross_a_link_that_is_known_to_be_slow_small(
    device, monkeypatch, budget: float, known: bool
) -> None:
    slow = client.LinkSpeed(0.001, 1e5)
    monkeypatch.setattr(Connection, "link", lambda _self: slow if known else None)
    asked, _ = routed([device(A), device(B)], [Span(B, 0, 2), Span(A, 2, 3)])
    asked.peers.links |= {B: slow} if known else {}
    usage = asked.ask(1, range(3, 103), kl_budget=budget).stats.prefill_usage
    if budget and known:
        assert usage.sent_bytes + usage.received_bytes < usage.values
        assert 0 < usage.kl_sum / 100 <= budget
    else:
        assert (usage.sent_bytes + usage.received_bytes, usage.kl_sum) == (4 * usage.values, 0)


def test_pruned_rows_reach_and_leave_a_stage_with_the_step_of_their_layer(
    device, monkeypatch
) -> None:
    slow = client.LinkSpeed(0.001, 1e5)
    monkeypatch.setattr(Connection, "link", lambda _self: slow)
    asked = routed([device(A), device(B), device(C)], CHAIN)[0]
    asked.peers.links |= {B: slow, C: slow}

    def usage(*rounding: int):
        pruning = Pruning(4, 90, b"", rounding=bytes(rounding))
        return asked.ask(1, range(3, 103), kl_budget=0.03, pruning=pruning).stats.prefill_usage

    even, first, second = usage(0, 0), usage(60, 0), usage(0, 60)
    assert first.sent_bytes < 0.9 * even.sent_bytes
    assert second.received_bytes < 0.8 * first.received_bytes
