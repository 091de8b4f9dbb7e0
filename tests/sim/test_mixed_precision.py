"""Experts of different sizes are placed by their real bytes."""

from dataclasses import replace
from math import ceil
from random import Random

import pytest

from coeld.swarm.deployment.cost import LAN, Device
from coeld.swarm.deployment.placing import Facts, fresh, is_whole, kept
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from tests.harness.seeds import seeds
from tests.harness.simulated import World

LAYERS, EXPERTS = 12, 8


def mixed(rng: Random, narrows: bool = False):
    """Widths differ between layers, as in Q4_K_M, or between experts, as with --budget."""
    pools = [rng.choices([2, 3, 4, 8], k=rng.choice([1, 4])) for _ in range(LAYERS)]
    pools = [[*pool, 8, 8] if narrows else pool for pool in pools]
    stored = tuple(tuple(10**6 * rng.choice(pool) for _ in range(EXPERTS)) for pool in pools)
    narrow = tuple(tuple(min(size, 4 * 10**6) for size in layer) for layer in stored)
    return replace(
        MODEL,
        layers=LAYERS,
        hidden=1024,
        lot_bytes=ceil(sum(map(sum, stored)) / LAYERS / EXPERTS),
        narrow_lot_bytes=ceil(max(map(sum, narrow)) / EXPERTS) if narrows else 0,
        expert_sizes=(stored, narrow),
    )


def facts(demand, rooms, measured) -> Facts:
    devices = tuple(Device(f"{i:016x}", room, 5000) for i, room in enumerate(rooms))
    return Facts(demand, devices, ((LAN,) * len(rooms),) * len(rooms), measured=measured)


@pytest.mark.parametrize("seed", range(60))
def test_the_real_bytes_and_three_experts_per_device_suffice(seed: int) -> None:
    rng = Random(seed)
    demand, shares = mixed(rng), [rng.uniform(1, 3) for _ in range(rng.randint(1, 5))]
    rooms = [int(sum(demand.layer_bytes) * s / sum(shares)) + 24 * 10**6 for s in shares]
    known = facts(demand, rooms, measured=seed % 2 == 0)
    best = fresh(known)
    served = {lot: node for lot, node in best.owners.items() if rng.random() < 0.7}
    for proposal in filter(None, (best, kept(known, served, best))):
        for device in known.devices:
            own = [lot for lot in demand.lots() if proposal.owners[lot] == device.node]
            assert demand.bytes_of(own) <= device.memory_bytes, f"{seed=}"
    assert kept(known, best.owners, best).owners == best.owners, f"{seed=}"


@pytest.mark.parametrize("seed", range(20))
def test_pipeline_stages_keep_whole_layers(seed: int) -> None:
    demand = mixed(Random(seed))
    room = sum(demand.layer_bytes) // 3 + max(demand.layer_bytes) + demand.reserve_bytes
    assert is_whole(fresh(facts(demand, [room] * 3, measured=False)).owners), f"{seed=}"


@pytest.mark.parametrize("narrows", [False, True])
@pytest.mark.parametrize("seed", seeds(range(12)))
def test_a_tight_swarm_covers_the_model_through_a_loss_and_a_return(seed, narrows) -> None:
    demand = mixed(Random(seed), narrows)
    room = 4 * EXPERTS * demand.narrow_lot_bytes if narrows else sum(demand.layer_bytes) // 3
    world = World(seed, [Spec(demand.trunk_bytes + room + 24 * 10**6)] * 4, demand)
    checkers.watch(world)
    victim = world.device(seed % 4)
    for event in world.start_all, lambda: world.crash(victim), lambda: world.start(victim):
        event()
        world.run(45)
        assert checkers.covered(world), f"{seed=}"
        checkers.at_rest(world)
        assert all(device.serving == device.node.slots[0].swarm.won.keys() for device in world.up())
