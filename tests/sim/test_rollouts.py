"""A new version of a model in whole swarms: answers end where they began, and all go over."""

from collections.abc import Callable
from dataclasses import replace
from functools import reduce
from operator import or_
from random import Random

import pytest

from coeld.ids import ModelHash
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotForm
from coeld.swarm.events import Effect, OpenVersion
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from coeld.wire.ipc.node import LoadLots, SetRoutes
from coeld.wire.rollout import RolloutProgress
from lab.simulation.simulated import Device, Request, World
from tests.harness.seeds import seeds

OLD = replace(MODEL, layers=12)
NEW = replace(OLD, model=ModelHash("7a" * 32), version=2)
REQUANTIZABLE = [
    replace(each, requantized_lot_bytes=200_000, requantize_order=tuple(range(OLD.layers)))
    for each in (OLD, NEW)
]
WHOLE = 12 * 8
STEP_S = 0.05
GAP_S_MAX = 3.0


def swarm(seed: int, rooms: list[int]) -> World:
    """A swarm at rest on the old version, each device with room for so many lots."""
    specs = [Spec(OLD.trunk_bytes + room * OLD.lot_bytes) for room in rooms]
    world = World(seed, specs, OLD)
    world.watchers.append(checkers.safety)
    world.watchers.append(nobody_is_left_alone)
    world.start_all()
    world.run(6)
    return world


def nobody_is_left_alone(world: World, _device: Device, effect: Effect) -> None:
    """All let the old version go only when no answer needs it any more."""
    if isinstance(effect, OpenVersion):
        asked = [device.id for device in world.up() if device.requests]
        assert not asked, f"{asked} still answer with the old version"


def answers(world: World, device: Device) -> bool:
    """Would a request at this device be answered now?"""
    if device.node is None or device.demand is None or device.refusal:
        return False
    same = (other.serving for other in world.up() if other.demand is device.demand)
    return reduce(or_, same) == device.demand.all_lots


def everywhere(world: World, new: ModelDemand = NEW) -> None:
    for device in world.up():
        world.release(device, new, RolloutProgress.READY)


def over(world: World, new: ModelDemand = NEW) -> bool:
    return all(d.demand is new and answers(world, d) for d in world.up())


def follow(
    world: World, rng: Random, done: Callable[[], bool], limit_s: float = 40.0
) -> tuple[list[Request], float]:
    """Ask at random until `done`: what was asked, and for how long nobody could answer."""
    asked, gap_s, start = [], 0.0, world.now
    while not done():
        assert world.now - start < limit_s, f"not over after {limit_s} s"
        if rng.random() < 0.2:
            asked.append(world.ask(rng.choice(world.up()), rng.uniform(0.1, 3)))
        busy = any(device.requests or answers(world, device) for device in world.up())
        gap_s += STEP_S * (not busy)
        world.run(STEP_S)
    world.run(4)
    return asked, gap_s


def ended(world: World) -> None:
    """Everything is as if there had never been an older version."""
    world.demand = NEW
    world.run(6)
    assert over(world)
    checkers.at_rest(world)


@pytest.mark.parametrize("seed", seeds(range(10)))
def test_answers_end_on_the_old_version_and_the_gap_is_short(seed: int) -> None:
    rng = Random(seed)
    rooms = [rng.randint(40, 47) for _ in range(3)] if seed % 2 else [WHOLE + 4, 30, WHOLE + 4]
    world = swarm(seed, rng.sample(rooms, len(rooms)))
    running = [world.ask(device, rng.uniform(2, 5)) for device in world.up()]
    everywhere(world)
    asked, gap_s = follow(world, rng, lambda: over(world))
    assert 0 < gap_s <= GAP_S_MAX, f"{seed=}: a gap of {gap_s:.2f} s"
    kept = [request for request in running + asked if request.model]
    assert {request.outcome for request in kept} == {"done"}, f"{seed=}"
    assert all(request.model == OLD.model for request in running)
    assert world.ask(world.device(0), 1).model == NEW.model
    ended(world)


@pytest.mark.parametrize("seed", seeds(range(6)))
def test_a_swarm_whose_layers_are_requantized_goes_over_as_well(seed: int) -> None:
    rng = Random(seed)
    old, new = REQUANTIZABLE
    specs = [Spec(old.trunk_bytes + rng.randint(24, 30) * old.lot_bytes) for _ in range(3)]
    world = World(seed, specs, old, NodeConfig(requantize=True))
    world.watchers.append(checkers.safety)
    world.start_all()
    world.run(8)
    assert world.layout.requantized, f"seed={seed}"
    everywhere(world, new)
    follow(world, rng, lambda: over(world, new))
    assert world.layout.requantized


@pytest.mark.parametrize("seed", seeds(range(0, 12, 2)))
def test_crashes_in_the_middle_of_a_rollout_end_on_the_new_version(seed: int) -> None:
    rng = Random(seed)
    world = swarm(seed, [rng.randint(40, 100) for _ in range(rng.randint(3, 5))])
    world.watchers.remove(nobody_is_left_alone)  # by who goes over, not by who crashes
    everywhere(world)
    for _ in range(4):
        until = world.now + rng.uniform(0, 2)
        follow(world, rng, lambda until=until: world.now >= until)
        victim = rng.choice(world.up())
        if rng.random() < 0.5:
            world.crash_engine(victim, restart_after_s=rng.uniform(0.2, 2))
        else:
            world.crash(victim, noticed=rng.random() < 0.5)
            world.run(rng.uniform(0, 5))
            world.start(victim)
    world.run(60)
    ended(world)


