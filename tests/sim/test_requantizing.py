"""Memory that goes and comes: layers are requantized only where they must be, and restored."""

from dataclasses import replace
from random import Random

import pytest

from coeld.sizing.lot_sets import layer_set
from coeld.swarm.deployment.triggers import GRACE_S
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import SimNetwork, Spec
from coeld.swarm.sim.world import MODEL
from coeld.swarm.update.holdings import RETRY_S_MAX
from coeld.wire.ipc.node import SetRoutes
from coeld.wire.layout import shares
from lab.simulation.simulated import World
from tests.harness.seeds import seeds

DEMAND = replace(
    MODEL,
    layers=12,
    requantized_lot_bytes=200_000,
    requantize_order=(6, 5, 7, 4, 8, 3, 9, 2, 10, 1, 11, 0),
)
LAYER = DEMAND.experts * DEMAND.lot_bytes
ALLOWED = NodeConfig(requantize=True)


def budget(layers: float) -> int:
    return DEMAND.trunk_bytes + int(layers * LAYER)


def settled(seed: int, layers: list[float], config: NodeConfig = ALLOWED) -> World:
    """Devices with room for so many layers as they are stored."""
    world = World(seed, [Spec(budget(room)) for room in layers], DEMAND, config=config)
    world.watchers.append(checkers.safety)
    world.start_all()
    world.run(10)
    checkers.at_rest(world)
    return world


@pytest.mark.parametrize("seed", seeds(range(10)))
def test_a_plug_is_pulled_and_the_model_goes_on_in_fewer_bits_and_gets_them_back(seed: int) -> None:
    world, tables = settled(seed, [4.5, 4.5, 4.5]), []
    world.watchers.append(
        lambda _w, _d, e: tables.extend([e.table] if isinstance(e, SetRoutes) else [])
    )
    assert not world.layout.requantized
    world.crash(lost := world.device(seed % 3))
    world.run_until(lambda: checkers.covered(world), 3)
    world.run(6)
    checkers.at_rest(world)
    assert not any(table.missing_bytes for table in tables), f"{seed=}"
    # 12 layers in the room of 9: each requantized layer saves 3/7 of one.
    assert 7 <= len(world.layout.requantized) <= 8, f"{seed=}"
    world.start(lost)
    world.run(10)
    checkers.at_rest(world)
    assert not world.layout.requantized, f"{seed=}"


@pytest.mark.parametrize("seed", seeds(range(20), quick=4))
def test_no_layer_is_requantized_that_need_not_be(seed: int) -> None:
    rng = Random(seed)
    parts, total = [rng.uniform(1, 3) for _ in range(rng.randint(1, 4))], rng.uniform(7.5, 11.9)
    world = settled(seed, [total * part / sum(parts) for part in parts])
    layout = world.layout
    assert layout.requantized, f"{seed=}"
    for layer in layout.requantized:
        fewer = layout.requantized_lots & ~layer_set([layer], DEMAND.experts)
        sizes = {n: DEMAND.bytes_of(lots, fewer) for n, lots in shares(layout.primary, 8).items()}
        rooms = {n: d.spec.budget_bytes - DEMAND.trunk_bytes for n, d in world.devices.items()}
        assert any(size > rooms[node] for node, size in sizes.items()), f"{seed=}, {layer=}"


def test_a_swarm_with_default_settings_is_told_what_is_missing() -> None:
    world = settled(0, [4.5, 4.5], NodeConfig())
    assert world.device(0).table.missing_bytes == 3 * LAYER


def test_a_budget_that_shrinks_is_obeyed_at_once_and_one_that_grows_restores_the_bits() -> None:
    world = settled(0, [6.5, 6.5])
    world.resample(device := world.device(0), budget_bytes=budget(4))
    world.run(0.01)
    assert DEMAND.bytes_of(device.warm) <= 4 * LAYER
    world.run(3)
    checkers.at_rest(world)
    assert world.layout.requantized
    world.resample(device, budget_bytes=budget(9))
    world.run(GRACE_S + 15)
    checkers.at_rest(world)
    assert not world.layout.requantized


@pytest.mark.parametrize("seed", seeds(range(6)))
def test_loads_that_fail_and_messages_that_are_lost_delay_it_only(seed: int) -> None:
    world = settled(seed, [4.5, 4.5, 4.5])
    world.load_failure, world.network = 0.3, SimNetwork(loss=0.1)
    world.crash(world.device(0))
    world.run(10)
    world.load_failure, world.network = 0.0, SimNetwork()
    world.run(GRACE_S + RETRY_S_MAX)
    checkers.at_rest(world)
