"""Routes follow a busy device within seconds, and weights only if that lasts and pays."""

from dataclasses import replace
from random import Random

import pytest

from coeld.agent.forwarding.choice import candidates
from coeld.engine.model.work_speed import SAMPLE_NS, WorkSpeed
from coeld.sizing.facts import FULL_PACE, CoreShare, Pace
from coeld.swarm.auction_status import describe_auction
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import LAN, fleet_of
from coeld.swarm.deployment.price import times
from coeld.swarm.events import Answered, ResourcesSampled
from coeld.swarm.node import NodeConfig
from coeld.swarm.node_status import predicted_token_us, token_time
from coeld.swarm.sim.device import Spec
from coeld.ui.render.auction import auction_text
from coeld.wire.layout import shares, stages
from lab.simulation.fleets import WIFI, granite, qwen, settle, spec, world_of
from lab.simulation.simulated import unbroken
from lab.sizes import sized
from tests.harness.seeds import seeds

RARE_BEATS = NodeConfig(heartbeat_ms=60_000, silence_ms=300_000, forget_ms=3_000_000)
THIRD = Pace(33, busy=True)


def swarm_of(count, share, link=LAN, seed=0, **settings):
    config = replace(RARE_BEATS, **settings)
    world = world_of(seed, granite(), [spec(granite(), share)] * count, link, config=config)
    world.start_all()
    world.run(600)
    unbroken(settle(world))
    return world


def live(world, device, pace, for_s, step_s=2):
    for _ in range(for_s // step_s):
        world.feed(device, ResourcesSampled(replace(device.spec.resources(), pace=pace)))
        world.run(step_s)


def moved(world):
    return [(each.table.layout.generation, each.lots_loaded) for each in world.up()]


def lots(device):
    return shares(device.table.layout.primary, granite().experts).get(device.id, 0).bit_count()


@pytest.mark.parametrize(("count", "share", "percent"), [(2, 1.3, 50), (2, 1.3, 20), (4, 0.7, 33)])
def test_a_busy_rank_is_left_out_and_comes_back_without_any_move(count, share, percent):
    world = swarm_of(count, share, spans=False)
    busy, before = world.up()[-1], moved(world)
    for pace, left_out in (Pace(percent, busy=True), {busy.id}), (FULL_PACE, set()):
        for for_s in 4, 900:
            live(world, busy, pace, for_s)
            assert all(each.table.absent == each.table.slow == left_out for each in world.up())
    assert moved(world) == before


@pytest.mark.parametrize(("machine", "is_left_out"), [(7, True), (0, False)], ids=["one", "two"])
def test_a_throttled_rank_leaves_the_memory_bus_to_a_standby_on_its_machine(machine, is_left_out):
    world = swarm_of(2, 1.3, spans=False, cores=CoreShare(machine, 50))
    quick, slow = world.up()
    live(world, slow, Pace(69), 4)
    assert quick.table.slow == ({slow.id} if is_left_out else set())
    live(world, quick, Pace(69), 4)  # the whole machine is hot
    assert not quick.table.slow


def test_a_slowed_rank_stays_out_when_the_others_speed_is_corrected():
    world = swarm_of(2, 1.3, spans=False)
    quick, slow = world.up()
    live(world, slow, Pace(40), 4)
    quick.true_speed = 0.3
    for _ in range(30):
        world.work(quick)
        assert quick.node.slots[0].placement.switchover.failover.slow == {slow.id}
        live(world, slow, Pace(40), 2)
    assert all(each.table.slow == {slow.id} for each in world.up())


def test_a_rank_that_is_left_out_takes_over_when_the_other_dies():
    world = swarm_of(2, 1.3, spans=False)
    idle, busy = world.up()
    live(world, busy, THIRD, 4)
    world.watchers.clear()
    world.crash(idle)
    live(world, busy, THIRD, 600)
    assert (busy.node.slots[0].ready, busy.table.slow) == (True, set())


def test_a_needed_rank_does_less_at_once_and_holds_less_only_while_that_lasts():
    world = swarm_of(2, 0.8, spans=False)
    idle, busy = world.up()
    before, even = moved(world), lots(busy)
    live(world, busy, THIRD, 4)
    assert (idle.table.absent, idle.table.works) == (set(), {busy.id: THIRD.of(11_400)})
    live(world, busy, THIRD, 300)
    assert moved(world) == before
    world.watchers.pop()
    live(world, busy, THIRD, 200)
    assert (lots(busy) < 0.6 * even, idle.table.works) == (True, {})
    live(world, busy, FULL_PACE, 400)
    assert (lots(busy), idle.table.works) == (even, {})


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(range(9), quick=1))
def test_a_day_of_one_minute_bursts_moves_nothing(seed):
    world, rng = swarm_of(4, (0.7, 0.4, 0.3)[seed % 3], seed=seed), Random(seed)
    before = moved(world)
    while world.now < 86_400:
        device = rng.choice(world.up())
        live(world, device, Pace(rng.randrange(10, 80), busy=True), 60, 10)
        live(world, device, FULL_PACE, 4)
        world.run(rng.choice((0, 60, 1200)))
    assert moved(world) == before


def test_a_round_during_a_burst_plans_with_the_usual_speed():
    world = swarm_of(3, 0.8, spans=False)
    idle, busy, lost = world.up()
    world.watchers.clear()
    world.crash(lost)
    for _ in range(10):
        live(world, busy, FULL_PACE, 4)
        live(world, busy, THIRD, 70)
    assert idle.table.layout.holders == {idle.id, busy.id}
    assert lots(idle) == lots(busy)


