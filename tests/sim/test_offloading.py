"""Models that exceed the swarm's memory: who reads experts from disk, and when nobody does."""

from dataclasses import replace
from random import Random

import pytest

from coeld.diagnosis.verdict import OFFLOAD_SLOWDOWN_MIN
from coeld.sizing.lot_sets import LotForm
from coeld.swarm.deployment.triggers import GRACE_S
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from coeld.wire.ipc.node import LoadFailed, MissRateMeasured
from lab.simulation.simulated import World, unbroken
from tests.harness.seeds import seeds

DEMAND = replace(
    MODEL, layers=12, top_k=2, requantized_lot_bytes=200_000, attention_bytes=200_000, hidden=256
).carrying()
LAYER = DEMAND.experts * DEMAND.lot_bytes
SSD, DISK, SD_CARD = 2000, 26, 8


def spec(layers: float, disk: int = SSD, disk_bytes: int = 10**9) -> Spec:
    """With memory for so many layers."""
    return Spec(DEMAND.trunk_bytes + int(layers * LAYER), 4000, disk, offload_bytes=disk_bytes)


def settled(seed: int, specs: list[Spec], config: NodeConfig | None = None) -> World:
    world = World(seed, specs, DEMAND, config=config)
    world.watchers.append(checkers.safety)
    world.start_all()
    world.run(15)
    checkers.at_rest(world)
    return world


def layers(world: World) -> list[float]:
    return [lots / DEMAND.experts for lots in world.owned()]


def offloading(world: World) -> bool:
    return world.layout.offloading


def test_one_device_serves_a_model_of_four_times_its_memory() -> None:
    world = settled(0, [spec(3)])
    assert (layers(world), offloading(world)) == ([12], True)
    assert world.device(0).table.budget_bytes == spec(3).budget_bytes


def test_equal_devices_offload_equally_and_a_fast_disk_takes_the_excess() -> None:
    assert layers(settled(0, [spec(2)] * 3)) == [4, 4, 4]
    assert layers(settled(0, [spec(2.1, SD_CARD), spec(2.1, 400), spec(2.1, SSD, 0)])) == [2, 8, 2]


def test_a_small_disk_bounds_the_share() -> None:
    small = DEMAND.trunk_bytes + 6 * LAYER
    assert layers(settled(0, [spec(2, SSD, small), spec(2, SD_CARD)])) == [5.5, 6.5]


@pytest.mark.parametrize(
    ("disk", "requantize", "offloads"),
    [(SSD, True, True), (SD_CARD, True, False), (SD_CARD, False, True)],
)
def test_experts_are_requantized_only_where_the_disk_is_too_slow(
    disk, requantize, offloads
) -> None:
    world = settled(0, [spec(4.5, disk)] * 2, NodeConfig(requantize=requantize))
    assert offloading(world) == offloads
    assert bool(world.layout.requantized) != offloads


@pytest.mark.parametrize(("disk", "is_slow"), [(SSD, False), (SD_CARD, True)])
def test_by_default_a_slow_disk_is_reported_and_nothing_is_requantized(disk, is_slow) -> None:
    world = settled(0, [spec(4.5, disk)] * 2)
    assert offloading(world)
    assert not world.layout.requantized
    for index in range(2):
        slowdown = world.device(index).node.status().routes.offload_slowdown
        assert (slowdown >= OFFLOAD_SLOWDOWN_MIN) == is_slow


@pytest.mark.parametrize("seed", seeds(range(2)))
def test_a_measured_miss_rate_changes_the_layout_once_and_its_noise_never(seed: int) -> None:
    world, rng = settled(seed, [spec(4.5, DISK)] * 2, NodeConfig(requantize=True)), Random(seed)

    def measure(exponent: float) -> int:
        before = world.layout.generation
        for _ in range(12):
            world.feed(rng.choice(world.up()), MissRateMeasured(exponent * rng.uniform(1, 1.3)))
            world.run(10)
        return world.layout.generation - before

    assert (measure(2), offloading(world)) == (0, True), f"{seed=}"
    assert (measure(1), bool(world.layout.requantized)) == (1, True), f"{seed=}"


def test_memory_that_does_not_hold_even_the_attention_is_missing() -> None:
    assert settled(0, [spec(0.5)]).device(0).table.missing_bytes > 0


@pytest.mark.parametrize("seed", seeds(range(4)))
def test_survivors_take_over_without_waiting_and_hand_back_without_a_gap(seed: int) -> None:
    world = settled(seed, [spec(4.5)] * 3)
    assert not offloading(world)
    lost = Random(seed).sample(world.up(), 2)
    for device in lost:
        world.crash(device)
        world.run_until(lambda: checkers.covered(world), 1.5)
        world.run(GRACE_S + 5)
        checkers.at_rest(world)
        assert offloading(world), f"{seed=}"
    unbroken(world)
    for device in lost:
        world.start(device)
        world.run(15)
    checkers.at_rest(world)
    assert (offloading(world), layers(world)) == (False, [4, 4, 4]), f"{seed=}"


def test_a_device_whose_memory_shrinks_gives_up_no_lot_that_only_it_serves() -> None:
    world = settled(0, [spec(12.5)])
    device = world.device(0)
    loaded = device.lots_loaded
    world.resample(device, budget_bytes=spec(5).budget_bytes)
    world.run(GRACE_S + 10)
    assert (layers(world), device.lots_loaded, offloading(world)) == ([12], loaded, True)
    assert device.table.budget_bytes == spec(5).budget_bytes


def test_a_lot_that_could_not_be_read_is_loaded_again() -> None:
    world = settled(0, [spec(3)])
    device, lot = world.device(0), DEMAND.lots()[5]
    device.hold(1 << 5, LotForm.STORED)
    world.feed(device, LoadFailed((lot,), "damaged"))
    world.run(0.5)
    assert not device.node.slots[0].ready
    world.run_until(lambda: checkers.covered(world), 3)