def test_a_lossy_network_ends_on_the_new_version_too() -> None:
    world = swarm(3, [WHOLE + 4, WHOLE + 4, 50, 50])
    world.network.loss, world.network.repeat, world.network.slow = 0.1, 0.1, 0.05
    everywhere(world)
    follow(world, Random(3), lambda: over(world), limit_s=60)
    world.network.loss = world.network.slow = 0.0
    ended(world)


def test_nobody_goes_over_while_somebody_fetches() -> None:
    world = swarm(1, [60, 60, 60])
    everywhere(world)
    world.release(world.device(2), NEW, RolloutProgress.FETCHING)
    world.run(20)
    assert over(world, OLD)
    world.release(world.device(2), NEW, RolloutProgress.READY)
    world.run(10)
    ended(world)


def test_who_opens_the_new_version_sooner_waits_for_the_rest_and_misses_no_memory() -> None:
    world = World(1, [Spec(OLD.trunk_bytes + 40 * OLD.lot_bytes)] * 3, OLD)
    world.device(1).open_s, world.device(2).open_s = 3, 8
    world.start_all()
    world.run(6)
    missed = []
    world.watchers.append(
        lambda _world, _device, effect: missed.extend(
            [effect.table.missing_bytes] if isinstance(effect, SetRoutes) else []
        )
    )
    everywhere(world)
    follow(world, Random(1), lambda: over(world))
    assert set(missed) == {0}
    world.crash(world.device(2))
    world.run(8)
    assert missed[-1] == 16 * NEW.lot_bytes, "memory that is missing is told all the same"


def test_nobody_requantizes_layers_while_a_device_still_opens_the_new_version() -> None:
    """Who has waited for it is answered with all of its bits."""
    old, new = REQUANTIZABLE
    specs = [Spec(old.trunk_bytes + 40 * old.lot_bytes)] * 3
    world = World(1, specs, old, NodeConfig(requantize=True))
    world.device(2).open_s = 6
    requantized = []
    world.watchers.append(
        lambda _world, _device, effect: requantized.extend(
            [effect] if isinstance(effect, LoadLots) and effect.form is LotForm.REQUANTIZED else []
        )
    )
    world.start_all()
    world.run(6)
    everywhere(world, new)
    follow(world, Random(1), lambda: over(world, new))
    assert not requantized
    world.crash(world.device(2))
    world.run(8)
    assert requantized, "now it has to be"


def test_who_cannot_have_the_new_version_stays_and_answers_as_long_as_it_can() -> None:
    world = swarm(1, [WHOLE + 4] * 3)
    everywhere(world)
    last = world.device(2)
    world.release(last, NEW, RolloutProgress.FAILED)
    world.run(30)
    assert [device.demand for device in world.up()] == [NEW, NEW, OLD]
    assert all(answers(world, device) for device in world.up())
    world.release(last, NEW, RolloutProgress.READY)
    world.run(10)
    ended(world)


def test_a_version_that_does_not_fit_those_who_have_it_replaces_nothing() -> None:
    world = swarm(1, [40, 40, 40])
    everywhere(world)
    world.release(world.device(1), NEW, RolloutProgress.FAILED)
    world.run(30)
    assert over(world, OLD)


def test_an_answer_of_several_minutes_ends_before_the_switch() -> None:
    world = swarm(1, [40, 40, 40])
    long = world.ask(world.device(0), 300)
    everywhere(world)
    world.run(299)
    assert not long.outcome
    assert all(device.demand is OLD for device in world.up())
    world.run(14)
    assert long.outcome == "done"
    ended(world)


def test_the_switch_goes_on_when_the_device_with_the_last_answer_dies() -> None:
    world = swarm(1, [60, 60, 60])
    world.ask(world.device(0), 1000)
    everywhere(world)
    world.run(100)
    world.crash(world.device(0))
    world.run(14)
    ended(world)


def test_an_older_version_never_wins_back() -> None:
    world = swarm(1, [60, 60, 60])
    everywhere(world)
    world.run(15)
    ended(world)
    everywhere(world, OLD)
    late = world.device(1)
    world.crash(late)
    world.run(5)
    late.chosen, late.found = OLD, {}  # as if it had been off all the time
    world.start(late)
    world.run(5)
    assert [device.demand for device in world.up()] == [NEW, OLD, NEW]
    world.release(late, NEW, RolloutProgress.READY)
    world.run(15)
    ended(world)


def test_devices_on_three_versions_end_on_the_newest() -> None:
    """Those on neither of the older ones have room for all of it."""
    world = swarm(1, [40, 40, 40, 40])
    world.watchers.remove(nobody_is_left_alone)
    everywhere(world)
    world.release(world.device(2), NEW, RolloutProgress.FAILED)
    world.run(30)
    assert [device.demand for device in world.up()] == [NEW, NEW, OLD, NEW]
    world.crash(world.device(3))
    world.run(15)
    newest = replace(NEW, model=ModelHash("8b" * 32), version=3)
    everywhere(world, newest)
    world.run(30)
    assert over(world, newest)
