"""Who is chosen to compute in step, and what is learned from a group: in made-up time."""

from itertools import combinations
from random import Random
from types import SimpleNamespace

import pytest

from coeld.common.errors import PeerGone, PeerRefused
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.routes import Group, RouteTable
from coeld.common.shares import GROUP_MAX, lot_bits
from coeld.engine.distributed.board import RouteBoard
from coeld.engine.distributed.partners import (
    APART_S,
    APART_S_MAX,
    BARRED_S,
    LOST_S,
    REPORTED_S,
    Partners,
    Seen,
)

ME, B, C, *MORE = (NodeId(f"{n:016x}") for n in range(GROUP_MAX + 1))
EXPERTS = 4
LOTS = [Lot(layer, expert) for layer in range(2) for expert in range(EXPERTS)]
ALL, THREE = lot_bits(LOTS, EXPERTS), Group((ME, B, C), (1, 1, 1))


@pytest.fixture(autouse=True)
def clock(monkeypatch) -> SimpleNamespace:
    made = SimpleNamespace(now_s=1000.0, monotonic=lambda: made.now_s)
    monkeypatch.setattr("coeld.engine.distributed.partners.time", made)
    return made


def table(held) -> RouteTable:
    lots = set().union(*held.values())
    owners = {lot: tuple(node for node in held if lot in held[node]) for lot in lots}
    return RouteTable(ModelHash("m"), 1, owners, dict.fromkeys((ME, *held), ("127.0.0.1", 1)))


def knowing(held, told=lambda *_: None) -> Partners:
    made = Partners(ME, 2, EXPERTS, RouteBoard(), told)
    made.board.pin(table(held))
    return made


def fewest(lacking: set[Lot], held, nodes) -> int | None:
    """Of these devices that have it all, by trying every subset."""
    subsets = (some for count in range(len(nodes) + 1) for some in combinations(nodes, count))
    return next((len(s) for s in subsets if not lacking.difference(*map(held.get, s))), None)


@pytest.mark.parametrize("seed", range(100))
def test_a_group_is_found_whenever_there_is_one_and_nearly_the_smallest(seed: int) -> None:
    rng, nodes = Random(seed), MORE[:7]

    def some(things, share: float) -> set:
        return {thing for thing in things if rng.random() < share}

    held, lacking = {node: some(LOTS, 0.45) for node in nodes}, some(LOTS, 0.7)
    partners, failed, avoided = knowing(held), some(nodes, 0.15), some(nodes, 0.2)
    for node in failed:
        partners.failed(node, PeerGone("gone"))
    for node in avoided:
        partners.avoid(node, 1.0)
    among, wanted = some(nodes, 0.8) if seed % 2 else None, some(nodes, 0.15)
    named = Group((ME, *wanted), (1,) * (1 + len(wanted))) if wanted else None
    group = partners.choose(lot_bits(lacking, EXPERTS), named, among)
    able = set(nodes if among is None else among) - failed
    assert (group is None) == (fewest(lacking, held, able) is None)
    if group is None:
        return
    chosen, liked = set(group.devices[1:]), able - avoided
    assert (group.devices[0], len(group.devices)) == (ME, 1 + len(chosen))
    assert wanted & liked <= chosen <= able
    assert not lacking.difference(*map(held.get, chosen))
    only_theirs = lacking.difference(*map(held.get, liked))
    assert all(held[node] & only_theirs for node in chosen & avoided)
    if not only_theirs:
        best = fewest(lacking.difference(*map(held.get, wanted & liked)), held, liked)
        assert len(chosen - wanted) <= best + (best > 1)


def test_no_group_is_larger_than_the_kernels_have_room_for() -> None:
    partners = knowing({node: [Lot(*divmod(n, EXPERTS))] for n, node in enumerate((B, C, *MORE))})
    assert len(partners.choose((1 << GROUP_MAX - 1) - 1, None).devices) == GROUP_MAX
    assert partners.choose((1 << GROUP_MAX) - 1, None) is None


