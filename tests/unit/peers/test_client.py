"""Calls on loopback: slow peers, late answers, rows that may err."""

import socket
import threading
import time

import numpy as np
import pytest

from coeld.compression.rows import LinkSpeed, relative_error
from coeld.datapath import frames
from coeld.datapath.frames import HEADER, Kind
from coeld.errors import FrameError, PeerGone, PeerSlow
from coeld.peers.client import PeerPool
from coeld.peers.connection import Connection
from coeld.peers.server import PeerServer
from coeld.peers.sockets import link_of
from tests.harness.peer_ends import CALLER, HIDDEN, SERVER, Multiplying, X, ask, begin, introduction


class Sluggish(Multiplying):
    """A server that holds every answer back until it is told to go on."""

    def __init__(self) -> None:
        self.go = threading.Event()
        self.server = PeerServer("127.0.0.1", 0)
        self.server.serve(introduction(SERVER), HIDDEN, lambda: self)

    def span(self, asked, x):
        self.go.wait(5)
        return super().span(asked, x)

    def call(self, pool: PeerPool, layer: int = 1):
        return begin(pool, (self.server.host, self.server.port), layer)


@pytest.fixture
def sluggish():
    made = Sluggish()
    yield made
    made.go.set()
    made.server.close()


def opened(pool: PeerPool, sluggish: Sluggish) -> None:
    """The connection stands and its first call is over."""
    sluggish.go.set()
    pool.result(sluggish.call(pool))
    sluggish.go.clear()


def test_the_call_after_one_that_was_given_up_gets_its_own_answer(pool, sluggish) -> None:
    opened(pool, sluggish)
    late = sluggish.call(pool, layer=1)
    assert pool.ready([late], time.monotonic() + 0.05) == []
    pool.give_up(late)
    following = sluggish.call(pool, layer=4)
    sluggish.go.set()
    assert np.array_equal(pool.result(following), X * 10)
    assert isinstance(late.outcome, PeerSlow)
    assert (pool.stats()[SERVER].late, pool.stats()[SERVER].failures) == (1, 0)


