"""Feed-forward blocks of any width divide evenly among two, three and four devices."""

from math import ceil
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.errors import UnsupportedModel
from coeld.planning.shape import ShapeFile, parse_shape
from coeld.planning.toml_file import shipped
from coeld.sizing.facts import ModelDemand
from coeld.sizing.shares import carriers
from coeld.store.slices import Division, divide, shared_slice_count
from coeld.swarm.deployment.balance import ExpertChoice, busiest_ns
from coeld.swarm.deployment.partition import cut, lot_offsets

DEVICES = 2, 3, 4
SHAPES = {name: parse_shape(text, name) for name, text in shipped("shapes").items()}
DENSE = SHAPES["Qwen3-4B-Instruct-2507"]


def owners(demand: ModelDemand, devices: int) -> np.ndarray:
    """Returns the device of each lot, by layer and expert, as a layout divides them."""
    offsets = lot_offsets(demand, range(demand.layers))
    borders = cut(offsets, [offsets[-1] / devices] * devices, [offsets[-1]] * devices)
    return np.arange(devices).repeat(np.diff(borders)).reshape(demand.experts, -1).T


def busiest(owned: np.ndarray) -> np.ndarray:
    """Returns the most things that one device has, in each layer."""
    return np.array([np.bincount(layer).max() for layer in owned])


def blocks_of(shape: ShapeFile) -> list[int]:
    widths = shape.hidden, shape.expert_width, shape.shared_width, shape.dense_width
    return [block for block in (32, 128, 256) if not any(width % block for width in widths)]


@pytest.mark.parametrize("kind", ["Q4_0", "Q4_K"])
def test_any_dense_width_of_18_blocks_or_more_divides_evenly_in_every_layer(kind: str) -> None:
    for seed in range(100):
        rng, block = Random(seed), 256 if kind == "Q4_K" else 32
        blocks = 18 + seed if seed < 50 else rng.randrange(18, 2000)
        shape = replace(DENSE, layers=rng.randint(1, 80), expert_width=blocks * block)
        demand = shape.quantized_demand(kind)
        width = demand.expert_weights // (3 * shape.hidden)
        assert width % block == 0, seed
        assert 1 <= demand.experts * width / shape.expert_width <= 1.02, seed
        for devices in DEVICES:
            most = busiest(owners(demand, devices)).max()
            assert most <= 1.15 * demand.experts / devices, seed


@pytest.mark.parametrize("blocks", range(1, 18))
def test_a_narrower_width_divides_evenly_or_as_well_as_whole_blocks_can(blocks: int) -> None:
    parts, width, _ = divide(replace(DENSE, expert_width=256 * blocks), 256)
    assert parts * width == 256 * blocks
    for devices in DEVICES:
        limit = max(1.15 * blocks / devices, ceil(blocks / devices))
        assert ceil(parts / devices) * width <= 256 * limit


def test_slices_are_few_and_padded_only_where_that_is_faster() -> None:
    cases = {(8192, 256): (8, 1024), (9728, 256): (19, 512), (9216, 256): (12, 768)}
    cases |= {(11008, 256): (43, 256), (283 * 32, 32): (11, 832)}
    for (width, block), expected in cases.items():
        assert divide(replace(DENSE, expert_width=width), block) == Division(*expected)


def test_slices_that_are_asked_for_are_never_padded() -> None:
    assert divide(DENSE, 256, 38) == Division(38, 256)
    with pytest.raises(UnsupportedModel, match="Take one of 1, 2, 19, 38, or"):
        divide(DENSE, 256, 8)


@pytest.mark.parametrize("blocks", [8, 11, 12, 14, 15, *range(18, 33)])
def test_attention_divides_as_evenly_as_the_slices_that_carry_it(blocks: int) -> None:
    demand = replace(DENSE, expert_width=256 * blocks).quantized_demand("Q4_K", blocks)
    lots = np.array([carriers(layer, demand.experts, 8) for layer in range(demand.layers)])
    two, three, four = (
        busiest(np.take_along_axis(owners(demand, devices), lots, axis=1)) for devices in DEVICES
    )
    assert (two.max(), four.max()) == (4, 2)
    assert np.median(three) == 3


@pytest.mark.parametrize("name", SHAPES)
def test_every_shipped_shape_divides_evenly_unless_its_experts_are_too_narrow(name: str) -> None:
    shape = SHAPES[name]
    for block in blocks_of(shape):
        found = divide(shape, block)
        assert found.neurons == shape.expert_width
        choice = ExpertChoice(found.parts, shape.experts, shape.top_k)
        for devices in DEVICES:
            mean_ns = 1000 * found.parts * shape.top_k / devices
            excess = busiest_ns(choice, [1 / devices] * devices, [1000] * devices) / mean_ns
            if shape.experts == 1 or shape.expert_width >= 1024:
                # These choose only 4 experts, and their widths make 6 stripes.
                has_few_parts = name.startswith(("gpt-oss", "LFM2.5-24B"))
                assert excess <= (1.2 if has_few_parts else 1.15), (block, devices)
        for width in shape.shared_width, shape.dense_width:
            parts = width and shared_slice_count(width, block)
            assert not width or Division(parts, width // parts).even or parts == width // block
