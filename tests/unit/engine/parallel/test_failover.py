"""Standby blocks take over with no new route table: real engines, with real sockets."""

from random import Random

import pytest
from msgspec.structs import replace

from coeld.errors import NotCovered, PeerSlow
from coeld.sizing.facts import CHUNK_TOKENS
from coeld.sizing.lot_sets import LotForm
from coeld.wire.layout import Block
from lab.engines.layouts import Span, lots_of
from lab.engines.span_devices import (
    CHAIN,
    EXPERTS,
    HIGH,
    LAYERS,
    LOTS,
    LOW,
    ROUTES,
    TOKENS,
    A,
    B,
    C,
    D,
    drain,
    following,
    gathered,
    random_tokens,
    routed,
    table,
)


def half_way(asked):
    return asked.until(asked.submit(), TOKENS // 2)


@pytest.mark.parametrize("lost", [1, 2])
@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_the_first_failed_call_switches_to_the_standby(device, expected, route, lost) -> None:
    devices = routed([device(node) for node in (A, B, C)], route)
    asked, node = devices[0], devices[lost].node
    request, asked.model.board.wait = half_way(asked), pytest.fail
    devices.pop(lost).server.close()
    asked.finish()
    assert (request.listener.tokens, len(request.stalls.durations_s)) == (expected, 1)
    assert [*asked.scheduler.router.avoided] == [node]
    assert [failed for each in devices for failed in each.failed] == [node]
    drain(*devices)


def test_the_cause_of_a_failed_pass_is_logged_once_until_one_succeeds(device, caplog) -> None:
    caplog.set_level("INFO", "coeld.engine.parallel.transport.client")
    asked, _other = gathered([device(A), device(B)])
    for _ in range(2):
        asked.peers.count_failure(B, PeerSlow("no answer"))
        asked.peers.count_failure(B, PeerSlow("still no answer"))
        asked.answer()
    assert caplog.messages == [f"a forward pass with device {B} failed: no answer"] * 2


@pytest.mark.parametrize("between", [0, 3], ids=["at once", "in turn"])
@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_two_devices_fail(device, expected, route, between: int) -> None:
    asked, *others = routed([device(node) for node in (A, B, C)], route)
    request = half_way(asked)
    for each in others:
        each.server.close()
        asked.until(request, request.generated + between)
    asked.finish()
    assert (request.listener.tokens, {*asked.scheduler.router.avoided}) == (expected, {B, C})
    drain(asked)


def test_no_rank_reads_from_disk_what_another_has_in_memory(device, expected) -> None:
    devices = cold, _whole = device(A, lots=[]), device(B)
    halves = Block(A, 0, LAYERS, 0, 12), Block(B, 0, LAYERS, 12, 24)
    routes = table(devices)
    layout = replace(routes.layout, primary=halves, standby=((), ()))
    cold.model.load(lots_of(halves[0], EXPERTS), LotForm.COLD)
    following(devices, replace(routes, layout=layout))
    assert cold.answer() == expected
    assert not cold.model.offloader.meter.total.misses


def test_the_block_of_a_rank_is_divided_among_cold_standbys(device) -> None:
    devices = [device(node, lots=[]) for node in (A, B, C)]
    thirds = [Block(each.node, 0, LAYERS, 8 * at, 8 * at + 8) for at, each in enumerate(devices)]
    halves = thirds[0]._replace(begin=8, end=12), thirds[2]._replace(begin=12, end=16)
    routes = table(devices)
    layout = replace(routes.layout, primary=tuple(thirds), standby=((), halves, ()))
    for each, block in zip(devices, thirds, strict=True):
        each.model.load(lots_of(block, EXPERTS))
    for each, block in zip(devices[::2], halves, strict=True):
        each.model.load(lots_of(block, EXPERTS), LotForm.COLD)
    asked, prompt = following(devices, replace(routes, layout=layout))[0], range(5, 69)
    request = asked.until(asked.submit(prompt=prompt), 4)
    drain(*devices)
    assert not any(each.model.offloader.meter.total.misses for each in devices)
    devices[1].server.close()
    devices[0].finish()
    assert (request.listener.tokens, request.stats.computed_tokens) == (
        device(A).answer(prompt=prompt),
        len(request.tokens) - 1 + 3,  # those after the full page are computed again
    )
    assert all(each.model.offloader.meter.total.misses for each in devices[::2])


@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_a_cold_standby_reads_its_experts_once_for_a_replay(device, route, monkeypatch) -> None:
    monkeypatch.setattr("coeld.engine.model.offload.offloader.Offloader._pool_room", lambda _: 0)
    monkeypatch.setattr("coeld.engine.parallel.kv_copies.copier.Copier._copy", lambda *_: True)
    devices = asked, lost, cold = [device(node) for node in (A, B, C)]
    routes = table(devices, route)
    standby = [(b._replace(device=C),) if b.device == B else () for b in routes.layout.primary]
    following(devices, replace(routes, layout=replace(routes.layout, standby=tuple(standby))))
    lots = [lot for blocks in standby for block in blocks for lot in lots_of(block, EXPERTS)]
    for each in asked, cold:
        each.model.drop(lots)
    cold.model.load(lots, LotForm.COLD)
    prompt = random_tokens(Random(0), 3 * CHUNK_TOKENS)
    request = asked.until(asked.submit(3, prompt), 2)
    lost.server.close()
    asked.finish()
    assert request.listener.tokens == device(D).answer(3, prompt)
    parts = len(lots) * cold.model.manifest.shape.stripes
    assert 0 < cold.model.offloader.meter.total.misses <= parts


@pytest.mark.parametrize("standby", [0, 2], ids=["here", "elsewhere"])
@pytest.mark.parametrize("route", [[Span((A, B), 0, 3)], [*CHAIN[:2], Span(A, 2, 3)]])
def test_a_standby_that_is_still_loading_is_waited_for(device, expected, route, standby) -> None:
    own = LOW if len(route) == 1 else [lot for lot in LOTS if lot.layer != 1]
    devices = [device(A, lots=LOTS if standby == 0 else own), device(B), device(C)]
    asked, late, waits = routed(devices, route)[0], devices[standby].model, []
    late.drop(missing := sorted({*LOTS} - {*own}))

    def wait(*_version) -> None:
        waits.append(None)
        late.load(missing if len(waits) == 3 else [], LotForm.COLD)

    request, asked.model.board.wait = half_way(asked), wait
    devices[1].server.close()
    asked.finish()
    assert (request.listener.tokens, {*asked.failed}, len(waits)) == (expected, {B}, 3)


def test_a_block_without_a_standby_ends_the_request_with_an_error(device) -> None:
    asked, lost = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    half_way(asked)
    lost.server.close()
    asked.scheduler.patience_s = 0
    with pytest.raises(NotCovered, match="could not be reached"):
        asked.finish()
    drain(asked)


@pytest.mark.parametrize("route", ROUTES.values(), ids=ROUTES)
def test_a_device_that_returns_gets_its_block_back_in_mid_answer(device, expected, route) -> None:
    devices = routed([device(node) for node in (A, B, C)], route)
    asked, request = devices[0], devices[0].until(devices[0].submit(), 5)
    devices[1].close()
    asked.until(request, 8)
    asked.follow(replace(asked.model.board.table, absent=frozenset({B})))
    asked.until(request, 10)
    devices[1] = device(B)
    routed(devices, route)
    asked.until(request, 12)
    assert devices[1].model.kv.pinned_bytes()
    asked.finish()
    assert (request.listener.tokens, len(request.stalls.durations_s)) == (expected, 1)
    drain(*devices)


def test_a_rank_that_diverges_in_another_devices_group_is_avoided(device, expected) -> None:
    devices = [device(node) for node in (A, B, C, D)]
    routed(devices, [Span((B, C, D), 0, LAYERS)], works=(1, 2, 1, 1))
    request, forward = half_way(devices[0]), devices[2].model.runner.forward
    devices[2].model.runner.forward = lambda *arguments: 2 * forward(*arguments)
    devices[0].finish()
    assert (request.listener.tokens, [*devices[0].scheduler.router.avoided]) == (expected, [C])


def test_a_device_with_the_whole_model_goes_on_alone_without_a_standby(device, expected) -> None:
    asked, lost = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    asked.model.load(HIGH)
    request = half_way(asked)
    lost.server.close()
    asked.finish()
    assert (request.listener.tokens, {*asked.failed}) == (expected, {B})
