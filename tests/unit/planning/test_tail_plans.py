"""Plans of Gemma 4 E2B, whose last layers are wider, share KV caches, and see no prompts."""

from dataclasses import replace
from random import Random

import pytest

from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, forecast, node_of
from coeld.sizing.context import request_sizes
from coeld.sizing.sections import prefill_work
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, FleetDevice
from coeld.swarm.deployment.planner import plan
from coeld.wire.layout import Block, Standing, alone
from tests.harness.shapes import shape

E2B = shape("Gemma-4-E2B").quantized_demand("Q4_0")
PI, ME = FleetDevice(6 * 10**9, 11_400, 134_000), node_of(0)
ALONE = alone(ME, E2B.layers, E2B.experts)
FRONT_WEIGHTS = 1536 * (15 * 3 * 6144 + 18 * (12 * 256 + 3 * 512))


def costs(**changes) -> CostModel:
    return CostModel(Fleet(E2B, {ME: replace(PI, **changes)}))


def test_it_fits_a_board_of_4_gb_with_32000_tokens() -> None:
    found = forecast(E2B, read_fleet("1xraspberry-pi-5-4gb"), Workload(context_tokens=32_000))
    assert (found.fits, found.request_tokens >= 32_000) == (True, True)
    assert request_sizes(E2B)[0] == 3 * 2 * 512 * 2


def test_a_prompt_costs_only_the_layers_before_the_tail() -> None:
    assert prefill_work(E2B, 0, 1) == pytest.approx(FRONT_WEIGHTS, rel=1e-3)
    weights_ns = 128 * FRONT_WEIGHTS * 1000 / PI.row_mb_per_s
    assert weights_ns < costs().prompt_ns(ALONE, ME, 128) < 1.1 * weights_ns


def test_a_layer_of_the_tail_has_twice_the_experts() -> None:
    first, last = (costs().stage((Block(ME, a, b, 0, 8 * (b - a)),)) for a, b in ((0, 1), (13, 35)))
    assert last.experts == pytest.approx((2 + 2 * 20) * first.experts, rel=1e-3)


def test_a_card_delays_each_token_but_only_the_first_chunk_of_a_prompt() -> None:
    card, token_ns = costs(disk_mb_per_s=80), 3 * 650_000
    assert card.token(ALONE, ME).table == token_ns
    assert card.prompt_ns(ALONE, ME, 1024) - costs().prompt_ns(ALONE, ME, 1024) == 128 * token_ns
    assert costs(disk_mb_per_s=8).prompt_ns(ALONE, ME, 1024) > 1024 * 10 * token_ns


@pytest.mark.parametrize("seed", range(6))
def test_no_stage_or_standby_parts_the_tail_from_its_sources(seed: int) -> None:
    rng, ungrouped = Random(seed), replace(PI, standing=Standing.UNMEASURED)
    sizes = [rng.choice((400, 700, 1200)) * 10**6 for _ in range(4)]
    devices = {node_of(at): replace(ungrouped, memory_bytes=n) for at, n in enumerate(sizes)}
    layout = plan(Fleet(E2B, devices), ME)
    assert max(block.first for each in (layout.primary, *layout.standby) for block in each) <= 13
