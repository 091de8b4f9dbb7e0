"""Which blocks a request takes, given the table and the calls that have failed."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coeld.engine.parallel import router
from coeld.errors import CacheFull, Diverged, PeerGone, PeerRefused
from coeld.sizing.lot_sets import LotForm
from coeld.wire.health import Condition
from coeld.wire.layout import alone, ranks
from coeld.wire.routes import RouteTable
from lab.engines.layouts import Span, layout_of
from lab.engines.span_devices import EXPERTS, LAYERS, LOTS, A, B, C, routed


@pytest.fixture
def clock() -> SimpleNamespace:
    return SimpleNamespace(now_s=1000.0)


@pytest.fixture
def asked(device, tiny, clock):
    """It holds nothing. B has the model, and C is its standby."""
    made, addresses = device(A, lots=[]), dict.fromkeys((A, B, C), ("127.0.0.1", 1))
    layout = layout_of(tiny.shape, {A: [], B: LOTS, C: LOTS}, [Span(B, 0, LAYERS)])
    made.peers.health.clock = lambda: clock.now_s
    made.follow(RouteTable(tiny.hash, layout, addresses))
    return made


def used(asked) -> list:
    return [node for stage in asked.scheduler.router.route().stages for node in ranks(stage)]


def announce(asked, absent=(), gone=()) -> None:
    addresses = dict.fromkeys({A, B, C} - {*gone}, ("127.0.0.1", 1))
    asked.follow(replace(asked.model.board.table, absent=frozenset(absent), addresses=addresses))


def test_without_a_layout_all_layers_run_here(device, tiny) -> None:
    made = device(A, lots=[])
    assert made.scheduler.router.route().stages == alone(A, LAYERS, EXPERTS)
    made.follow(RouteTable(tiny.hash, None))
    assert made.scheduler.router.route().stages == alone(A, LAYERS, EXPERTS)


@pytest.mark.parametrize(
    ("absent", "gone", "node"),
    [((), (), B), ([B], (), C), ((), [B], C), ([B], [C], B), ((), [B, C], B)],
)
def test_the_standby_replaces_a_holder_unless_it_is_gone_itself(asked, absent, gone, node) -> None:
    announce(asked, absent, gone)
    assert used(asked) == [node]


def test_a_slow_holder_lends_its_pages_and_computes_when_memory_is_short(asked) -> None:
    table, chooser = asked.model.board.table, asked.scheduler.router
    slow = replace(table, absent=frozenset([B]), slow=frozenset([B]))
    asked.follow(slow)
    assert (used(asked), B in chooser.sources()) == ([C], True)
    chooser.failed(CacheFull("full"))
    asked.follow(slow)
    assert used(asked) == [B]
    asked.follow(table)
    asked.follow(slow)
    assert used(asked) == [C]


def test_a_slow_holder_takes_over_if_its_standby_fails(asked) -> None:
    asked.follow(replace(asked.model.board.table, absent=frozenset([B]), slow=frozenset([B])))
    asked.scheduler.router.failed(PeerGone("gone", C))
    assert used(asked) == [B]


def test_a_device_is_avoided_for_a_time(asked, clock) -> None:
    asked.scheduler.router.failed(PeerGone("why", B))
    clock.now_s += 4.5
    assert (used(asked), asked.scheduler.router.avoided) == ([C], {B: "why"})
    clock.now_s += 0.5
    assert (used(asked), asked.scheduler.router.avoided) == ([B], {})


def test_a_crashed_device_is_avoided_only_if_it_is_absent_or_fails_again(asked) -> None:
    asked.peers.health.note(B, Condition.CRASHED, "it has died", is_own=False)
    assert used(asked) == [B]
    asked.scheduler.router.failed(PeerGone("gone", B))
    assert used(asked) == [C]


def test_once_a_device_is_absent_the_agent_decides_when_it_is_back(asked) -> None:
    asked.scheduler.router.failed(PeerGone("gone", B))
    announce(asked)
    assert used(asked) == [C]
    announce(asked, absent=[B])
    announce(asked)
    assert used(asked) == [B]


def test_an_avoided_device_is_tried_again_if_its_standby_refuses(asked, clock) -> None:
    asked.scheduler.router.failed(PeerGone("gone", B))
    for node in C, B:
        asked.scheduler.router.failed(PeerRefused("not loaded"))
        assert used(asked) == [node]
        clock.now_s += router.SECOND_CHANCE_S


def test_a_standby_is_tested_in_its_holders_place_once_it_has_loaded(device, tiny) -> None:
    made, addresses = device(A, lots=LOTS[1:]), dict.fromkeys((A, B), ("127.0.0.1", 1))
    layout = layout_of(tiny.shape, {A: LOTS, B: LOTS}, [Span(B, 0, LAYERS)])
    made.follow(RouteTable(tiny.hash, layout, addresses))
    made.scheduler.router.is_testing = True
    assert used(made) == [B]
    made.model.load(LOTS[:1], LotForm.RESIDENT)
    assert used(made) == [A]
    made.scheduler.router.is_testing = False
    assert used(made) == [B]


def test_a_replica_answers_alone_only_with_all_lots_in_memory_in_the_layouts_bits(device) -> None:
    made, other = device(A, lots=LOTS[1:]), device(B)
    routed([other, made], [Span(B, 0, LAYERS)])
    table = made.model.board.table
    made.follow(replace(table, layout=replace(table.layout, replicas=(A,))))
    for form, node in (LotForm.COLD, B), (LotForm.REQUANTIZED, B), (LotForm.RESIDENT, A):
        made.model.drop(LOTS[:1])
        made.model.load(LOTS[:1], form)
        assert used(made) == [node]


def test_nothing_readmits_a_diverged_rank_before_its_minute_is_over(asked, clock) -> None:
    assert asked.scheduler.router.exclude(Diverged("wrong", B))
    for error in CacheFull("full"), PeerRefused("not loaded"), PeerGone("gone", B):
        clock.now_s += 1
        asked.scheduler.router.failed(error)
        clock.now_s += 5
        assert used(asked) == [C]
    announce(asked, absent=[B])
    announce(asked)
    assert used(asked) == [C]
    clock.now_s += 60
    assert used(asked) == [B]
