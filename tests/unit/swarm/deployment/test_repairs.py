"""A layout is repaired when a device leaves or returns, unless a fresh plan earns its moves."""

from dataclasses import replace
from itertools import chain as chained
from itertools import permutations
from random import Random

import pytest

from coeld.swarm.deployment.fleet import LAN, Fleet, FleetDevice
from coeld.swarm.deployment.moves import CACHES_PERCENT, PAYBACK_S, Moves
from coeld.swarm.deployment.planner import plan, price_ns
from coeld.wire.layout import Layout, Standing, decode_layout, ranks, shares, stages
from coeld.wire.workload import WorkloadSummary
from lab.simulation.fleets import WIFI, granite, qwen
from lab.simulation.repairs import board_fleet, chain, losses, moved, nodes, replan
from lab.simulation.users import CARD_MB_PER_S
from tests.harness.seeds import seeds

slow = pytest.mark.slow
BOARDS = nodes(16)


@pytest.fixture(scope="module")
def present() -> Layout:
    """Sixteen boards form four groups of four."""
    return plan(board_fleet(BOARDS, 16), BOARDS[0])


def changed(fleet: Fleet, some, **changes) -> Fleet:
    devices = {node: replace(fleet.devices[node], **changes) for node in some}
    return replace(fleet, devices={**fleet.devices, **devices})


def held(layout: Layout) -> dict[str, int]:
    return shares(chained(layout.primary, *layout.standby), layout.experts)


@pytest.mark.parametrize(
    ("count", "limit"),
    [(16, 0.25), pytest.param(32, 0.13, marks=slow), pytest.param(64, 0.13, marks=slow)],
)
def test_the_loss_of_one_board_moves_little_and_keeps_the_speed(count: int, limit: float) -> None:
    for change in losses(count, [1, count // 2, count - 1]):
        assert change.moved <= limit
        assert change.speed >= 0.9


def test_a_board_that_returns_fills_its_group_and_distant_ones_load_nothing(present) -> None:
    mended, _ = replan(board_fleet(BOARDS[1:], 16), present)
    restored, change = replan(board_fleet(BOARDS, 16), mended)
    assert [{*ranks(s)} for s in stages(restored.primary)] == [
        {*ranks(s)} for s in stages(present.primary)
    ]
    assert change.speed == pytest.approx(1)
    assert all(held(present)[n] == held(mended)[n] == held(restored)[n] for n in BOARDS[8:])


def test_a_free_board_takes_a_lost_stage_and_nothing_else_moves() -> None:
    fleet = replace(board_fleet(BOARDS, 16), links=dict.fromkeys(permutations(BOARDS, 2), WIFI))
    before = plan(fleet, BOARDS[0])
    lost = before.primary[1]
    rest = {node: each for node, each in fleet.devices.items() if node != lost.device}
    after, change = replan(replace(fleet, devices=rest), before)
    assert len(after.holders) == len(before.holders) < 15
    assert change.moved == lost.size / qwen().all_lots.bit_count()


@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "less memory"])
def test_a_share_moves_from_a_board_that_cannot_keep_it(present, is_paused: bool) -> None:
    change = {"standing": Standing.LAST_RESORT} if is_paused else {"memory_bytes": 5 * 10**8}
    fleet = changed(board_fleet(BOARDS, 16), BOARDS[5:6], **change)
    after, _ = replan(fleet, present)
    share = shares(after.primary, after.experts).get(BOARDS[5], 0)
    assert qwen().bytes_of(share) <= (0 if is_paused else 5 * 10**8)
    assert moved(present, after) <= 0.25


def test_slower_disks_keep_more_weights_in_place(present) -> None:
    cards = board_fleet(BOARDS[:-1], 16)
    fleets = replace(cards, loaded_percent=0), cards, changed(cards, BOARDS[:-1], disk_mb_per_s=2)
    free, usual, dear = (moved(present, plan(each, BOARDS[0], present)) for each in fleets)
    assert free > usual > dear


