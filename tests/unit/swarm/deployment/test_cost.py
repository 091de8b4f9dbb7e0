"""The price list against every choice of experts that there is, and its sanity."""

from dataclasses import replace
from itertools import combinations
from random import Random
from statistics import mean

import pytest

from coeld.common.facts import ModelDemand
from coeld.common.ids import ModelHash, NodeId
from coeld.common.routes import Span
from coeld.common.shares import balanced
from coeld.swarm.deployment.cost import CHUNK_ROWS, LAN, CostModel, Device, Link
from coeld.swarm.deployment.ways import Way, Ways

LAYERS = 16
HERE = Way(0, (Span(0, 0, LAYERS),))


def ways(speeds: list[int], layer: list[int], used: int, link: Link = LAN) -> Ways:
    """Experts of a megabyte, held alike in all layers."""
    demand = ModelDemand(ModelHash("5e" * 32), "m", LAYERS, len(layer), 10**6, 0, used, 1024)
    devices = [Device(NodeId(f"{i:016x}"), 0, speed, cut_us=60) for i, speed in enumerate(speeds)]
    return Ways(CostModel(demand, devices, [[link] * 8] * 8), [layer] * LAYERS)


def experts_ms(found: Ways) -> float:
    """Of a layer in step."""
    return found.token(found.led(0, found.holders)).experts / LAYERS / 1e6


@pytest.mark.parametrize("seed", range(30))
def test_the_busiest_device_is_as_in_the_mean_of_all_choices(seed: int) -> None:
    rng = Random(seed)
    speeds, used = rng.choices([2000, 3000, 4500], k=rng.randint(2, 5)), rng.choice([2, 4, 8, 12])
    places = range(len(speeds))
    layer = [sum(1 << d for d in rng.sample(places, rng.randint(1, 2))) for _ in range(12)]
    deals = (balanced(chosen, speeds) for chosen in combinations(layer, used))
    exact = mean(max(deal.count(d) * 1000 / speeds[d] for d in places) for deal in deals)
    assert experts_ms(ways(speeds, layer, used)) == pytest.approx(exact, rel=0.06)


def test_the_busiest_of_equals_has_more_than_its_share_unless_replicas_even_it_out() -> None:
    assert 3.3 < experts_ms(ways([1000] * 4, [1, 2, 4, 8] * 32, 8)) < 3.7
    assert experts_ms(ways([1000] * 4, [15] * 128, 8)) == 2


def test_of_a_dense_layer_the_slowest_device_counts_and_nothing_is_random() -> None:
    assert experts_ms(ways([4000, 1000], [1] * 6 + [2] * 2, 8)) == 2


def test_an_exchange_takes_what_was_measured_and_more_with_every_peer() -> None:
    model = ways([4000] * 4, [1], 1).model
    two, four = model.exchange((0, 1)), model.exchange(range(4))
    assert sum(two) == pytest.approx(180_000, rel=0.06)
    assert four == pytest.approx((two.latency, 3 * two.work, 3 * two.wire), abs=3)


def test_a_long_context_is_read_with_every_token() -> None:
    short = ways([4000], [1], 1).model
    demand = replace(short.demand, kv_bytes_per_token=100_000)
    long = CostModel(demand, short.devices, short.links, context_tokens=1000)
    assert sum(long.whole(0, LAYERS)) - sum(short.whole(0, LAYERS)) == 25_000_000


def test_a_prompt_reads_a_lot_once_per_chunk_and_then_computes() -> None:
    one, many, more = (ways([4000], [1] * 8, 8).prompt_ns(HERE, rows) for rows in (1, 256, 512))
    assert one == LAYERS * 8 * 250_000
    assert (many, more) == (32 * one, 64 * one)


def test_the_rows_of_a_prompt_hide_behind_computing_unless_the_link_is_narrow() -> None:
    for link, hidden in ((LAN, True), (Link(300, 11), False)):
        found = ways([4000] * 2, [1, 2] * 4, 8, link)
        (token,), (chunk,) = (found.stages(found.led(0, [1]), rows) for rows in (1, CHUNK_ROWS))
        assert (chunk.exchanges == token.exchanges) == hidden


@pytest.mark.parametrize("seed", range(20))
def test_faster_devices_or_links_never_make_a_way_dearer(seed: int) -> None:
    rng = Random(seed)
    speeds, layer = rng.choices([2000, 4000, 8000], k=4), rng.choices(range(1, 16), k=8)
    base = ways(speeds, layer, 2)
    for better in (ways([2 * s for s in speeds], layer, 2), ways(speeds, layer, 2, Link(99, 300))):
        for way in (HERE, base.led(0, range(4))):
            assert better.price_ns(way) <= base.price_ns(way)