def test_calls_from_many_threads_each_get_their_own_answer(server, pool) -> None:
    wrong: list[int] = []

    def ask_often(layer: int) -> None:
        answers = [ask(pool, server, layer, line=layer) for _ in range(50)]
        wrong.extend(layer for y in answers if not np.array_equal(y, X * 2 * (layer + 1)))

    threads = [threading.Thread(target=ask_often, args=(layer,)) for layer in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert wrong == []
    assert pool.stats()[SERVER].calls == 400


def test_a_frozen_peer_holds_up_sending_no_longer_than_the_deadline(monkeypatch) -> None:
    """Its kernel accepts connections and some bytes; nobody reads them."""
    monkeypatch.setattr("coeld.datapath.pace.ROW_LAYER_S", 0.0)
    pool = PeerPool(introduction(CALLER), 0.1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        rows = np.zeros((511, 32768), np.float32)  # more than any socket buffer
        started = time.monotonic()
        call = begin(pool, frozen.getsockname(), x=rows)
        assert time.monotonic() - started < 1.0
        assert isinstance(call.outcome, PeerSlow)
        assert call.connection.closed


def test_a_quick_peer_is_heard_while_another_is_silent(server, pool, sluggish) -> None:
    silent = sluggish.call(pool)
    quick = begin(pool, (server.host, server.port), node=CALLER)
    with pytest.raises(PeerGone, match="another device"):  # it is not CALLER who answers
        pool.result(quick)
    assert silent.outcome is None
    sluggish.go.set()
    assert np.array_equal(pool.result(silent), X * 4)


def answering(pieces) -> socket.socket:
    """A listener whose first caller gets HELLO and then what `pieces(call_id)` yields."""
    listener = socket.create_server(("127.0.0.1", 0))

    def answer() -> None:
        sock, _ = listener.accept()
        with sock:
            for first in (True, False):
                head = frames.parse_header(sock.recv(HEADER.size, socket.MSG_WAITALL))
                sock.recv(head.payload_bytes, socket.MSG_WAITALL)
                if first:
                    hello = {"swarm": "s", "model": "m", "node": SERVER}
                    sock.sendall(b"".join(frames.pack_text(Kind.HELLO, 0, hello)))
            try:
                for piece in pieces(head.call_id):
                    sock.sendall(piece)
                sock.recv(1)
            except OSError:
                pass  # cut off

    threading.Thread(target=answer, daemon=True).start()
    return listener


def test_an_answer_that_comes_byte_by_byte_ends_at_the_deadline() -> None:
    def drip(call_id: int):
        for byte in b"".join(frames.pack_result(call_id, 0, X)):
            yield bytes([byte])
            threading.Event().wait(0.05)

    pool = PeerPool(introduction(CALLER), 0.3)
    with answering(drip) as listener:
        started = time.monotonic()
        with pytest.raises(PeerSlow):
            pool.result(begin(pool, listener.getsockname()))
        assert time.monotonic() - started < 1.0
    pool.close()


def test_an_answer_in_odd_pieces_is_put_together(pool) -> None:
    def pieces(call_id: int):
        data = b"".join(frames.pack_result(call_id, 0, X))
        for at in range(0, len(data), 7):
            yield data[at : at + 7]
            threading.Event().wait(0.001)

    with answering(pieces) as listener:
        call = begin(pool, listener.getsockname())
        assert np.array_equal(pool.result(call), X)


def test_more_than_was_asked_for_is_refused_before_it_is_read(pool) -> None:
    def flood(call_id: int):
        yield b"".join(frames.pack_result(call_id, 0, np.zeros((512, 4096), np.float32)))

    with answering(flood) as listener:
        call = begin(pool, listener.getsockname())
        with pytest.raises(FrameError, match="asked for"):
            pool.result(call)
        assert len(call.connection._in) < 1 << 16


def test_an_answer_nobody_asked_for_costs_the_connection(pool) -> None:
    def twice(call_id: int):
        yield 2 * b"".join(frames.pack_result(call_id, 0, X))

    with answering(twice) as listener:
        call = begin(pool, listener.getsockname())
        assert np.array_equal(pool.result(call), X)
        assert pool.stats()[SERVER].failures == 1


def test_a_name_instead_of_an_address_is_not_looked_up(pool) -> None:
    with pytest.raises(PeerGone):
        begin(pool, ("localhost", 1))


SLOW_LINK = LinkSpeed(0.001, 1e5)
MANY = np.random.default_rng(5).standard_normal((64, 96)).astype(np.float32)


@pytest.fixture
def wide_server(monkeypatch):
    """Over a link that it knows to be slow."""
    monkeypatch.setattr(Connection, "link", lambda _self: SLOW_LINK)
    made = PeerServer("127.0.0.1", 0)
    made.serve(introduction(SERVER), MANY.shape[1], Multiplying)
    yield made
    made.close()


def ask_many(pool: PeerPool, server: PeerServer, errors):
    call = begin(pool, (server.host, server.port), 1, MANY, errors=errors)
    return pool.result(call), call.traffic


def test_rows_that_may_err_cross_a_slow_link_small_and_within_what_is_allowed(
    wide_server, pool
) -> None:
    pool.links[SERVER] = SLOW_LINK
    y, traffic = ask_many(pool, wide_server, (0.03, 0.05))
    assert traffic.sent_bytes < 0.25 * MANY.nbytes
    assert traffic.received_bytes < 0.25 * MANY.nbytes
    assert 0 < traffic.errors[0] <= 0.03
    assert 0 < traffic.errors[1] <= 0.05
    assert relative_error(MANY * 4, y) == pytest.approx(np.hypot(*traffic.errors), rel=0.1)


def test_exact_rows_travel_whole_however_slow_the_link(wide_server, pool) -> None:
    pool.links[SERVER] = SLOW_LINK
    y, traffic = ask_many(pool, wide_server, (0.0, 0.0))
    assert np.array_equal(y, MANY * 4)
    assert (traffic.sent_bytes, traffic.received_bytes) == (MANY.nbytes, MANY.nbytes)


def test_over_a_link_that_is_not_known_yet_nothing_is_lost_on_the_way_out(
    wide_server, pool
) -> None:
    _y, traffic = ask_many(pool, wide_server, (0.03, 0.05))
    assert (traffic.sent_bytes, traffic.errors[0]) == (MANY.nbytes, 0.0)
    assert traffic.received_bytes < 0.25 * MANY.nbytes


def test_the_kernel_tells_the_speed_of_a_link(server, pool) -> None:
    x = np.zeros((512, HIDDEN), np.float32)
    for _ in range(20):
        ask(pool, server, x=x)
    link = pool.links.get(SERVER)
    assert link is None or (0 < link.rtt_s < 1 and link.bytes_per_s > 1e5)
    with socket.socket() as unconnected:
        assert link_of(unconnected) is None
