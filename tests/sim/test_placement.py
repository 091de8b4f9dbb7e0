"""A swarm settles once: one layout soon after each event, even shares, and no moves for noise."""

from random import Random

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from coeld.swarm.deployment.auction import Auction, BidderState
from coeld.swarm.deployment.fleet import LAN, FleetLink
from coeld.swarm.deployment.triggers import DRIFT_S, GRACE_S
from coeld.swarm.events import MessageReceived
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim import checkers
from coeld.swarm.sim.world import ENGINE_S, PROBE_S
from coeld.swarm.snapshot import Swarm
from coeld.wire.ipc.node import DropLots, LoadLots
from coeld.wire.layout import ranks, stages
from coeld.wire.messages import Delta
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord
from lab.simulation.fleets import (
    LINKS,
    WIFI,
    agreed,
    granite,
    qwen,
    settle,
    spec,
    started,
    world_of,
)
from lab.simulation.simulated import unbroken
from lab.sizes import sized
from tests.harness.seeds import seeds

both_links = pytest.mark.parametrize("link", LINKS.values(), ids=LINKS)


def decided(world) -> bool:
    """Whether all agree on a layout for exactly the devices that are up."""
    if not agreed(world):
        return False
    switchover = world.up()[0].node.slots[0].placement.switchover
    return len((switchover.next or switchover.layout).participants) == len(world.up())


def tables(world) -> list[int]:
    return [device.tables for device in world.devices.values()]


def most_tables_since(world, before: list[int]) -> int:
    return max(now - then for now, then in zip(tables(world), before, strict=True))


def moves(world) -> list:
    """Collects loads and drops from now on."""
    found = []
    world.watchers.append(
        lambda _w, _d, e: found.extend([e] if isinstance(e, LoadLots | DropLots) else [])
    )
    return found


def groups(world) -> list[int]:
    return [len(ranks(stage)) for stage in stages(world.layout.primary)]


def assert_standbys_are_ready(world) -> None:
    assert all(world.layout.standby)
    for device in world.up():
        assert not world.layout.standby_lots(device.id) & ~device.serving


