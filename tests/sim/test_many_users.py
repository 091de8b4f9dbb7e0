"""The swarm grows with its users, and shrinks again."""

import pytest

from coeld.importing.sources.catalogue import lookup
from coeld.planning.fit import catalogue_demand
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, forecast
from coeld.swarm.deployment.triggers import DRIFT_S
from coeld.wire.layout import stages
from coeld.wire.workload import DEFAULT_WORKLOAD
from lab.simulation.crowds import CONFIG, planned_world, set_users, slowest_tokens_per_s
from lab.simulation.fleets import settle
from lab.simulation.simulated import World, unbroken

GRANITE, QWEN = "granite-3.1-1b-a400m", "qwen3-30b-a3b"
MOVE_S = DRIFT_S + 120
slow = pytest.mark.slow


def pis(model: str, count: int, waiting: int = 0) -> World:
    """Return a swarm that has settled for one user. The last few devices are still off."""
    world = planned_world(catalogue_demand(lookup(model)), f"{count}xraspberry-pi-5")
    for number in range(count - waiting):
        world.start(world.device(number))
    world.run(130)
    return settle(world)


def use(world: World, users: int) -> None:
    set_users(world, users)
    world.run(MOVE_S)
    settle(world)


def participants(world: World) -> set[str]:
    return {each.device for each in world.layout.participants}


def assert_steady(world: World) -> None:
    generation = world.layout.generation
    world.run(3 * DRIFT_S)
    assert {node.slots[0].placement.auction.best.generation for node in world.nodes()} == {
        generation
    }


@pytest.mark.parametrize(
    ("model", "count"),
    [
        (GRANITE, 10),
        pytest.param(GRANITE, 20, marks=slow),
        pytest.param(GRANITE, 64, marks=[slow, pytest.mark.full]),
        pytest.param(QWEN, 16, marks=slow),
        pytest.param(QWEN, 32, marks=slow),
    ],
)
def test_as_many_users_as_devices_get_the_planned_speed(model: str, count: int) -> None:
    world = pis(model, count)
    core, before = participants(world), slowest_tokens_per_s(world, count)
    use(world, count)
    world.run(5 * CONFIG.heartbeat_ms / 1000)  # loaded replicas announce themselves in heartbeats
    assert core < participants(world) == world.layout.holders | {*world.layout.replicas}
    usage = Workload(summary=DEFAULT_WORKLOAD._replace(users=count))
    planned = forecast(world.demand, read_fleet(f"{count}xraspberry-pi-5"), usage)
    speed = slowest_tokens_per_s(world, count)
    print(f"{before:.2f} tok/s, then {speed:.2f}; planned: {planned.user_tokens_per_s:.2f}")
    assert speed == pytest.approx(planned.user_tokens_per_s, rel=0.04)
    assert speed > 1.3 * before


@slow
def test_replicas_give_way_to_the_lone_users_layout_and_answer_meanwhile() -> None:
    world = pis(GRANITE, 12)
    shape, generation = [*map(len, stages(world.layout.primary))], world.layout.generation
    unbroken(world)
    use(world, 12)
    use(world, 1)
    assert [*map(len, stages(world.layout.primary))] == shape
    assert (len(participants(world)), world.layout.generation) == (8, generation + 2)
    assert_steady(world)


@slow
def test_a_long_pipeline_that_suits_a_lone_user_stays_until_the_next_round() -> None:
    world = pis(QWEN, 16)
    use(world, 16)
    use(world, 1)
    assert len(world.layout.holders) == 16
    world.leave(lost := world.device(15))
    world.run(130)
    assert (len(participants(settle(world))), {*world.layout.awaited} - {lost.id}) == (8, set())
    assert_steady(world)


@slow
def test_a_further_user_opens_no_round_unless_that_gains() -> None:
    world = pis(GRANITE, 10)
    set_users(world, 2)
    assert_steady(world)
    assert len(participants(world)) == 8


@slow
def test_a_device_that_joins_a_busy_swarm_takes_part_at_once() -> None:
    world = pis(GRANITE, 11, waiting=1)
    use(world, 16)
    world.start(last := world.device(10))
    world.run(130)
    assert last.id in settle(world).layout.replicas