def test_daemons_on_the_same_cpus_do_not_chase_each_other():
    world = swarm_of(3, 0.6, cores=CoreShare(7, 25), cpu_mask=0b1111)
    before = moved(world)
    live(world, world.up()[0], THIRD, 900)
    assert moved(world) == before
    assert {each.speed_percent for each in world.up()[1].node.status().members} == {100}


def test_a_busy_daemon_shares_evenly_with_one_that_joins_on_its_cpus():
    config = NodeConfig(cores=CoreShare(7, 25), cpu_mask=0b1111, spans=False)
    world = world_of(0, granite(), [spec(granite(), 0.8)] * 2, config=config)
    first, second = world.devices.values()
    world.start(first)
    live(world, first, THIRD, 100)
    assert first.node.perception.me.pace.lasting
    world.start(second)
    settle(world)
    assert lots(first) == lots(second)


def test_replicas_prefer_the_idle_one_and_say_why():
    world = swarm_of(2, 1.3, WIFI)
    for idle, busy in world.up(), world.up()[::-1]:
        live(world, idle, FULL_PACE, 4)
        live(world, busy, THIRD, 4)
        slot = busy.node.view.slots[0]
        speeds = candidates(slot.swarm, busy.table.layout, busy.table.absent, ())
        assert speeds[busy.id].token_us > 2 * speeds[idle.id].token_us
        text = auction_text(describe_auction(slot.placement, slot.swarm, world.now))
        assert "busy with other programs, at 33 % of its speed" in " ".join(text.split())


def test_every_member_knows_the_latest_measured_speed():
    world = swarm_of(3, 1.3, WIFI)
    for device, factor in zip(world.up(), (2, 4, 3), strict=True):
        token_us = factor * predicted_token_us(device.node.view.slots[0])
        world.feed(device, Answered(10, 50, 5.0, token_us))
        world.run(130)
        for node in world.nodes():
            assert token_time(node.view.slots[0]).measured_us == token_us
            assert node.status().routes.decode_time_percent == 100 * factor


def test_every_member_knows_the_gain_of_drafts_and_corrects_no_prediction_by_it():
    world = swarm_of(3, 1.3, WIFI)
    token_us = predicted_token_us((device := world.up()[0]).node.view.slots[0]) // 2
    world.feed(device, Answered(10, 50, 5.0, token_us, 0, 80, 200))
    world.run(130)
    for node in world.nodes():
        found = token_time(node.view.slots[0])
        assert (found.measured_us, found.drafts.acceptance, found.drafts.gain) == (token_us, 0.8, 2)
        assert node.status().routes.decode_time_percent == 100


def test_requests_beyond_requests_max_are_priced_as_waiting():
    device = swarm_of(1, 1.3, requests_max=2).up()[0]
    model = CostModel(fleet_of(granite(), device.node.slots[0].swarm.present))
    two, eight = (times(model, stages(device.table.layout.primary), device.id, n) for n in (2, 8))
    assert eight.decode_ns == 4 * two.decode_ns


@pytest.mark.parametrize("hours", [1, pytest.param(sized(6, 24), marks=pytest.mark.slow)])
@pytest.mark.parametrize("idle_speed", [0.4, 1.0], ids=["steady", "heat"])
def test_a_throttled_board_is_measured_before_it_is_believed(idle_speed, hours):
    """It computes at 40 %. One that is only hot has its full speed for a minute after a rest, so
    it returns and leaves again after each wait: at once, after an hour, and then every six."""
    moves_max = 5 + 2 * (hours // 6) if idle_speed == 1 else 2
    pis = [Spec(6_900_000_000, 11_400, 80, offload_bytes=10**11)] * 4
    world = world_of(0, qwen(), pis, LAN, config=replace(RARE_BEATS, spans=False))
    world.start_all()
    world.run(900)
    other, *_, slow = world.up()
    speed, throttled_s = WorkSpeed(lambda: world.now, dict), world.now + 20
    first, hot_s = other.table.layout.generation, throttled_s
    while world.now < throttled_s + hours * 3600:
        layout = other.table.layout
        if slow.id in layout.holders - other.table.absent:
            for _ in range(4):
                neurons = 1000 if world.now < hot_s else 400
                speed.add(shares(layout.primary, qwen().experts)[slow.id], neurons, SAMPLE_NS)
        elif speed.is_stale:
            speed.correct(idle_speed)
        if idle_speed == 1 and slow.id not in layout.holders - other.table.absent:
            hot_s = world.now + 60
        live(world, slow, Pace(round(100 * speed.factor)), 4, step_s=4)
    assert 1 <= other.table.layout.generation - first <= moves_max
    assert not slow.node.perception.me.relapses.count
    assert idle_speed == 1 or slow.node.perception.me.pace.percent == 40


def test_an_import_is_no_lasting_load():
    world = swarm_of(2, 0.8, spans=False)
    importing, before = world.up()[-1], moved(world)
    for _ in range(300):
        sample = replace(importing.spec.resources(), pace=THIRD)
        world.feed(importing, ResourcesSampled(sample, is_importing=True))
        world.run(2)
    live(world, importing, THIRD, 10)
    assert (importing.node.perception.me.pace, moved(world)) == (THIRD, before)
