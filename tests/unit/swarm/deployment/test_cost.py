"""The cost model against every choice of experts that there is, and its sanity."""

from dataclasses import replace
from itertools import combinations, pairwise, permutations
from operator import le
from random import Random
from statistics import mean

import pytest

from coeld.ids import ModelHash
from coeld.sizing.facts import CHUNK_TOKENS, LayerCache, ModelDemand
from coeld.swarm.deployment.cost import SUM_VALUE_COST, CostModel
from coeld.swarm.deployment.fleet import LAN, Fleet, FleetDevice, FleetLink
from coeld.swarm.deployment.price import times
from coeld.wire.layout import Block, alone
from lab.sizes import sized

LAYERS = 16
FIXED_NS = LAYERS * 6_000
"""A pass takes this with a `cut_us` of 60."""


def model(
    speeds, experts: int, used: int, link: FleetLink = LAN, memory: int = 0, **sizes
) -> CostModel:
    """Experts of a megabyte."""
    demand = ModelDemand(ModelHash("5e" * 32), "m", LAYERS, experts, 10**6, 0, used, 1024, **sizes)
    devices = {str(i): FleetDevice(memory, speed, cut_us=60) for i, speed in enumerate(speeds)}
    return CostModel(Fleet(demand, devices, dict.fromkeys(permutations(devices, 2), link)))


def group(*borders: int) -> tuple[Block, ...]:
    """Ranks that own the experts between these borders, in every layer."""
    ranges = enumerate(pairwise(borders))
    return tuple(Block(str(i), 0, LAYERS, a * LAYERS, b * LAYERS) for i, (a, b) in ranges)


def experts_ms(found: CostModel, stage) -> float:
    return found.stage(stage).experts / LAYERS / 1e6


@pytest.mark.parametrize("seed", range(sized(15, 30)))
def test_the_busiest_rank_is_as_in_the_mean_of_all_choices(seed: int) -> None:
    rng = Random(seed)
    speeds, used = rng.choices([2000, 3000, 4500], k=rng.randint(2, 5)), rng.choice([2, 4, 8, 12])
    borders = [0, *sorted(rng.sample(range(1, 12), len(speeds) - 1)), 12]

    def busiest_ms(chosen) -> float:
        counts = (sum(a <= expert < b for expert in chosen) for a, b in pairwise(borders))
        return max(count * 1000 / speed for count, speed in zip(counts, speeds, strict=True))

    exact = mean(map(busiest_ms, combinations(range(12), used)))
    assert experts_ms(model(speeds, 12, used), group(*borders)) == pytest.approx(exact, rel=0.08)


def test_the_busiest_of_equals_has_more_than_its_share_unless_replicas_or_stripes_help() -> None:
    quarters = group(0, 32, 64, 96, 128)
    assert 3.3 < experts_ms(model([1000] * 4, 128, 8), quarters) < 3.7
    assert 2 < experts_ms(model([1000] * 4, 128, 8, memory=10**10), quarters) < 2.5
    assert experts_ms(model([1000] * 4, 128, 8, stripes=4), quarters) == 2


