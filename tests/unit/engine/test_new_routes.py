"""Requests that take another route between two tokens: a table names it, or an answer is late."""

import threading
from dataclasses import replace
from random import Random

import pytest

from coeld.datapath import passes
from coeld.datapath import request as requests
from coeld.routes import Span
from tests.harness.span_devices import (
    DEADLINE_S,
    EXPERTS,
    LOTS,
    PROMPT,
    TOKENS,
    A,
    B,
    C,
    Device,
    Gate,
    guest_bytes_become,
    table,
)


@pytest.mark.parametrize("seed", range(12))
def test_a_request_takes_new_routes_between_two_tokens(device, monkeypatch, seed: int) -> None:
    monkeypatch.setattr(passes, "SETTLED_S", 0.0)
    monkeypatch.setattr(passes, "PAUSE_S_MAX", DEADLINE_S)
    rng = Random(seed)
    devices = [device(node) for node in (A, B, C)]
    routes = [
        (Span(A, 0, 1), Span(B, 1, 3)),
        (Span(A, 0, 1), Span(C, 1, 3)),
        (Span(A, 0, 1), Span(B, 1, 2), Span(C, 2, 3)),
        (Span(B, 0, 2), Span(A, 2, 3)),
        (Span(C, 0, 3),),
        (Span(A, 0, 3),),
    ]
    rng.shuffle(routes)
    for each in devices:
        each.follow(table(devices, routes[0]))
    listener, turn = devices[0].submit(60), devices[0].model.scheduler.turn
    (request,) = devices[0].model.scheduler.active
    for epoch, route in enumerate(routes[1:], 2):
        said = len(listener.tokens) + rng.randint(1, 5)
        while len(listener.tokens) < said:
            turn()
        devices[0].follow(table(devices, route, epoch=epoch))
        turn()
        assert request.session.route == route, f"seed={seed}"
        gone = {B, C} - {span.device for span in route}
        assert all(guest_bytes_become(d, 0) for d in devices if d.node in gone)
    devices[0].finish()
    assert (request.stalls_s, devices[0].failed) == ([], [])
    alone = Device(devices[0].model.manifest, device.store, A)
    alone.close()
    assert listener.tokens == alone.answer(60), f"seed={seed}"
    assert all(guest_bytes_become(each, 0) for each in devices)


@pytest.mark.parametrize("given_away", [False, True])
def test_an_answer_that_would_pause_for_long_stays_with_devices_while_they_have_its_layers(
    device, expected, monkeypatch, given_away: bool
) -> None:
    monkeypatch.setattr(passes, "SETTLED_S", 0.0)
    monkeypatch.setattr(passes, "PAUSE_S_MAX", 0.0)
    devices = [device(node) for node in (A, B, C)]
    for each in devices:
        each.follow(table(devices, [Span(A, 0, 1), Span(B, 1, 3)]))
    listener, scheduler = devices[0].submit(), devices[0].model.scheduler
    (request,) = scheduler.active
    while len(listener.tokens) < 5:
        scheduler.turn()
    route = request.session.route
    devices[1].model.experts.drop(LOTS[EXPERTS:] if given_away else ())
    for each in devices:
        each.follow(table(devices, [Span(A, 0, 1), Span(C, 1, 3)], epoch=2))
    while scheduler.active:
        assert given_away or request.session.route == route
        scheduler.turn()
    assert (listener.tokens, devices[0].failed) == (expected, [])
    assert len(request.stalls_s) == given_away
    assert (C in devices[0].pool.stats()) == given_away


def test_who_waits_for_experts_takes_a_route_on_which_none_are_missing(device, expected) -> None:
    """Their only owner cannot be reached from here, whatever tables say."""
    devices = [device(A, lots=LOTS[:EXPERTS]), device(B), device(C)]
    found = table(devices)
    owners = {lot: (A, B) if lot in LOTS[:EXPERTS] else (B,) for lot in LOTS}
    addresses = found.addresses | {B: (found.addresses[B][0], 1)}
    alone = replace(found, owners=owners, addresses=addresses)
    devices[2].follow(found)
    devices[0].follow(replace(alone, route=(Span(A, 0, 3),)))
    better = replace(alone, route=(Span(A, 0, 1), Span(C, 1, 3)), epoch=2)
    threading.Timer(0.5, devices[0].follow, (better,)).start()
    assert devices[0].answer() == expected


@pytest.mark.parametrize("others", [True, False])
def test_an_answer_that_is_late_is_waited_for_unless_others_serve_the_span(
    device, expected, monkeypatch, others: bool
) -> None:
    """A asks B for layer 1, and B falls silent after eight tokens."""
    monkeypatch.setattr(requests, "LATE_S_MIN", 0.2)
    devices = [device(node, call_deadline_s=DEADLINE_S) for node in (A, B, C)[: 2 + others]]
    route = [Span(A, 0, 1), Span(B, 1, 2), Span(A, 2, 3)]
    routes = table(devices, route, [Span(C, 1, 2)] if others else [])
    if not others:
        for lot in routes.owners:
            routes.owners[lot] = (B,)
    for each in devices:
        each.follow(routes)
    at_b = Gate(devices[1], monkeypatch)
    at_b.let(8)
    listener, scheduler = devices[0].submit(), devices[0].model.scheduler
    while len(listener.tokens) < 8:
        scheduler.turn()
    if not others:
        threading.Timer(0.5, at_b.let).start()
    devices[0].finish()
    assert listener.tokens == expected
    assert devices[0].failed == [], "who is late is not called dead"
    calls = [0, *range(len(PROMPT), len(PROMPT) + TOKENS - 1)]
    assert [asked.position for asked in at_b.asked] == (calls[:9] if others else calls)
    at_b.let()
    assert all(guest_bytes_become(each, 0) for each in devices)