def test_a_move_costs_its_seconds_on_links_and_disks(present) -> None:
    """Two boards of different groups change places, so they and their standbys load anew."""
    one, other = present.primary[0], present.primary[-1]
    swapped = one._replace(device=other.device), *present.primary[1:-1]
    swapped += (other._replace(device=one.device),)
    size_mb = 2 * one.size * qwen().lot_bytes / 1e6
    for link in LAN, WIFI:
        fleet = replace(board_fleet(BOARDS, 16), links=dict.fromkeys(permutations(BOARDS, 2), link))
        loading_s = 2 * size_mb * (1 / link.mb_per_s + 1 / CARD_MB_PER_S)
        expected = 100 * loading_s / PAYBACK_S + CACHES_PERCENT * 2 / 16
        assert Moves(fleet, present).percent(swapped) == pytest.approx(expected)


def test_a_bid_is_no_cheaper_than_its_speed_justifies(present) -> None:
    """Members that know no cost of moves bid plain prices, with 2 % off for unchanged blocks."""
    whole, fewer = board_fleet(BOARDS, 16), board_fleet(BOARDS[1:], 16)
    assert plan(whole, BOARDS[0], present).price_ns == price_ns(whole, present) * 98 // 100
    mended = plan(fewer, BOARDS[1], present)
    assert 1 < mended.price_ns / price_ns(fewer, mended) <= 1.08


def random_fleet(rng: Random) -> Fleet:
    """The devices differ in speed, memory, disk and link, and may have to offload."""
    demand, every = granite(), nodes(rng.randint(3, 7))
    size = demand.bytes_of(demand.all_lots) * rng.choice([1.2, 2, 4]) / len(every)
    devices = {
        node: FleetDevice(
            int(size * rng.uniform(0.6, 1.4)),
            rng.choice([4000, 10_000, 10_000]),
            disk_bytes=rng.choice([0, 10**10]),
            disk_mb_per_s=rng.choice([1, 80]),
        )
        for node in every
    }
    far = {node for node in every if rng.random() < 0.3}
    links = {pair: WIFI for pair in permutations(every, 2) if far & {*pair}}
    workload = WorkloadSummary(rng.choice([50, 2000]), 200, rng.choice([1, 4]))
    return Fleet(demand, devices, links, pipelines=rng.random() < 0.8, workload=workload)


@pytest.mark.parametrize("seed", seeds(range(40), quick=2, usual=12))
def test_repairs_are_valid_and_never_fall_far_behind_a_fresh_plan(seed: int) -> None:
    whole = random_fleet(rng := Random(seed))
    demand, layout = whole.demand, plan(whole, None)
    for _ in range(6):
        up = rng.sample(sorted(whole.devices), len(whole.devices) - rng.randint(0, 2))
        fleet = replace(whole, devices={node: whole.devices[node] for node in up})
        paused = up[: rng.random() < 0.3]
        fleet = changed(fleet, paused, standing=Standing.LAST_RESORT)
        if (fresh := plan(fleet, up[-1])) is None:
            continue
        layout = plan(fleet, up[-1], layout)
        assert decode_layout(layout.data, demand.layers, demand.experts) == layout, f"{seed=}"
        assert fresh.price_ns >= 0.9 * price_ns(fleet, layout), f"{seed=}"
        assert layout.holders.intersection(paused) <= fresh.holders, f"{seed=}"
        assert len(layout.requantized) <= len(fresh.requantized), f"{seed=}"
        assert fresh.offloading or not layout.offloading, f"{seed=}"
        for node, lots in shares(layout.primary, demand.experts).items():
            size = demand.bytes_of(lots, layout.requantized_lots)
            assert layout.offloading or size <= fleet.devices[node].memory_bytes, f"{seed=}"


@slow
def test_a_chain_of_losses_and_returns_keeps_the_speed() -> None:
    changes = [*chain(16, 30, seed=1)]
    assert min(each.speed for each in changes) >= 0.9
    assert sum(each.moved for each in changes) <= 0.25 * len(changes)