@pytest.mark.parametrize(("ranks", "stripes"), [(1, 1), (2, 1), (4, 1), (4, 2)])
@pytest.mark.parametrize("exponent", [1, 3])
def test_a_token_waits_for_the_rank_with_the_most_misses(ranks, stripes, exponent) -> None:
    """With half of the experts in memory; one takes a millisecond to read and none to compute."""
    fleet = model(
        [10**6] * ranks, 128, 8, memory=LAYERS * 64 * 10**6 // ranks, stripes=stripes
    ).fleet
    disks = {node: replace(each, disk_mb_per_s=1000) for node, each in fleet.devices.items()}
    found = CostModel(replace(fleet, devices=disks, miss_exponent=exponent), offloading=True)
    rng = Random(0)

    def most_misses() -> int:
        parts = [s * 128 + expert for expert in rng.sample(range(128), 8) for s in range(stripes)]
        owners = [p * ranks // (128 * stripes) for p in parts if rng.random() < 0.5**exponent]
        return max(map(owners.count, range(ranks)))

    simulated_ms = mean(most_misses() for _ in range(3000)) / stripes
    stage = group(*range(0, 129, 128 // ranks))
    assert experts_ms(found, stage) == pytest.approx(simulated_ms, rel=0.08)


def test_of_a_dense_layer_the_slowest_rank_counts() -> None:
    assert experts_ms(model([4000, 1000], 8, 8), group(0, 6, 8)) == 2


def test_an_all_reduce_takes_half_a_round_trip_and_more_work_and_bytes_with_every_peer() -> None:
    found = model([4000] * 4, 1, 1)
    two, three, four = map(found.all_reduce, ("01", "012", "0123"))
    assert two == (150_000, 7_200, 15_127)
    assert three.work - two.work == four.work - three.work == 1800
    assert (four.latency, four.wire) == pytest.approx((two.latency, 3 * two.wire), abs=3)


def test_an_all_reduce_over_wifi_also_waits_for_the_lost_packets_of_every_pair() -> None:
    found = model([4000] * 4, 1, 1, FleetLink(4000, 30))
    two, four = (found.all_reduce(nodes).latency - 2_000_000 for nodes in ("01", "0123"))
    assert (two, four) == (184_000, 6 * 184_000)


@pytest.mark.parametrize(("window", "more_ns"), [(0, 24_000_000), (250, 6_000_000)])
def test_a_long_context_is_read_with_every_token_as_far_as_the_window(window, more_ns) -> None:
    short = model([4000], 1, 1, caches=(LayerCache(1, 6000, window, 0, 64),) * LAYERS)
    long = CostModel(short.fleet, context_tokens=1000)
    assert sum(long.stage(group(0, 1))) - sum(short.stage(group(0, 1))) == more_ns


def test_a_prompt_takes_as_long_in_fewer_bits_and_longer_for_its_attention() -> None:
    def prompt_ns(tokens: int, **sizes) -> int:
        return model([4000], 8, 8, **sizes).prompt_ns(alone("0", LAYERS, 8), "0", tokens)

    fixed_ns = 512 // CHUNK_TOKENS * FIXED_NS
    assert prompt_ns(512, expert_weights=2 * 10**6) - fixed_ns == 2 * (prompt_ns(512) - fixed_ns)
    caches = (LayerCache(1, 0, 0, 0, 125, 16),) * LAYERS
    short, long = (prompt_ns(n, caches=caches) - prompt_ns(n) for n in (512, 1024))
    assert (short, long) == (LAYERS * 512 * 86_400, 4 * short)
    assert 0 < prompt_ns(512, caches=caches, kv_bits=8) - prompt_ns(512) < short / 2


def test_two_carriers_of_a_shard_halve_its_attention_only_in_prefill() -> None:
    def attention_ns(carriers: int, rows: int) -> int:
        caches = (LayerCache(2, 2048, 0, 0, 256, 16, carriers=carriers),) * LAYERS
        found = model([4000] * 4, 8, 8, caches=caches, shards=8)
        return found.stage(group(0, 2, 4, 6, 8), rows, 8000).attention

    assert attention_ns(2, 256) == pytest.approx(attention_ns(1, 256) / 2, rel=0.01)
    assert attention_ns(2, 1) == attention_ns(1, 1)


def test_a_prompt_reads_a_lot_once_per_chunk_and_then_computes() -> None:
    found, route = model([4000], 8, 8), alone("0", LAYERS, 8)
    one, many, more = (found.prompt_ns(route, "0", rows) for rows in (1, 256, 512))
    assert one == FIXED_NS + (read_ns := LAYERS * 8 * 250_000)
    assert (many, more) == (256 // CHUNK_TOKENS * FIXED_NS + 32 * read_ns, 2 * many)


def test_a_pipeline_prefills_at_the_pace_of_its_longest_stage() -> None:
    found = model([4000] * 2, 8, 8)

    def prompt_ns(border: int) -> int:
        first, second = (
            Block("0", 0, border, 0, 8 * border),
            Block("1", border, LAYERS, 0, 8 * (LAYERS - border)),
        )
        return found.prompt_ns([(first,), (second,)], "0", 100 * CHUNK_TOKENS)

    assert prompt_ns(12) / prompt_ns(8) == pytest.approx(1.5, rel=0.02)


def test_the_sums_of_a_prompt_hide_behind_computing_unless_the_link_is_narrow() -> None:
    for link, hidden in ((LAN, True), (FleetLink(300, 11), False)):
        token, chunk = (
            model([4000] * 2, 8, 8, link).stage(group(0, 4, 8), n) for n in (1, CHUNK_TOKENS)
        )
        work_ns = 2 * LAYERS * (CHUNK_TOKENS - 1) * 1024 * SUM_VALUE_COST // 32
        assert (chunk.all_reduces == token.all_reduces + work_ns) == hidden


def test_the_work_of_a_call_counts_twice_at_the_caller_and_once_at_the_callee() -> None:
    base = model([4000] * 2, 8, 8)
    devices = {**base.devices, "0": replace(base.devices["0"], cut_us=360)}
    slow = CostModel(replace(base.fleet, devices=devices))
    for caller, callee, more_us in ("0", "1", 600), ("1", "0", 300):
        (stage,) = alone(callee, LAYERS, 8)
        assert slow.call_ns(stage, caller) - base.call_ns(stage, caller) == more_us * 1000


@pytest.mark.parametrize("seed", range(sized(8, 20)))
def test_a_step_is_a_token_for_one_request_and_never_shorter_for_more(seed: int) -> None:
    rng = Random(seed)
    costs = model(rng.choices([2000, 4000, 8000], k=4), 8, 2)
    route = [group(0, *sorted(rng.sample(range(1, 8), 3)), 8)] * rng.randint(1, 3)
    steps_ns = [costs.step_ns(route, "0", requests) for requests in range(1, 10)]
    assert steps_ns[0] == sum(costs.token(route, "0")), f"{seed=}"
    assert steps_ns == sorted(steps_ns), f"{seed=}"


@pytest.mark.parametrize("seed", range(sized(8, 20)))
def test_faster_devices_or_links_never_make_a_route_dearer(seed: int) -> None:
    rng = Random(seed)
    speeds, route = (
        rng.choices([2000, 4000, 8000], k=4),
        [group(0, *sorted(rng.sample(range(1, 8), 3)), 8)],
    )
    for better in model([2 * s for s in speeds], 8, 2), model(speeds, 8, 2, FleetLink(99, 300)):
        assert all(map(le, times(better, route, "0"), times(model(speeds, 8, 2), route, "0")))


def test_the_rows_of_a_small_batch_go_whole_to_every_peer() -> None:
    found, stage = model([4000] * 4, 8, 8), group(0, 2, 4, 6, 8)
    wire_ns = 2 * LAYERS * found.all_reduce("0123").wire
    one, three, few, prompt = (found.stage(stage, rows).all_reduces for rows in (1, 3, 15, 16))
    assert three - one > 2 * wire_ns
    assert prompt < few


def test_layers_with_two_shards_are_read_by_two_of_four_ranks() -> None:
    wide, narrow = LayerCache(4, 0, 0, 100, 0), LayerCache(2, 8, 0, 0, 1, matrix_width=1000)
    sizes = {"attention_bytes": 1000 * 1024, "shards": 4}

    def attention_ns(*caches: LayerCache) -> int:
        found = model([4000] * 4, 8, 8)
        demand = replace(found.demand, caches=caches * (LAYERS // 2), **sizes)
        return CostModel(replace(found.fleet, demand=demand)).stage(group(0, 2, 4, 6, 8)).attention

    assert attention_ns(wide, narrow) == pytest.approx(1.5 * attention_ns(wide, wide), rel=0.01)
