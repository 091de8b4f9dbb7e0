"""A silent peer with a grace period is reported as late, and its standby reads ahead."""

import queue
import signal
import threading

import pytest
from msgspec.structs import replace

from coeld.engine.parallel.incoming import IncomingCalls
from coeld.sizing.lot_sets import LotForm
from lab.engines.layouts import Span
from lab.engines.span_devices import DEADLINE_S, HIGH, LAYERS, LOW, A, B, following, table
from lab.waiting import until
from tests.harness.engine import swarm_with_table

CALL_DEADLINE_S = 0.2


@pytest.fixture
def running(monkeypatch) -> threading.Event:
    """While this is clear, B answers nothing, not even pings."""
    event, handle = threading.Event(), IncomingCalls.handle
    event.set()

    def stalling(worker, request):
        assert worker._local.me != B or event.wait(DEADLINE_S)
        return handle(worker, request)

    monkeypatch.setattr(IncomingCalls, "handle", stalling)
    yield event
    event.set()


def pair(device, grouped: bool, grace_s: float):
    """A is the standby of B, and the others' pings report to the returned queue."""
    asked, other = (device(node, call_deadline_s=CALL_DEADLINE_S) for node in (A, B))
    routes = table([asked, other], () if grouped else (Span(A, 0, 1), Span(B, 1, LAYERS)))
    following([asked, other], replace(routes, grace_s={A: DEADLINE_S, B: DEADLINE_S}))
    late = queue.SimpleQueue()
    asked.peers.health.on_change = lambda _finding: late.put((*asked.peers.health.late(),))
    request = asked.until(asked.submit(), 3)
    asked.follow(replace(routes, grace_s={B: grace_s}))
    return asked, request, late


@pytest.mark.parametrize("grouped", [False, True])
@pytest.mark.timing
def test_a_stall_within_the_period_causes_no_failover(device, running, expected, grouped) -> None:
    asked, request, late = pair(device, grouped, DEADLINE_S)
    running.clear()
    stall = threading.Timer(4 * CALL_DEADLINE_S, running.set)
    (answering := threading.Thread(target=asked.finish)).start()
    assert late.get(timeout=DEADLINE_S) == (B,)
    stall.start()
    answering.join()
    assert late.get(timeout=DEADLINE_S) == ()
    assert (request.listener.tokens, asked.failed) == (expected, [])
    until(lambda: asked.peers.stats[B].stalls)


@pytest.mark.parametrize("grouped", [False, True])
@pytest.mark.parametrize("grace_s", [0.0, 0.3])
@pytest.mark.timing
def test_a_longer_silence_does(device, running, expected, grouped, grace_s, caplog) -> None:
    caplog.set_level("INFO")
    asked, request, _late = pair(device, grouped, grace_s)
    running.clear()
    asked.finish()
    assert (request.listener.tokens, asked.failed) == (expected, [B])
    assert grouped or f"silent for {CALL_DEADLINE_S + grace_s:g} s" in caplog.text


def test_a_standby_reads_the_cold_lots_of_a_late_holder_ahead(device, expected) -> None:
    asked, other = device(A, lots=LOW), device(B, lots=HIGH)
    offloader = asked.model.offloader
    asked.model.load(HIGH, LotForm.COLD)
    routes = table([asked, other])
    asked.follow(replace(routes, late=frozenset([B])))
    offloader.settle()
    asked.follow(replace(routes, absent=frozenset([B])))
    assert asked.answer() == expected
    assert (offloader.meter.total.misses, asked.calls()) == (0, {})
    assert offloader.meter.total.hits


def test_lots_that_become_cold_while_their_holder_is_late_are_read_too(device) -> None:
    asked, other = device(A, lots=LOW), device(B, lots=HIGH)
    routes = table([asked, other])
    layout = replace(routes.layout, standby=((), (routes.layout.primary[1]._replace(device=A),)))
    asked.follow(replace(routes, layout=layout, late=frozenset([B])))
    asked.model.load(HIGH, LotForm.COLD)
    until(lambda: asked.model.offloader.pool.present.sum() >= len(HIGH))


@pytest.mark.timing
def test_an_engine_reports_a_frozen_peer_as_late_and_waits_for_it(tiny, tiny_store) -> None:
    routes, engines = swarm_with_table(
        tiny_store.root, tiny, {A: LOW, B: HIGH}, call_deadline_ms=500
    )
    asked, frozen = engines.values()
    try:
        for each in asked, frozen:
            each.follow(replace(routes, grace_s={A: DEADLINE_S, B: DEADLINE_S}))
        frozen.process.send_signal(signal.SIGSTOP)
        asked.generate("stalled")
        finding = asked.hear("health", "call_failed", "done")["finding"]
        assert (finding["node"], finding["condition"]) == (B, "late")
        frozen.process.send_signal(signal.SIGCONT)
        assert asked.hear("call_failed", "error", "done")["ev"] == "done"
    finally:
        frozen.process.send_signal(signal.SIGCONT)
        for each in asked, frozen:
            each.close()
