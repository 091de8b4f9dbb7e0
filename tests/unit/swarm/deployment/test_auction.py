"""What is bid, since when the auction rests, and who may let go of a lot on whose account."""

from itertools import product
from random import Random

import pytest

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.records import Claim, Record
from coeld.swarm.deployment.auction import Quiet, bids, replicas
from coeld.swarm.deployment.cost import LAN, CostModel, Device
from coeld.swarm.snapshot import Swarm

LOT = Lot(0, 0)
DEMAND = ModelDemand(ModelHash("5e" * 32), "m", 1, 1, 1, 0)
NODES = [NodeId(letter * 16) for letter in "abcde"]


def lets_go(node: NodeId, servers: set[NodeId], won: set[NodeId], suspects: set[NodeId]) -> bool:
    """May a device that lost the lot give it up, as far as it knows?"""
    records = [
        Record(
            origin, 1, 1, model=DEMAND.model, serving=(LOT,) if origin in servers else (),
            claims=(Claim(LOT, sorted(won).index(origin), (1, 0)),) if origin in won else (),
        )
        for origin in sorted(NODES, key=lambda origin: origin != node)
    ]  # fmt: skip
    return LOT in Swarm(DEMAND, tuple(records), suspects, True).taken_over([LOT])[0]


@pytest.mark.parametrize("seed", range(50))
def test_when_all_who_may_let_go_do_so_at_once_somebody_still_serves(seed: int) -> None:
    rng = Random(seed)
    servers = {node for node in NODES if rng.random() < 0.6}
    won = {node for node in NODES if rng.random() < 0.3}
    losers = servers - won
    gone = {node for node in losers if lets_go(node, servers, won, set())}
    assert bool(servers - gone) == bool(servers)
    left = losers - gone
    assert len(left) <= 1, "nobody else keeps it for nothing"
    assert not (left and won & servers)


def test_who_is_under_suspicion_keeps_nothing_for_others() -> None:
    first, second = NODES[:2]
    assert lets_go(second, {first, second}, set(), set())
    assert not lets_go(second, {first, second}, set(), {first})


def test_what_is_proposed_outbids_all_else_and_who_is_not_considered_bids_least() -> None:
    demand = ModelDemand(ModelHash("5e" * 32), "m", 30, 8, 1, 0)
    devices = [Device(NODES[0], 240, 4000), Device(NODES[1], 240, 4000), Device(NODES[2], 0, 100)]
    model = CostModel(demand, devices, [[LAN] * 3] * 3)
    owners = dict.fromkeys(demand.lots(), NODES[0])
    mine, others, slow, unknown = (bids(model, node, owners).values() for node in NODES[:4])
    assert min(mine) > max(others)
    assert min(others) > max([*slow, *unknown])


@pytest.mark.parametrize("seed", range(60))
def test_every_layer_has_a_second_copy_that_there_is_room_for(seed: int) -> None:
    """Against every way to give copies out: as many as possible."""
    rng = Random(seed)
    demand = ModelDemand(ModelHash("5e" * 32), "m", 5, 2, 1, 0)
    owned = [rng.choice(NODES[:3]) for _ in range(5)]
    spare = [rng.randint(0, 3) for _ in range(3)]
    devices = [
        Device(node, 2 * (owned.count(node) + room), 4000)
        for node, room in zip(NODES, spare, strict=False)
    ]
    model = CostModel(demand, devices, [[LAN] * 3] * 3)
    copied = replicas(model, {lot: owned[lot.layer] for lot in demand.lots()}, 2)
    found = {node: {lot.layer for lot in lots} for node, lots in copied.items()}
    layers = [layer for mine in found.values() for layer in mine]
    assert len(layers) == len(set(layers)), "one more of each"
    assert all(owned[layer] != node for node, mine in found.items() for layer in mine)
    assert all(len(found[n]) <= room for n, room in zip(NODES, spare, strict=False))
    most = max(
        sum(device < 3 for device in ways)
        for ways in product(range(4), repeat=5)
        if all(ways.count(device) <= spare[device] for device in range(3))
        and all(device == 3 or owned[i] != NODES[device] for i, device in enumerate(ways))
    )
    assert len(layers) == most, f"{seed=}"


def test_a_device_that_joins_moves_no_replica_between_the_others() -> None:
    demand = ModelDemand(ModelHash("5e" * 32), "m", 30, 8, 1, 0)
    devices = [Device(node, 8 * 60, 4000) for node in NODES]
    owners = {lot: NODES[lot.layer // 10] for lot in demand.lots()}
    models = [CostModel(demand, devices[:count], [[LAN] * 5] * 5) for count in (4, 5)]
    before, after = (replicas(model, owners, 2) for model in models)
    assert all(after[node] <= before[node] for node in NODES[:4])


def test_the_lots_of_a_layer_stay_together_and_layers_do_not() -> None:
    demand = ModelDemand(ModelHash("5e" * 32), "m", 30, 8, 1, 0)
    found = bids(CostModel(demand, [Device(NODES[0], 240, 4000)], [[LAN]]), NODES[0], {})
    assert all(len({found[lot] for lot in demand.lots_of(layer)}) == 1 for layer in range(30))
    assert len(set(found.values())) > 25


def test_a_swarm_that_never_rests_is_not_waited_for_for_ever() -> None:
    quiet = Quiet()
    for step in range(200):
        quiet.disturb(step * 0.1)
    assert quiet.rests == (2.0, 10.0)
    quiet.disturb(30.0)
    assert quiet.rests == (30.06, 31.0)
