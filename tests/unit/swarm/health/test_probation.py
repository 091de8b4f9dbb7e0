"""A barred device is tested early only if the swarm needs it."""

import pytest

from coeld.swarm.events import EngineStopped, Tick
from coeld.swarm.sim.device import Spec
from coeld.wire.deaths import WorkItem
from coeld.wire.health import HealthTable, RelapseCause, RelapseRecord
from coeld.wire.ipc.node import RunSelfTest
from lab.simulation.simulated import World

DESKTOP, FAST_BOARD = Spec(10**9, 100_000), Spec(10**9, 90_000)
SLOW_BOARD, SMALL_BOARD = Spec(10**9, 1000), Spec(40_000_000, 1000)


@pytest.mark.parametrize(
    ("other", "cause", "is_tested"),
    [
        (FAST_BOARD, RelapseCause.DIED, False),
        (SLOW_BOARD, RelapseCause.DIED, True),
        (SLOW_BOARD, RelapseCause.WRONG, False),
        (SMALL_BOARD, RelapseCause.WRONG, True),
    ],
    ids=["spare", "wanted for speed", "miscomputing and fast", "miscomputing and needed"],
)
def test_speed_is_no_reason_to_test_a_miscomputing_device_early(other, cause, is_tested) -> None:
    world, tests = World(0, [DESKTOP, other]), []
    world.watchers.append(lambda _world, _device, effect: tests.append(type(effect) is RunSelfTest))
    world.start_all()
    world.run(10)
    desktop = world.device(0)
    desktop.node.health = HealthTable(desktop.id, 1.0, lambda: world.now)
    desktop.node.relapses.restore(RelapseRecord(1, cause.value), 0.0)
    desktop.node.relapses.add(cause, world.now)
    world.feed(desktop, Tick())
    world.run(50)
    assert any(tests) == is_tested
    assert desktop.id in desktop.node.health.excluded_coordinators()


def test_the_log_names_each_bar_once() -> None:
    world = World(0, [DESKTOP, FAST_BOARD])
    world.start_all()
    world.run(10)
    desktop = world.device(0)
    desktop.node.relapses.restore(RelapseRecord(1, "died"), 0.0)
    for number, wait_s in enumerate((1, 60, 1), 1):  # the second death falls into the first bar
        work = (WorkItem(number, 1, 0, 1, in_pass=True),)
        world.feed(desktop, EngineStopped(RelapseCause.DIED, work))
        world.run(wait_s)
    lines = [text for _at, _node, text in world.reports if "this device keeps failing" in text]
    assert [line.partition(": ")[2] for line in lines] == [
        "next test within 1 min",
        "next test within 4 min",
    ]
