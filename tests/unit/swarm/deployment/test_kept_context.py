"""The context of the layouts that follow each other while a device is away."""

from dataclasses import replace

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_demand
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, node_of, planned_fleet
from coeld.swarm.deployment.fleet import Fleet
from coeld.swarm.deployment.planner import plan
from coeld.wire.layout import Layout, Standing, decode_layout

LOST = node_of(3)


@pytest.fixture(scope="module")
def four() -> Fleet:
    demand = catalogue_demand(lookup("qwen3-30b-a3b-instruct-2507"))
    return planned_fleet(demand, read_fleet("4xraspberry-pi-5"), Workload())


@pytest.fixture(scope="module")
def whole(four) -> Layout:
    return plan(four, None)


def three(four: Fleet, **changes) -> Fleet:
    devices = {n: replace(each, **changes) for n, each in four.devices.items() if n != LOST}
    return replace(four, devices=devices)


def test_it_stays_through_all_rounds_until_the_device_is_back(four, whole) -> None:
    assert plan(three(four), None).context_tokens[1] < whole.context_tokens[1] // 2
    unmeasured = replace(four.devices[LOST], standing=Standing.UNMEASURED)
    layout = whole
    for fleet in (
        three(four),
        three(four),
        replace(four, devices={**four.devices, LOST: unmeasured}),
    ):
        layout = decode_layout(plan(fleet, None, layout).data, four.demand.layers, whole.experts)
        assert layout.context_tokens >= whole.context_tokens
        assert layout.awaited == (LOST,) or LOST in layout.holders
    back = plan(four, None, layout)
    assert (back.context_tokens, back.awaited) == (whole.context_tokens, ())


def test_survivors_that_may_not_offload_offer_what_they_can_hold(four, whole) -> None:
    fleet = three(four, disk_bytes=0)
    layout = plan(fleet, None, whole)
    assert layout.context_tokens == plan(fleet, None).context_tokens


def test_a_new_board_ends_the_wait_only_if_it_has_as_much_memory(four, whole) -> None:
    away, board = plan(three(four), None, whole), four.devices[LOST]
    for new, awaited in (board, ()), (replace(board, memory_bytes=10**8), (LOST,)):
        fleet = replace(four, devices={**three(four).devices, node_of(4): new})
        layout = plan(fleet, None, away)
        assert (layout.context_tokens, layout.awaited) == (whole.context_tokens, awaited)