def test_what_a_rank_reports_overrides_the_table_for_a_while_but_hides_no_later_gain(clock) -> None:
    made, bits = knowing({B: LOTS[:2]}), lambda *at: lot_bits([LOTS[i] for i in at], EXPERTS)
    made.reported(B, range(2), bits(1, 2))
    assert made.held() == {B: bits(1, 2)}
    made.board.pin(table({B: [*LOTS[:2], LOTS[5]]}))
    assert made.held() == {B: bits(1, 2, 5)}
    clock.now_s += REPORTED_S
    assert made.held() == {B: bits(0, 1, 5)}


def test_a_new_table_counts_at_once() -> None:
    partners = knowing({B: LOTS})
    assert partners.choose(ALL, THREE).devices == (ME, B)
    partners.board.pin(table({C: LOTS}))
    assert partners.choose(ALL, THREE).devices == (ME, C)


@pytest.mark.parametrize(("error", "suspected"), [(PeerGone, [B]), (PeerRefused, [])])
def test_who_has_failed_is_barred_then_a_last_resort_then_back(clock, error, suspected) -> None:
    told = []
    partners = knowing({B: LOTS, C: LOTS[:1]}, lambda node, _error: told.append(node))
    partners.failed(B, error("no"))
    assert (partners.choose(ALL, THREE), told) == (None, suspected)
    clock.now_s += BARRED_S
    assert partners.choose(ALL, THREE) == THREE
    assert partners.choose(1, THREE).devices == (ME, C)
    clock.now_s += LOST_S
    assert partners.choose(1, THREE) == THREE


def seen(*busy_ms: int, wire_ms: int = 0) -> Seen:
    """Of equal shares."""
    return Seen(1000 * (max(busy_ms) + wire_ms), [10**9] * 3, [1000 * ms for ms in busy_ms])


def test_shares_follow_speeds_only_when_these_clearly_differ() -> None:
    partners = knowing({B: LOTS, C: LOTS})
    partners.judge(THREE, seen(100, 110, 95), False)
    assert partners.choose(0, THREE) == THREE
    partners.judge(THREE, seen(100, 200, 50), False)
    mine, *others = partners.choose(0, THREE).works
    assert others == [mine / 2, mine * 2]


def test_who_holds_up_all_twice_in_a_row_is_left_out_for_ever_longer_and_nobody_is_told(
    clock,
) -> None:
    partners, slow = knowing({B: LOTS, C: LOTS}, pytest.fail), seen(100, 1000, 100)
    for found in (slow, seen(100, 100, 100), slow):
        partners.judge(THREE, found, False)
        assert B in partners.choose(ALL, THREE).devices
    for times in range(10):
        partners.judge(THREE, slow, False)
        clock.now_s += min(APART_S * 2**times, APART_S_MAX) - 1
        assert partners.choose(ALL, THREE).devices == (ME, C)
        clock.now_s += 1
        assert B in partners.choose(ALL, THREE).devices


def test_a_rank_so_slow_that_it_is_dealt_no_work_is_left_out_too() -> None:
    partners = knowing({B: LOTS, C: LOTS})
    partners.judge(THREE, slow := seen(100, 1000, 100), False)
    idle = slow._replace(weights=[slow.weights[0], 0, slow.weights[2]])
    partners.judge(partners.choose(ALL, THREE), idle, False)
    assert partners.choose(ALL, THREE).devices == (ME, C)


@pytest.mark.parametrize(
    ("wire_ms", "suffices", "left"), [(300, True, 1), (300, False, 3), (100, True, 3)]
)
def test_a_device_that_would_be_quicker_alone_goes_on_alone(wire_ms, suffices, left) -> None:
    partners = knowing({B: LOTS, C: LOTS})
    for _ in range(2):
        partners.judge(THREE, seen(100, 100, 100, wire_ms=wire_ms), suffices)
    assert len(partners.choose(0, THREE).devices) == left


def test_whatever_a_device_says_of_its_time_its_share_can_be_told_to_the_others() -> None:
    partners = knowing({B: LOTS, C: LOTS})
    partners.judge(THREE, Seen(10**6, [10**10] * 3, [10**6, 0, 1 << 62]), False)
    assert all(0 < work < 1 << 32 for work in partners.choose(0, THREE).works)
