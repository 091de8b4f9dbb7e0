"""What holds of every plan, over random fleets: it is valid, fits, and exists if there is room."""

from collections import Counter
from dataclasses import replace
from itertools import combinations_with_replacement, pairwise, permutations
from random import Random

import pytest

from coeld.ids import ModelHash
from coeld.sizing.facts import ModelDemand
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import LAN, Fleet, FleetDevice, FleetLink
from coeld.swarm.deployment.partition import cut
from coeld.swarm.deployment.planner import plan, predicted_winner
from coeld.swarm.deployment.price import Pricing, times
from coeld.wire.layout import Standing, alone, decode_layout, shares, stages
from coeld.wire.workload import WorkloadSummary
from lab.simulation.fleets import WIFI, granite, qwen
from lab.sizes import sized


def random_fleet(rng: Random) -> Fleet:
    layers, experts = rng.randint(2, 20), rng.choice([1, 4, 8, 32])
    demand = ModelDemand(
        ModelHash("5e" * 32), "m", layers, experts, 10**6, 0, rng.choice([0, 1]), 1024,
        attention_bytes=10**6, shards=rng.choice([1, 4]),
    ).carrying()  # fmt: skip
    parts, total = [rng.uniform(0.2, 1) for _ in range(rng.randint(1, 7))], layers * experts
    lots = [round(total * rng.choice([1, 1, 1.1, 2]) * part / sum(parts)) for part in parts]
    devices = {
        f"{i:016x}": FleetDevice(
            n * demand.lot_bytes,
            rng.choice([2000, 3000, 9000]),
            standing=rng.choices([*Standing], [6, 1, 1])[0],
        )
        for i, n in enumerate(lots)
    }
    far = {node for node in devices if rng.random() < 0.4}
    links = {pair: WIFI for pair in permutations(devices, 2) if far & {*pair}}
    return Fleet(demand, devices, links, pipelines=rng.random() < 0.8)


@pytest.mark.parametrize("seed", range(sized(50, 150)))
def test_a_plan_exists_if_memory_suffices_and_fits_and_has_standbys(seed: int) -> None:
    fleet = random_fleet(rng := Random(seed))
    demand, rooms = fleet.demand, {node: d.memory_bytes for node, d in fleet.devices.items()}
    layout = plan(fleet, rng.choice([*rooms]))
    assert (layout is not None) == (sum(rooms.values()) >= demand.bytes_of(demand.all_lots))
    if layout is not None:
        assert decode_layout(layout.data, demand.layers, demand.experts) == layout
        owned = shares(layout.primary, demand.experts).items()
        assert all(demand.bytes_of(lots) <= rooms[node] for node, lots in owned)
        willing = all(fleet.devices[n].standing != Standing.LAST_RESORT for n in layout.holders)
        assert all(layout.standby) or len(layout.holders) < 2 or not willing
        routes = filter(None, (layout.blocks([node]) for node in rooms))
        assert fleet.pipelines or all(len(stages(blocks)) == 1 for blocks in routes)


@pytest.mark.parametrize("seed", range(100))
def test_a_cut_is_found_whenever_one_exists(seed: int) -> None:
    rng = Random(seed)
    offsets = [0, *sorted(rng.sample(range(1, 40), 7))]
    caps = [rng.randrange(20) for _ in range(3)]

    def fits(borders) -> bool:
        return all(
            offsets[b] - offsets[a] <= cap
            for (a, b), cap in zip(pairwise(borders), caps, strict=True)
        )

    found = cut(offsets, [rng.uniform(0, 15) for _ in caps], caps)
    every = [[0, *inner, 7] for inner in combinations_with_replacement(range(8), 2)]
    assert found in [*filter(fits, every)] if found else not any(map(fits, every))


def equal_fleet(demand, count: int, share: float, link: FleetLink) -> Fleet:
    memory = int(share * demand.bytes_of(demand.all_lots))
    devices = {f"{i:016x}": FleetDevice(memory, 11_400) for i in range(count)}
    return Fleet(demand, devices, dict.fromkeys(permutations(devices, 2), link))


def test_over_slow_links_only_the_layers_that_do_not_fit_whole_are_divided() -> None:
    route = stages(predicted_winner(equal_fleet(qwen(), 5, 0.203, WIFI)).primary)
    assert [(len(stage), len(stage[0].layers)) for stage in route] == [*[(1, 9)] * 5, (5, 3)]


