"""Experts of different sizes are placed by their real bytes."""

from dataclasses import replace
from itertools import permutations
from math import ceil
from random import Random

import pytest

from coeld.swarm.deployment.fleet import Fleet, FleetDevice, FleetLink
from coeld.swarm.deployment.planner import predicted_winner
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from coeld.wire.layout import shares, stages
from lab.simulation.simulated import World
from lab.sizes import sized
from tests.harness.seeds import seeds

LAYERS, EXPERTS = 12, 8


def mixed(rng: Random, requantizes: bool = False):
    """Widths differ between layers, as in Q4_K_M, or between experts, as with --budget."""
    pools = [rng.choices([2, 3, 4, 8], k=rng.choice([1, 4])) for _ in range(LAYERS)]
    pools = [[*pool, 8, 8] if requantizes else pool for pool in pools]
    stored = tuple(tuple(10**6 * rng.choice(pool) for _ in range(EXPERTS)) for pool in pools)
    requantized = tuple(tuple(min(size, 4 * 10**6) for size in layer) for layer in stored)
    return replace(
        MODEL,
        layers=LAYERS,
        hidden=1024,
        lot_bytes=ceil(sum(map(sum, stored)) / LAYERS / EXPERTS),
        requantized_lot_bytes=ceil(max(map(sum, requantized)) / EXPERTS) if requantizes else 0,
        expert_sizes=(stored, requantized),
    )


def fleet(demand, rooms, wired: bool) -> Fleet:
    devices = {f"{i:016x}": FleetDevice(room, 5000) for i, room in enumerate(rooms)}
    return Fleet(
        demand,
        devices,
        {} if wired else dict.fromkeys(permutations(devices, 2), FleetLink(4000, 30)),
    )


@pytest.mark.parametrize("seed", range(sized(24, 60)))
def test_the_real_bytes_and_one_expert_per_device_suffice(seed: int) -> None:
    rng = Random(seed)
    demand, parts = mixed(rng), [rng.uniform(1, 3) for _ in range(rng.randint(1, 5))]
    rooms = [ceil(demand.bytes_of(demand.all_lots) * p / sum(parts)) + 8 * 10**6 for p in parts]
    known = fleet(demand, rooms, wired=seed % 2 == 0)
    for node, lots in shares(predicted_winner(known).primary, EXPERTS).items():
        own = (lot for index, lot in enumerate(demand.lots()) if lots >> index & 1)
        assert sum(map(demand.size, own)) <= known.devices[node].memory_bytes, f"{seed=}"


@pytest.mark.parametrize("seed", range(sized(8, 20)))
def test_pipeline_stages_keep_whole_layers(seed: int) -> None:
    demand = mixed(Random(seed))
    room = demand.bytes_of(demand.all_lots) // 3 + max(map(sum, demand.expert_sizes[0]))
    layout = predicted_winner(fleet(demand, [room] * 3, wired=False))
    assert all(len(stage) == 1 for stage in stages(layout.primary)), f"{seed=}"


@pytest.mark.parametrize("requantizes", [False, True])
@pytest.mark.parametrize("seed", seeds(range(12)))
def test_a_tight_swarm_covers_the_model_through_a_loss_and_a_return(seed, requantizes) -> None:
    demand = mixed(Random(seed), requantizes)
    room = (
        4 * EXPERTS * demand.requantized_lot_bytes
        if requantizes
        else demand.bytes_of(demand.all_lots) // 3
    )
    specs = [Spec(demand.trunk_bytes + room + 24 * 10**6)] * 4
    world = World(seed, specs, demand, NodeConfig(requantize=True))
    world.watchers.append(checkers.safety)
    victim = world.device(seed % 4)
    for event in world.start_all, lambda: world.crash(victim), lambda: world.start(victim):
        event()
        world.run(45)
        assert checkers.covered(world), f"{seed=}"
        checkers.at_rest(world)
