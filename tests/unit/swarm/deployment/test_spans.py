"""The cheapest route against trying all, prompts along it, blocks of layers."""

from random import Random

import pytest

from coeld.common.facts import ModelDemand
from coeld.common.ids import ModelHash, NodeId
from coeld.common.routes import Span
from coeld.swarm.deployment.cost import (
    CHUNK_ROWS,
    LAN,
    CostModel,
    Device,
    Link,
)
from coeld.swarm.deployment.placing import blocks, cache_bytes, completed, layers_with_caches
from coeld.swarm.deployment.routing import GAIN_PERCENT, cheapest_route, spans_of
from coeld.swarm.deployment.ways import Way, Ways

WIFI = Link(4000, 30)


def priced(speeds: list[int], links: list[Link], layers: int = 12, lot: int = 500_000) -> CostModel:
    """`links[i]`: how device i is reached, by anybody."""
    demand = ModelDemand(
        ModelHash("5e" * 32),
        "m",
        layers,
        8,
        lot,
        layers * 10**6,
        hidden=1024,
        kv_bytes_per_token=layers * 1000,
    )
    devices = [Device(NodeId(f"{i:016x}"), 10**9, speed) for i, speed in enumerate(speeds)]
    return CostModel(demand, devices, [links] * len(devices))


def test_runs_are_maximal() -> None:
    assert spans_of([(0, 1), (1, 1), (2, 0), (4, 0), (5, 0)]) == [
        Span(1, 0, 2),
        Span(0, 2, 3),
        Span(0, 4, 6),
    ]


def flow_shop(stages: list[int], chunks: int) -> int:
    """When the last chunk leaves the last stage, each stage taking one after the other."""
    free = [0] * len(stages)
    for _ in range(chunks):
        done = 0
        for number, takes in enumerate(stages):
            done = free[number] = max(done, free[number]) + takes
    return free[-1]


@pytest.mark.parametrize("chunks", [1, 2, 5])
def test_a_long_prompt_is_at_several_devices_at_once(chunks: int) -> None:
    model = priced([4000, 2000, 4000], [LAN] * 3)
    sites = [0] * 5 + [1] * 4 + [2] * 3
    ways, route = Ways(model, [[0b111] * 8] * 12), tuple(spans_of(enumerate(sites)))
    stages = []
    for span in route:
        read_ns = model.devices[span.device].read_ns
        one = read_ns(10**6, CHUNK_ROWS) + read_ns(8 * model.demand.lot_bytes, CHUNK_ROWS)
        stages.append(len(span.layers) * one + model.reach_ns(0, span.device, CHUNK_ROWS))
    took_ns = ways.prompt_ns(Way(0, route), chunks * CHUNK_ROWS)
    assert took_ns == flow_shop(stages, chunks)
    alone = ways.prompt_ns(Way(0, (Span(0, 0, 12),)), chunks * CHUNK_ROWS)
    assert (took_ns < alone) == (chunks > 2), "several devices are worth their hops"


def all_ways(asker: int, layers: int, here: set[int], spans: list[Span]) -> list[list[Span]]:
    """Every way from the first layer to the last, step by step."""
    done: list[list[Span]] = []
    under_way: list[list[Span]] = [[]]
    while under_way:
        path = under_way.pop()
        at = path[-1].stop if path else 0
        if at == layers:
            done.append(path)
            continue
        steps = [span for span in spans if span.first == at]
        if at in here:
            steps.append(Span(asker, at, at + 1))
        under_way += [[*path, step] for step in steps]
    return done


@pytest.mark.parametrize("seed", range(40))
def test_the_way_is_as_cheap_as_the_cheapest_of_all(seed: int) -> None:
    rng = Random(seed)
    links = rng.choices([LAN, WIFI, Link(20_000, 2)], k=3)
    model = priced(rng.choices([1000, 4000, 16_000], k=3), links, layers=6)
    here = {layer for layer in range(6) if rng.random() < 0.5}
    spans = [Span(rng.choice([1, 2]), a, b) for a in range(6) for b in range(a + 1, 7)]
    spans = [span for span in spans if rng.random() < 0.6]

    def price(path: list[Span]) -> int:
        layers = [(layer, step.device) for step in path for layer in range(step.first, step.stop)]
        return sum(
            sum(model.whole(span.device, len(span.layers)))
            + (model.reach_ns(0, span.device) if span.device else 0)
            for span in spans_of(layers)
        )

    possible = all_ways(0, 6, here, spans)
    if not possible:
        return
    found = cheapest_route(model, 0, here, spans)
    assert price(found) == min(map(price, possible)), f"seed={seed}"
    before = rng.choice(possible)
    route = spans_of(
        (layer, step.device) for step in before for layer in range(step.first, step.stop)
    )
    kept = cheapest_route(model, 0, here, spans, before=route)
    if kept == route:
        assert price(kept) * (100 - GAIN_PERCENT) <= price(found) * 100
    else:
        assert kept == found


