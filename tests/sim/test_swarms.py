"""Whole swarms in virtual time: what a user feels, measured; what must hold, under faults."""

from dataclasses import replace
from random import Random

import pytest

from coeld.swarm.deployment.triggers import GRACE_S
from coeld.swarm.events import BrokersReached
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import SimNetwork, Spec
from coeld.swarm.sim.world import MODEL
from coeld.swarm.update.holdings import RETRY_S_MAX
from lab.simulation.simulated import World
from tests.harness import chaos
from tests.harness.seeds import seeds

SMALL = replace(MODEL, layers=12)
"""96 lots: enough to see everything, quick enough for many seeds."""


def budget(lots: int) -> int:
    return MODEL.trunk_bytes + lots * MODEL.lot_bytes


def swarm(seed: int, lots: list[int], **kwargs: object) -> World:
    world = World(seed, [Spec(budget(count)) for count in lots], **kwargs)  # type: ignore[arg-type]
    world.watchers.append(checkers.safety)
    world.start_all()
    return world


def all_covered(world: World) -> bool:
    return len(world.up()) == len(world.devices) and checkers.covered(world)


@pytest.mark.parametrize("seed", seeds(range(5)))
def test_three_devices_organise_themselves_and_survive_the_loss_of_the_biggest(seed: int) -> None:
    world = swarm(seed, [120, 130, 140])
    load_s = 140 * MODEL.lot_bytes / 200e6
    assert world.run_until(lambda: all_covered(world), 20) <= 3.0 + load_s
    world.run(5)
    checkers.at_rest(world)
    world.crash(max(world.up(), key=lambda device: device.serving.bit_count()))
    assert world.run_until(lambda: checkers.covered(world), 20) <= 2.0
    world.run(GRACE_S + 8)
    checkers.at_rest(world)


def test_two_devices_of_three_that_are_too_small_say_what_is_missing_and_recover() -> None:
    world = swarm(1, [100, 100, 100])
    world.run(6)
    checkers.at_rest(world)
    lost = world.device(1)
    world.crash(lost)
    world.run(6)
    checkers.at_rest(world)
    table = world.up()[0].table
    assert table is not None
    assert table.missing_bytes == 40 * MODEL.lot_bytes
    world.start(lost)
    assert world.run_until(lambda: all_covered(world), 20) <= 3.0
    world.run(5)
    checkers.at_rest(world)


@pytest.mark.parametrize("seed", seeds(range(3)))
def test_who_is_about_to_leave_is_replaced_before_it_goes(seed: int) -> None:
    world = swarm(seed, [130, 130, 130])
    world.run(6)
    leaver = world.devices[min(world.layout.holders)]
    world.resample(leaver, sparing=True)
    world.run(0.1)
    took_s = world.run_until(lambda: not leaver.node.view.still_needed(), 20)
    assert took_s <= 0.8
    world.leave(leaver)
    for _ in range(100):
        world.run(0.05)
        assert checkers.covered(world)


def test_who_cannot_be_replaced_is_not_kept_from_leaving() -> None:
    world = swarm(4, [100, 100, 100])
    world.run(6)
    world.resample(world.device(0), sparing=True)
    world.run(0.1)
    assert not any(device.node.view.still_needed() for device in world.up())


def test_a_device_that_goes_dark_without_a_word_is_replaced_within_six_seconds() -> None:
    world = swarm(2, [120, 130, 140])
    world.run(5)
    world.crash(world.device(1), noticed=False)
    assert world.run_until(lambda: checkers.covered(world), 20) <= 6.0


def test_a_device_that_says_goodbye_is_replaced_within_half_a_second() -> None:
    world = swarm(2, [120, 130, 140])
    world.run(5)
    world.leave(world.device(1))
    assert world.run_until(lambda: checkers.covered(world), 20) <= 0.5


def test_an_engine_that_dies_alone_costs_no_coverage_where_replicas_exist() -> None:
    world = swarm(3, [240, 240, 240])
    world.run(6)
    world.crash_engine(world.device(0))
    world.run(0.05)
    for device in world.up()[1:]:
        assert device.node.slots[0].ready
    world.run(8)
    checkers.at_rest(world)


def test_both_halves_of_a_partition_serve_and_reunite() -> None:
    world = swarm(4, [250, 250, 250, 250])
    world.run(5)
    devices = list(world.devices.values())
    world.split([devices[:2], devices[2:]])
    world.run(10)
    for device in devices:
        assert device.table is not None
        assert len(device.table.addresses) == 2
        assert device.node.slots[0].ready
    world.split([])
    world.run(8)
    checkers.at_rest(world)
    assert all(device.table is not None and len(device.table.addresses) == 4 for device in devices)


def test_nobody_alive_is_declared_dead_on_a_network_that_loses_a_third() -> None:
    world = swarm(5, [60] * 8, demand=SMALL)
    world.run(3)
    world.network = SimNetwork(delay_s=(0.001, 0.05), loss=0.3, repeat=0.1)
    world.run(60)
    assert not [text for _, _, text in world.reports if "no longer answers" in text]


def test_who_finds_the_brokers_again_later_than_others_is_not_declared_dead() -> None:
    """Pauses between attempts to reach a broker of the user's own grow to several seconds."""
    world = World(1, [Spec(budget(0), engine=False)] * 5)
    world.start_all()
    world.run(5)
    devices = world.up()
    world.split([[device] for device in devices])
    for device in devices:
        world.feed(device, BrokersReached(False))
    world.run(20)
    for back in range(1, 6):
        world.split([devices[:back], *([device] for device in devices[back:])])
        world.feed(devices[back - 1], BrokersReached(True))
        world.run(1.6)
    world.run(15)
    assert not [text for _, _, text in world.reports if "dead" in text]
    checkers.same_knowledge(world)


def test_a_swarm_at_rest_is_quiet() -> None:
    world = swarm(7, [60] * 8)
    world.run(8)
    before = {device.id: (device.sent_messages, device.sent_bytes) for device in world.up()}
    world.run(10)
    for device in world.up():
        messages, sent = before[device.id]
        assert (device.sent_messages - messages) / 10 <= 2.5 * 7, "one digest to each per beat"
        assert (device.sent_bytes - sent) / 10 <= 8_000


@pytest.mark.parametrize("seed", seeds(range(20), quick=1))
def test_eight_devices_under_random_faults_break_no_promise_and_heal(seed: int) -> None:
    rng = Random(seed)
    specs = [
        Spec(budget(rng.randrange(30)), rng.choice([500, 4000]), rng.choice([20, 200]))
        for _ in range(8)
    ]
    world = World(seed, specs, SMALL, seeds=(0, 3))
    world.watchers.append(checkers.safety)
    world.start_all()
    world.run(1)
    chaos.torment(world, 10, rng)
    chaos.heal(world)
    world.run(GRACE_S + RETRY_S_MAX)
    checkers.at_rest(world)


@pytest.mark.slow
def test_forty_devices_agree_and_survive_the_loss_of_five() -> None:
    world = swarm(8, [8] * 40, demand=SMALL, config=NodeConfig(heartbeat_ms=1000))
    world.run(5)
    assert all_covered(world)
    for device in world.up()[:5]:
        world.crash(device)
    world.run(8)
    assert checkers.covered(world)
    world.run(GRACE_S)
    checkers.at_rest(world)