@both_links
@pytest.mark.parametrize("seed", seeds(range(9)))
def test_a_cold_start_ends_in_one_even_layout_within_a_second(seed: int, link: FleetLink) -> None:
    world = world_of(seed, qwen(), [spec(qwen(), 0.38 if link is LAN else 0.3)] * 4, link)
    world.start_all()
    world.run(0.3 + ENGINE_S + PROBE_S)
    assert world.run_until(lambda: decided(world), 5) <= 1, f"{seed=}"
    settle(world)
    assert world.owned() == [len(qwen().lots()) // 4] * 4, f"{seed=}"
    assert groups(world) == ([4] if link is LAN else [1] * 4), f"{seed=}"
    assert max(tables(world)) <= 3, f"{seed=}"
    assert all(len(world.placements(device)) == 1 for device in world.up()), f"{seed=}"


@both_links
@pytest.mark.parametrize("count", [3, 4])
@pytest.mark.parametrize("seed", seeds(range(6), quick=1, usual=2))
def test_devices_that_join_one_by_one_end_even_and_answer_meanwhile(seed, count, link) -> None:
    """Over Wi-Fi, a third stage would only slow Granite down."""
    world = world_of(seed, granite(), [spec(granite(), 0.6)] * count, link)
    first, *others = Random(seed).sample([*world.devices.values()], count)
    world.start(first)
    settle(world)
    unbroken(world)
    for device in others:
        before, lines = tables(world), len(world.placements(first))
        generation = world.layout.generation
        world.start(device)
        world.run(ENGINE_S + PROBE_S)
        assert world.run_until(lambda: decided(world), 5) <= 1, f"{seed=}"
        settle(world)
        assert most_tables_since(world, before) <= 4, f"{seed=}"  # one announces the layout
        rounds = world.layout.generation - generation  # a second one, if links are measured late
        assert len(world.placements(first)) - lines == rounds <= 1 + (link is WIFI), f"{seed=}"
    holders = count if link is LAN else 2
    assert [*filter(None, world.owned())] == [1536 // holders] * holders, f"{seed=}"


@both_links
@pytest.mark.parametrize("share", [0.38, 0.6])
def test_a_device_that_is_back_within_the_grace_period_loads_only_its_share(share, link) -> None:
    world = started(0, qwen(), [spec(qwen(), share)] * 4, link)
    assert_standbys_are_ready(world)
    layout, victim, before = world.layout, world.device(2), tables(world)
    held, others = victim.warm, [device for device in world.up() if device is not victim]
    world.crash(victim)
    world.run(GRACE_S - 5)
    assert checkers.covered(world)
    assert most_tables_since(world, before) == 1
    loaded, before = [device.lots_loaded for device in (victim, *others)], tables(world)
    world.start(victim)
    settle(world)
    assert (world.layout, victim.warm) == (layout, held)
    assert victim.lots_loaded - loaded[0] == held.bit_count()
    assert [device.lots_loaded for device in others] == loaded[1:]
    assert most_tables_since(world, before) <= 3


@both_links
def test_every_block_has_a_standby_that_can_compute_at_once_in_tight_memory_too(link) -> None:
    assert_standbys_are_ready(started(0, qwen(), [spec(qwen(), 0.28)] * 4, link))


def test_without_memory_for_cold_lots_the_first_suspicion_loads_them() -> None:
    world = started(0, qwen(), [spec(qwen(), 0.251)] * 4)
    world.crash(victim := world.device(1))
    world.run(0.5)
    for device in world.up():
        assert not device.table.absent, "there is no verdict yet"
        assert not world.layout.standby_lots(device.id, [victim.id]) & ~device.serving


@both_links
def test_a_device_that_stays_away_is_planned_out_after_the_grace_period(link: FleetLink) -> None:
    world = started(0, qwen(), [spec(qwen(), 0.45)] * 4, link)
    world.leave(world.devices[world.layout.primary[0].device])
    assert world.run_until(lambda: all(d.table.absent for d in world.up()), 5) <= 0.1
    unbroken(world)
    world.run(GRACE_S - 1)
    assert world.layout.generation == 1
    assert world.run_until(lambda: decided(world), 5) <= 2
    assert sorted(settle(world).owned()) == [0, *[len(qwen().lots()) // 3] * 3]
    assert len(world.placements(world.up()[0])) == 3


def test_a_bidder_passes_through_its_states_at_the_start_and_after_a_loss() -> None:
    world = world_of(0, granite(), [spec(granite(), 0.6)] * 4)
    device, states = world.device(0), []

    def note_state(*_) -> None:
        placement = device.node and device.node.slots[0].placement
        if placement and states[-1:] != [placement.auction.state]:
            states.append(placement.auction.state)

    world.observers.append(note_state)
    world.start_all()
    settle(world)
    assert states[0] is BidderState.JOINING
    assert states[-1] is BidderState.STEADY
    states.clear()
    world.leave(world.device(3))
    world.run(GRACE_S - 1)
    assert states[-1] is BidderState.WAITING
    world.run(5)
    assert states[-2:] == [BidderState.COOLDOWN, BidderState.STEADY]


def test_when_a_standby_is_lost_too_a_round_opens_at_once() -> None:
    world = started(0, granite(), [spec(granite(), 0.6)] * 4)
    world.leave(world.device(2))
    world.leave(world.device(3))
    assert world.run_until(lambda: decided(world), 5) <= 1
    assert settle(world).owned() == [768, 768, 0, 0]


@pytest.mark.parametrize("at_s", [0.55, 0.65, 0.75, 0.85, 0.95, 1.1])
def test_any_device_may_die_during_a_round(at_s: float) -> None:
    world = world_of(0, granite(), [spec(granite(), 0.6)] * 4)
    world.start_all()
    world.run(at_s)
    bidders = [device for device in world.up() if device.node.slots[0].record.bids]
    world.crash((bidders or world.up())[0], noticed=False)
    world.run_until(lambda: checkers.covered(world), 15)
    world.run(GRACE_S)
    assert sorted(settle(world).owned()) == [0, 512, 512, 512]


def test_a_layout_outlives_its_bidder_and_reaches_a_device_that_restarts() -> None:
    world = started(0, granite(), [spec(granite(), 0.6)] * 4)
    layout = world.layout
    for _ in range(3):
        (carrier,) = [device for device in world.up() if device.node.slots[0].record.bids]
        world.crash(carrier)
        world.run(0.5)
        world.start(carrier)
        assert settle(world).layout == layout


def test_a_restarted_device_does_not_outbid_a_layout_that_has_not_reached_it_yet() -> None:
    world = started(0, granite(), [spec(granite(), 0.6)] * 4)
    offers = (device.node.slots[0].offers()[0] for device in world.up())
    me, other, *_ = (offer for offer in offers if not offer.model.bids)
    restarted = Offer(me.device, replace(me.model, serving=b"", generation=0))
    swarm, auction = Swarm(granite(), (restarted, other)), Auction(0)
    for now in range(int(GRACE_S)):
        auction.step(swarm, now)
    assert auction.best is None
    auction.step(swarm, GRACE_S + 1)
    assert auction.best.generation == world.layout.generation + 1


@both_links
@pytest.mark.parametrize("seed", seeds(range(5), quick=1, usual=2))
def test_ten_minutes_of_jitter_move_nothing(seed: int, link: FleetLink) -> None:
    world, rng = started(seed, granite(), [spec(granite(), 0.6)] * 4, link), Random(seed)
    layout, moved, usual = world.layout, moves(world), world.device(0).spec

    def jitter() -> float:
        return 2 ** rng.uniform(-1, 1)

    world.link = lambda *_: FleetLink(
        round(link.rtt_us * jitter() ** 2), round(link.mb_per_s * jitter())
    )
    for _ in range(600 // 4):
        for device in world.up():
            budget = round(usual.budget_bytes * rng.uniform(0.92, 1.08))
            world.resample(
                device, kernel_mb_per_s=round(usual.kernel_mb_per_s * jitter()), budget_bytes=budget
            )
            world.measure_links(device)
        world.run(4)
    assert (world.layout, moved) == (layout, []), f"{seed=}"


def test_a_lasting_slowdown_is_answered_after_five_minutes() -> None:
    world = started(0, qwen(), [spec(qwen(), 0.6)] * 4)
    world.resample(world.device(0), kernel_mb_per_s=500)
    world.run(DRIFT_S - 5)
    assert world.layout.generation == 1
    world.run(25)
    assert settle(world).owned()[0] == 0
    assert "(slower than the others" in world.placements(world.device(1))[-1]


def test_a_group_that_falls_back_to_wifi_becomes_a_pipeline_after_the_grace_period() -> None:
    world = started(0, qwen(), [spec(qwen(), 0.6)] * 4)
    assert groups(world) == [4]
    world.link = lambda *_: WIFI
    for device in world.up():
        world.measure_links(device)
    world.run(GRACE_S - 5)
    assert world.layout.generation == 1
    world.run(25)
    assert set(groups(settle(world))) == {1}


def test_a_device_that_joins_and_is_far_slower_moves_nothing_and_is_explained() -> None:
    world = world_of(0, qwen(), [*[spec(qwen(), 0.6)] * 3, spec(qwen(), 0.6, speed=500)])
    for device in [*world.devices.values()][:3]:
        world.start(device)
    blocks, moved = settle(world).layout.primary, moves(world)
    world.start(slow := world.device(3))
    assert (settle(world).layout.primary, moved) == (blocks, [])
    assert f"left out: {slow.id[:4]} (slower than the others)" in world.placements(slow)[-1]


def test_a_paused_device_hands_over_at_once_frees_its_memory_and_is_used_again() -> None:
    world = started(0, granite(), [spec(granite(), 0.6)] * 3)
    unbroken(world)
    world.resample(paused := world.device(1), sparing=True)
    world.run(0.6)
    assert all(device.table.absent == {paused.id} for device in world.up())
    world.run(GRACE_S)
    assert (settle(world).owned(), paused.serving) == ([768, 0, 768], 0)
    world.resample(paused)
    assert settle(world).owned() == [512] * 3


def test_a_paused_device_keeps_what_the_others_have_no_room_for() -> None:
    world = started(0, granite(), [spec(granite(), 0.4)] * 3)
    world.resample(world.device(1), sparing=True)
    world.run(GRACE_S + 1)
    assert 0 < settle(world).owned()[1] <= 0.25 * 1536


def test_a_device_that_cannot_load_is_replaced_and_tried_again_later() -> None:
    world = world_of(0, granite(), [spec(granite(), 0.6)] * 3)
    world.broken_disks = {world.device(1).id}
    world.start_all()
    world.run_until(lambda: checkers.covered(world), 5)
    world.run(GRACE_S + 10)
    assert world.owned() == [768, 0, 768]
    world.broken_disks = set()
    world.run(400)
    assert settle(world).owned() == [512] * 3


def test_islands_form_a_pipeline_of_groups() -> None:
    world = world_of(0, qwen(), [spec(qwen(), 0.3)] * 4)
    near = {world.device(0).id, world.device(1).id}
    world.link = lambda a, b: LAN if (a in near) == (b in near) else WIFI
    world.start_all()
    assert groups(settle(world)) == [2, 2]


def test_without_spans_there_is_one_stage_even_over_slow_links() -> None:
    world = started(0, granite(), [spec(granite(), 0.4)] * 3, WIFI, config=NodeConfig(spans=False))
    assert groups(world) == [3]


def test_devices_that_hold_a_small_model_answer_alone_over_slow_links() -> None:
    world = started(0, granite(), [spec(granite(), 1.2, speed=40_000)] * 3, WIFI)
    assert world.layout.holders | {*world.layout.replicas} == world.devices.keys()
    for device in world.up():
        assert to_builtins(device.node.status().routes.stages) == [
            {"first": 0, "stop": 24, "devices": [device.id]}
        ]


def test_the_halves_of_a_partition_each_elect_a_layout_and_then_agree_on_one() -> None:
    world = started(0, granite(), [spec(granite(), 0.6)] * 4)
    devices = world.up()
    world.split([devices[:2], devices[2:]])
    world.run(GRACE_S + 10)
    assert checkers.covered(world)
    assert len({device.table.layout for device in devices}) == 2
    world.split([])
    world.run(10)
    assert settle(world).owned() == [384] * 4


def test_a_fleet_that_cannot_hold_the_model_says_so_once_and_stays_quiet() -> None:
    specs = [spec(qwen(), 0.2, offloads=False)] * 4
    world = started(0, qwen(), specs)
    sequences = [device.node.perception.me.seq for device in world.up()]
    world.run(600)
    assert [device.node.perception.me.seq for device in world.up()] == sequences
    for device in world.up():
        (line,) = [t for _, node, t in world.reports if node == device.id and "missing" in t]
        assert f"{device.table.missing_bytes / 1e6:,.0f} MB" in line


def test_bad_bids_are_ignored_and_counted() -> None:
    world = started(0, granite(), [spec(granite(), 0.4, offloads=False)] * 3)
    good, device, liar = world.layout, world.device(0), world.device(1)
    later = replace(good, generation=9)
    greedy = good.primary[0]._replace(first=0, stop=24, begin=0, end=1536)
    bids = [
        b"nonsense",
        replace(later, primary=good.primary[1:], standby=good.standby[1:]).data,
        replace(later, primary=(greedy,), standby=((),)).data,
    ]
    honest: DeviceRecord = liar.node.perception.me
    model = replace(honest.models[0], bids=tuple(bids))
    record = replace(honest, seq=honest.seq + 1, models=(model,))
    world.feed(device, MessageReceived(liar.id, Delta("coeld", liar.id, 1, (record,))))
    world.run(5)
    assert device.node.status().counters["ignored_bids"] == 3
    assert world.layout == good


def test_a_holder_with_room_for_the_whole_model_loads_all_of_it() -> None:
    world = started(0, qwen(), [spec(qwen(), 1.1), *[spec(qwen(), 0.5)] * 3])
    assert groups(world) == [4]
    assert world.device(0).warm == qwen().all_lots


@both_links
@pytest.mark.parametrize("seed", range(sized(2, 3)))
def test_a_third_device_takes_the_middle_so_that_the_others_load_nothing_first(seed, link) -> None:
    world = world_of(seed, qwen(), [spec(qwen(), 0.51)] * 3, link)
    *holders, third = Random(seed).sample([*world.devices.values()], 3)
    for device in holders:
        world.start(device)
    settle(world).start(third)
    assert settle(world).layout.primary[1].device == third.id
