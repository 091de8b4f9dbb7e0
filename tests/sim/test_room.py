"""Memory that is there is used, however slow its device, before anything gets narrower."""

from dataclasses import replace

import pytest

from coeld.common.facts import Resources
from coeld.swarm.events import ResourcesSampled
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import Device, Spec
from coeld.swarm.sim.world import MODEL
from tests.harness.seeds import seeds
from tests.harness.simulated import World

DEMAND = replace(MODEL, narrow_lot_bytes=186_000, narrow_first=tuple(range(MODEL.layers)))
FAST, SLOW = 7400, 430
LOTS = DEMAND.layers * DEMAND.experts
GAP_S_MAX = 1.5


def swarm(seed: int, layers: int, speeds: list[int]) -> World:
    """Devices that have room for so many layers each."""
    room = DEMAND.trunk_bytes + layers * DEMAND.experts * DEMAND.lot_bytes
    specs = [Spec(room, kernel_mb_per_s=speed) for speed in speeds]
    world = World(seed, specs, DEMAND)
    checkers.watch(world)
    world.start_all()
    world.run(8)
    return world


def narrow(world: World) -> int:
    return sum(len(device.narrow) for device in world.up())


def owned(device: Device) -> int:
    """Lots that it won as their owner."""
    assert device.node is not None
    return sum(owner == device.id for owner in device.node.slots[0].swarm.owners.values())


@pytest.mark.parametrize("seed", seeds(range(4)))
def test_survivors_with_just_enough_room_take_over_at_once_and_keep_all_bits(seed: int) -> None:
    world = swarm(seed, 17, [FAST, FAST, SLOW])
    world.crash(world.device(seed % 2))
    gap_s = world.run_until(lambda: checkers.covered(world), 10)
    assert gap_s <= GAP_S_MAX, f"{seed=}"
    for _ in range(20):
        world.run(0.5)
        assert not narrow(world), f"{seed=}"
        assert checkers.covered(world), f"{seed=}"
    checkers.at_rest(world)


def test_a_device_that_was_measured_slow_holds_what_the_other_has_no_room_for() -> None:
    world = swarm(1, 19, [FAST, FAST // 30])
    assert not narrow(world)
    assert [owned(device) for device in world.up()] == [19 * DEMAND.experts, 11 * DEMAND.experts]
    checkers.at_rest(world)


def test_a_device_that_is_measured_anew_gets_its_part_without_a_restart() -> None:
    world = swarm(1, DEMAND.layers, [FAST // 4, FAST // 30])
    late = world.device(1)
    assert owned(late) == 0, "it would only make answers slower"
    world.feed(late, ResourcesSampled(Resources(late.spec.budget_bytes, 1, 5, FAST)))
    world.run(12)
    assert owned(late) == LOTS
    checkers.at_rest(world)
