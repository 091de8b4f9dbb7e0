"""Every member's verdict names a wrong clock, and steady clocks cause no gossip."""

from collections.abc import Sequence
from random import Random

import pytest

from coeld.ids import NodeId
from coeld.swarm.events import ClockRead
from coeld.swarm.perception.clocks import TOLERANCE_S, Clocks
from coeld.swarm.perception.neighbours import NEIGHBOURS_MAX
from coeld.swarm.sim.world import World
from lab.simulation.fleets import granite, spec, started
from tests.harness.verdicts import ATTIC, GARAGE, KITCHEN, UNCOVERED, verdict_of

DAY_S = 86_400
MANY = [-DAY_S] + [0] * (NEIGHBOURS_MAX + 2)
"""Some of these devices do not hear the first."""


def swarm_of(count: int) -> World:
    return started(0, granite(), [spec(granite(), 1.2)] * count)


def run_with(world: World, errors_s: Sequence[float], samples: int = 4) -> None:
    for _ in range(samples):
        for device, error_s in zip(world.up(), errors_s, strict=True):
            world.feed(device, ClockRead(1_800_000_000 + world.now + error_s))
        world.run(2)


def assert_all_show(world: World, leads_s: Sequence[int]) -> None:
    expected = {device.id: lead_s for device, lead_s in zip(world.up(), leads_s, strict=True)}
    for device in world.up():
        members = (one for one in device.node.status().members if one.is_present)
        assert {one.node: one.clock_ahead_s for one in members} == pytest.approx(expected, abs=2)


@pytest.mark.parametrize(
    ("errors_s", "leads_s"),
    [
        ([0, 500], [0, 0]),
        ([0, -DAY_S], [DAY_S, -DAY_S]),
        ([0, 0, 700], [0, 0, 700]),
        ([-DAY_S, 0, 0, 0, DAY_S], [-DAY_S, 0, 0, 0, DAY_S]),
        pytest.param(MANY, MANY, marks=pytest.mark.slow),
    ],
)
def test_all_members_learn_of_a_wrong_clock_and_of_its_correction(errors_s, leads_s) -> None:
    world = swarm_of(len(errors_s))
    run_with(world, errors_s)
    assert_all_show(world, leads_s)
    run_with(world, right := [0] * len(errors_s))
    assert_all_show(world, right)


def test_a_member_that_has_gone_no_longer_counts() -> None:
    world = swarm_of(2)
    run_with(world, [0, DAY_S])
    world.crash(world.up()[1])
    run_with(world, [0], samples=6)
    assert_all_show(world, [0])


def test_a_device_that_has_slept_does_not_blame_its_clock() -> None:
    clocks = Clocks(kept_s=6)
    clocks.read(1_800_000_000, now=10)
    clocks.hear(NodeId("a" * 16), 1_800_000_001, now=11)
    clocks.read(1_800_000_002 + DAY_S, now=12)
    assert clocks.ahead_s == 0


def test_right_wrong_and_borderline_clocks_cause_no_gossip() -> None:
    world, rng = swarm_of(5), Random(0)
    run_with(world, errors_s := [0, 0, 0, -DAY_S, TOLERANCE_S + 5])
    before = [device.node.perception.me.seq for device in world.up()]
    for _ in range(30):
        run_with(world, [each + rng.uniform(-20, 20) for each in errors_s], samples=1)
    assert [device.node.perception.me.seq for device in world.up()] == before


@pytest.mark.parametrize(
    ("leads_s", "said"),
    [
        ((-20 * DAY_S, 0, 0), "The clock of kitchen is 20 days behind the others: run "),
        ((0, 7300, 0), "The clock of attic is 2 h ahead of the others: run "),
        ((None, 900, -900), "The clocks of attic and garage differ by 15 min: run "),
        ((None, 0, 900), ""),  # the other one's record is still on its way
        ((0, 0, 0), ""),
    ],
)
@pytest.mark.parametrize(("changes", "state"), [({}, "ready"), (UNCOVERED, "starting")])
def test_the_verdict_blames_only_a_minority(leads_s, said: str, changes, state: str) -> None:
    rows = zip((KITCHEN, ATTIC, GARAGE), leads_s, strict=True)
    members = [one | {"clock_ahead_s": lead_s} for one, lead_s in rows if lead_s is not None]
    verdict = verdict_of(changes | {"node.members": members, "network.members": []})
    assert verdict.state == state
    assert said in verdict.summary
    assert ("clock" in verdict.summary) == bool(said)
