"""Ranges of experts against trying all, their replicas, and what a loss leaves to be read."""

from collections import Counter
from itertools import combinations_with_replacement
from random import Random

import pytest

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.shares import carriers
from coeld.swarm.deployment.cost import LAN, CostModel, Device
from coeld.swarm.deployment.parts import in_ranges, with_replicas
from coeld.swarm.deployment.takeover import takeovers_s

LAYERS = 24


def model_of(rooms: list[int], speeds: list[int], experts: int) -> CostModel:
    demand = ModelDemand(ModelHash("5e" * 32), "m", LAYERS, experts, 1, 0)
    devices = [Device(NodeId(f"{i:016x}"), room, speeds[i]) for i, room in enumerate(rooms)]
    return CostModel(demand, devices, [[LAN] * 8] * 8)


@pytest.mark.parametrize("seed", range(30))
def test_no_ranges_that_fit_are_done_earlier(seed: int) -> None:
    rng = Random(seed)
    most, speeds = [rng.randint(3, 9) for _ in range(4)], rng.choices(range(500, 9000), k=4)
    (found,) = {*in_ranges(model_of([LAYERS * n + 1 for n in most], speeds, 12), range(4))}
    rows = combinations_with_replacement(range(4), 12)
    fitting = [row for row in rows if all(row.count(d) <= most[d] for d in range(4))]
    times = {row: max(row.count(d) / speeds[d] for d in range(4)) for row in fitting}
    assert times[found] == min(times.values())


@pytest.mark.parametrize("seed", range(60))
def test_ranges_and_replicas_fit_any_rooms_that_suffice(seed: int) -> None:
    rng = Random(seed)
    experts, copies = rng.choice([2, 8, 32]), rng.randint(1, 3)
    rooms = [rng.randint(1, LAYERS * experts // 2) for _ in range(rng.randint(2, 7))]
    rooms[0] += max(0, LAYERS * experts + len(rooms) - sum(rooms))
    model = model_of(rooms, rng.choices([1000, 3000, 9000], k=7), experts)
    placed = in_ranges(model, range(len(rooms)))
    assert all(len(row) == experts and [*row] == sorted(row) for row in placed)
    held = [holders for row in with_replicas(model, placed, copies) for holders in row]
    assert all(1 <= holders.bit_count() <= copies for holders in held)
    assert all(sum(holders >> d & 1 for holders in held) <= room for d, room in enumerate(rooms))


@pytest.mark.parametrize("copied", [3, 6, 12])
def test_replicas_and_their_carriers_are_even_over_layers_and_devices(copied: int) -> None:
    model = model_of([LAYERS * (12 + copied)] * 4, [4000] * 4, 48)
    held = with_replicas(model, in_ranges(model, range(4)), 2)
    for row in held:
        pairs = Counter(holders for holders in row if holders.bit_count() == 2)
        assert [*pairs.values()] == [2 * copied // 3] * 6
    shards = [row[expert] for layer, row in enumerate(held) for expert in carriers(layer, 48, 4)]
    for device in range(4):
        count = sum(holders >> device & 1 for holders in shards)
        assert count == pytest.approx(LAYERS * (12 + copied) / 12, abs=3)


def test_what_only_the_lost_device_held_is_read_by_the_others() -> None:
    lots = [Lot(0, expert) for expert in range(12)]
    held = [lots[:8], lots[6:10], lots[10:]]
    assert takeovers_s(held, [10, 20, 0], 10**7) == [1.0, 1.5, None]
    assert takeovers_s([lots, lots], [10, 0], 10**7) == [0, 0]
    assert takeovers_s([lots, []], [10, 10], 10**7) == [0, 12]