@pytest.mark.parametrize("slowdown", sized([2, 8], [2, 3, 4, 8]))
@pytest.mark.parametrize("link", [LAN, WIFI])
def test_slow_devices_hardly_slow_down_one_that_holds_the_model(slowdown, link) -> None:
    fleet = equal_fleet(qwen(), 4, 1.1, link)
    fast, device = next(iter(fleet.devices.items()))
    slow = replace(device, mb_per_s=device.mb_per_s // slowdown, cut_us=500 * slowdown)
    fleet = replace(fleet, devices=dict.fromkeys(fleet.devices, slow) | {fast: device})
    layout, model = predicted_winner(fleet), CostModel(fleet)
    own = times(model, alone(fast, fleet.demand.layers, fleet.demand.experts), fast)
    shared = times(model, stages(layout.primary), fast)
    used = own if fast in layout.replicas else shared
    assert used.request_ns <= own.request_ns
    assert used.decode_ns <= own.decode_ns / 0.85


def test_boards_that_can_answer_alone_keep_their_decode_speed_until_prompts_are_measured() -> None:
    fleet = equal_fleet(granite(), 4, 1.2, WIFI)
    slow_prefill = {node: replace(d, row_mb_per_s=25_000) for node, d in fleet.devices.items()}
    fleet = replace(fleet, devices=slow_prefill)
    assert len(predicted_winner(fleet).replicas) == 3
    assert len(predicted_winner(replace(fleet, workload=WorkloadSummary(1000, 500))).holders) > 1


def test_a_pipeline_is_not_kept_beside_a_replica_that_would_answer_everything() -> None:
    fleet = equal_fleet(granite(), 4, 1.2, WIFI)
    three = replace(equal_fleet(granite(), 3, 1.2, WIFI), workload=WorkloadSummary(8000, 50))
    present = predicted_winner(three)
    assert len(present.holders) == 3
    chats = replace(fleet, workload=WorkloadSummary(50, 200))
    assert all(len(plan(chats, node, present).replicas) == 3 for node in fleet.devices)


def test_the_layout_in_use_stays_unless_another_gains_clearly() -> None:
    fleet = equal_fleet(granite(), 3, 0.6, WIFI)
    present, (first, device) = predicted_winner(fleet), next(iter(fleet.devices.items()))
    for speed, stays in (12_500, True), (40_000, False):
        faster = replace(fleet, devices={**fleet.devices, first: replace(device, mb_per_s=speed)})
        assert (plan(faster, first, present).primary == present.primary) == stays


@pytest.mark.parametrize("count", [2, 3, 4])
def test_a_small_model_on_a_cable_decodes_no_slower_than_on_one_device(count: int) -> None:
    fleet = equal_fleet(granite(), count, 1.4 / count, FleetLink(226, 115))
    devices = {
        node: replace(device, mb_per_s=13_300, row_mb_per_s=75_000, cut_us=500)
        for node, device in fleet.devices.items()
    }
    model, first = CostModel(fleet := replace(fleet, devices=devices)), min(devices)
    own = times(model, alone(first, fleet.demand.layers, fleet.demand.experts), first)
    assert times(model, stages(predicted_winner(fleet).primary), first).decode_ns <= own.decode_ns


@pytest.mark.parametrize("seed", range(sized(10, 20)))
def test_requests_are_priced_at_their_best_spread_over_route_and_replicas(seed: int) -> None:
    rng, fleet = Random(seed), equal_fleet(granite(), 4, 1.2, LAN)
    speeds = [3000, 6000, 11_400, 20_000]
    chosen = sorted(rng.choices(speeds, k=4), reverse=True)  # the holder coordinates best
    pairs = zip(fleet.devices.items(), chosen, strict=True)
    devices = {node: replace(device, mb_per_s=speed) for (node, device), speed in pairs}
    workload = WorkloadSummary(rng.choice([50, 2000]), 200, users := rng.randint(1, 6))
    model = CostModel(replace(fleet, devices=devices, workload=workload))
    holder, *replicas = devices
    routes = {node: alone(node, granite().layers, granite().experts) for node in devices}
    spreads = map(Counter, combinations_with_replacement(devices, users))
    best = min(max(times(model, routes[n], n, count) for n, count in s.items()) for s in spreads)
    pricing = Pricing(model)
    assert pricing.slowest(routes[holder][0], replicas) == best, f"{seed=}"


def test_a_pipeline_for_one_chat_fills_the_faster_device_first() -> None:
    demand, slow, fast = granite(), "a" * 16, "b" * 16
    lots = 22 * demand.experts
    speeds = {slow: 4000, fast: 8000}
    devices = {node: FleetDevice(lots * demand.lot_bytes, speed) for node, speed in speeds.items()}
    links = dict.fromkeys(permutations(devices), WIFI)
    layout = plan(Fleet(demand, devices, links, workload=WorkloadSummary(50, 500)), None)
    assert shares(layout.primary, demand.experts)[fast].bit_count() == lots
