"""What probes on loopback tell of a link, and answers that nobody looked for in time."""

import queue
import threading
import time

import numpy as np
import pytest

from coeld.datapath.board import RouteBoard
from coeld.datapath.frames import SpanCall
from coeld.datapath.pace import SURE
from coeld.engine.watch import Watch, Watched
from coeld.errors import PeerError
from coeld.ids import ModelHash, NodeId
from coeld.peers.client import PeerPool
from coeld.peers.server import PeerServer
from coeld.routes import RouteTable
from tests.harness.peer_ends import CALLER, HIDDEN, SERVER, X, introduction

BUSY_S = 0.05


def samples(pool: PeerPool) -> list[int]:
    """Round trips that were measured, µs."""
    peer = pool.meter._peers.get(SERVER)
    return list(peer.rtts_us) if peer else []


class Doubling:
    def span(self, asked: SpanCall, x):
        threading.Event().wait(BUSY_S)
        return 2 * x[-asked.keep :]

    def free(self, number: int) -> None: ...
    def close(self) -> None: ...


@pytest.fixture
def doubling():
    made = PeerServer("127.0.0.1", 0)
    made.serve(introduction(SERVER), HIDDEN, Doubling)
    yield made
    made.close()


def test_an_answer_that_came_before_its_deadline_is_taken_after_it(doubling) -> None:
    pool = PeerPool(introduction(CALLER), 3 * BUSY_S)
    reply = pool.span(SERVER, (doubling.host, doubling.port), SpanCall(1, 0, 0, 2, 1), X)
    while time.monotonic() < reply.deadline_s:
        threading.Event().wait(BUSY_S)
    assert pool.ready([reply], 0.0) == [reply]
    assert np.array_equal(pool.result(reply), 2 * X[-1:])
    pool.close()


def test_a_probe_measures_without_a_call_and_a_stranger_is_not_measured(server, pool) -> None:
    where = (server.host, server.port)
    pool.probe(SERVER, where)
    assert len(samples(pool)) == 1
    assert pool.stats() == {}
    with pytest.raises(PeerError, match="another device"):
        pool.probe(NodeId("d" * 16), where)
    server.close()
    with pytest.raises(PeerError):
        pool.probe(SERVER, where)
    assert pool.stats() == {}, "it is no failed call"


def test_the_first_probes_tell_the_bandwidth_and_later_ones_only_after_prompts(
    server, pool
) -> None:
    for _ in range(SURE + 2):
        pool.probe(SERVER, (server.host, server.port))
    assert pool.meter.look([SERVER])[0].mb_per_s > 0
    assert (len(pool.meter._peers[SERVER].rates), server.refused) == (SURE, 0)
    pool.meter.carried(SERVER)
    assert pool.meter.wants_rate(SERVER)


def test_while_lots_are_loaded_at_either_end_nothing_is_measured(server, pool) -> None:
    where = (server.host, server.port)
    server.busy = True
    pool.probe(SERVER, where)
    assert samples(pool) == []
    server.busy, pool.meter.paused = False, True
    pool.probe(SERVER, where)
    assert samples(pool) == []
    pool.meter.paused = False
    pool.probe(SERVER, where)
    assert len(samples(pool)) == 1


def test_the_watch_probes_silent_peers_and_tells_changes_once(server, pool) -> None:
    said: list[list[list[object]]] = []
    board = RouteBoard()
    watched = Watched(CALLER, board, pool)
    watch = Watch(lambda: watched, lambda event, links: said.append(links))
    watch.look(watched)
    gone = NodeId("9" * 16)
    addresses = {
        SERVER: (server.host, server.port),
        CALLER: ("127.0.0.1", 1),
        gone: ("127.0.0.1", 1),
    }
    board.pin(RouteTable(ModelHash("5e" * 32), 1, {}, addresses))
    assert said == []
    for _ in range(SURE):
        watch.look(watched)
    assert [[link[0] for link in links] for links in said] == [[SERVER]]
    watch.stop()
    watch.run()


def test_a_watch_that_is_stopped_ends() -> None:
    watch = Watch(lambda: None, lambda *_: None)
    thread = threading.Thread(target=watch.run)
    thread.start()
    watch.stop()
    thread.join(5)
    assert not thread.is_alive()


def test_a_new_peer_is_measured_at_once(server, pool, monkeypatch) -> None:
    monkeypatch.setattr("coeld.engine.watch.LOOK_S", 3600)
    board, said = RouteBoard(), queue.Queue()
    board.pin(RouteTable(ModelHash("5e" * 32), 1, {}, {SERVER: (server.host, server.port)}))
    watch = Watch(lambda: Watched(CALLER, board, pool), lambda _event, links: said.put(links))
    thread = threading.Thread(target=watch.run)
    thread.start()
    try:
        watch.notice([SERVER])
        assert [link[0] for link in said.get(timeout=30)] == [SERVER]
    finally:
        watch.stop()
        thread.join()