def test_a_way_that_is_no_longer_served_is_not_kept() -> None:
    model = priced([1000, 4000, 4000], [LAN] * 3, layers=4)
    served = [Span(1, 0, 2), Span(1, 2, 4), Span(2, 0, 4)]

    def route(*before: Span) -> list[Span]:
        return cheapest_route(model, 0, (), served, before=before)

    one, two = Span(1, 0, 4), Span(2, 0, 4)
    assert route() == [one]
    assert route(two) == [two]
    assert route(Span(2, 0, 2), Span(1, 2, 4)) == [one], "no span of that device ends there"
    assert route(Span(-1, 0, 4)) == [one]


def test_who_has_come_to_hold_everything_calls_no_equal_any_more() -> None:
    model, there = priced([1000, 1000], [LAN] * 2), [Span(1, 0, 12)]
    assert cheapest_route(model, 0, range(12), there, before=there) == [Span(0, 0, 12)]


def test_a_way_avoids_whom_it_should_unless_there_is_nobody_else() -> None:
    model = priced([1000, 9000, 4000], [LAN] * 3, layers=2)
    spans = [Span(1, 0, 1), Span(2, 0, 1), Span(1, 1, 2)]
    assert cheapest_route(model, 0, (), spans) == [Span(1, 0, 2)]
    assert cheapest_route(model, 0, (), spans, avoid={1}) == [Span(2, 0, 1), Span(1, 1, 2)]


def test_layers_that_nobody_serves_as_a_span_are_run_here() -> None:
    model = priced([1000, 9000], [LAN] * 2, layers=4)
    assert cheapest_route(model, 0, (), [Span(1, 1, 3)]) == [
        Span(0, 0, 1),
        Span(1, 1, 3),
        Span(0, 3, 4),
    ]


def test_caches_beyond_that_of_one_decoder_need_room() -> None:
    demand = priced([1, 1], [LAN, LAN]).demand
    one = demand.kv_bytes_per_token * 2048
    assert cache_bytes(demand, 4, 3) == 0, "a third of the layers for three who ask"
    assert cache_bytes(demand, 12, 3) == 2 * one
    layer_bytes = demand.experts * demand.lot_bytes
    assert layers_with_caches(demand, 12 * layer_bytes + 2 * one, 3) == 12
    assert layers_with_caches(demand, 12 * layer_bytes + 2 * one - 1, 3) == 11
    assert layers_with_caches(demand, 4 * layer_bytes, 3) == 4
    assert layers_with_caches(demand, layer_bytes - 1, 3) == 0


@pytest.mark.parametrize("seed", range(40))
def test_blocks_are_consecutive_and_fit(seed: int) -> None:
    rng = Random(seed)
    count = rng.randint(1, 6)
    layers = rng.randint(count, 30)
    rooms = [rng.randint(0, layers) for _ in range(count - 1)]
    rooms.append(max(layers - sum(rooms), rng.randint(0, layers)))
    model = priced(rng.choices([1000, 4000], k=count), rng.choices([LAN, WIFI], k=count), layers)
    order = rng.sample(range(count), count)
    placed = blocks(model, rooms, order)
    assert len(placed) == layers
    found = spans_of(enumerate(placed))
    assert len({span.device for span in found}) == len(found), f"seed={seed}: one block each"
    assert all(len(span.layers) <= rooms[span.device] for span in found)
    assert [order[span.device] for span in found] == sorted(order[span.device] for span in found)


def test_equal_devices_share_equally_unless_a_hop_is_dear() -> None:
    rooms, order = [12, 12, 12], [0, 1, 2]
    near = blocks(priced([4000] * 3, [Link(100, 110)] * 3, lot=10**6), rooms, order)
    far = blocks(priced([4000] * 3, [Link(20_000, 2)] * 3, lot=10**6), rooms, order)
    assert [len(span.layers) for span in spans_of(enumerate(near))] == [4, 4, 4]
    assert [len(span.layers) for span in spans_of(enumerate(far))] == [12]


def test_the_faster_device_takes_what_it_can() -> None:
    placed = blocks(priced([4000, 8000], [LAN, LAN]), [12, 9], [0, 1])
    assert [placed.count(site) for site in (0, 1)] == [3, 9]


def test_holes_go_to_a_neighbour_among_equals_and_to_a_faster_one_at_once() -> None:
    served = [0, 0, 0, None, None, 1, 1, 1, 1, 1, 1, 1]
    model = priced([4000, 4000, 4000], [LAN] * 3)
    assert completed(model, served, [4, 8, 9], [1] * 12, [2] * 12) == [0, 0, 0, 0, 1] + [1] * 7
    fast = priced([4000, 4000, 90_000], [LAN] * 3, lot=10**7)
    assert completed(fast, served, [4, 8, 9], [1] * 12, [0] * 12) == [0, 0, 0, 2, 2] + [1] * 7
    assert completed(model, served, [4, 7, 0], [1] * 12, [2] * 12) is None
