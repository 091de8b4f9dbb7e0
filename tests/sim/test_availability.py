"""If the running devices that compute correctly can hold the model, requests are answered."""

import asyncio
from itertools import product
from random import Random

import pytest

from coeld.errors import FatalRequest
from coeld.swarm.events import EngineStopped, SaveRelapses
from coeld.swarm.node import NodeConfig
from coeld.swarm.node_status import predicted_token_us
from coeld.swarm.sim.device import Spec
from coeld.wire.health import RELAPSES_MAX, HealthTable, RelapseCause, RelapseRecord
from coeld.wire.ipc.node import RunSelfTest, SelfTestEnded
from lab.simulation.engine import KILLS_COORDINATOR, KILLS_RANKS
from lab.simulation.fleets import qwen, world_of
from lab.simulation.serving import ServingSwarm, run
from tests.harness.seeds import seeds

FLEETS = {
    "all needed": (3, 5, False),
    "two needed": (2, 7, False),
    "one spare": (4, 4.5, False),
    "barely one spare": (4, 4.02, False),
    "offloading": (3, 5, True),
    "roomy": (4, 10, False),
}
"""Each has the number of devices, the layers of 12 that one can hold, and whether they offload."""


@pytest.mark.parametrize("seed", seeds(range(100), quick=1, usual=2))
@pytest.mark.parametrize("fleet", FLEETS)
def test_no_count_of_relapses_costs_an_answer(fleet: str, seed: int) -> None:
    rng, (count, layers, offloads) = Random(f"{fleet} {seed}"), FLEETS[fleet]

    async def scene(swarm) -> None:
        members = [*swarm.members.values()]
        for _ in range(3):
            for member in rng.sample(members, rng.randint(1, count)):
                member.kill_engine()
                await asyncio.sleep(rng.choice((0.01, 1, 4)))
            await swarm.assert_available()
        faulty, faults = rng.choice(members), ["dies", "dies_in_answers"]
        while not (faulty.device.table and faulty.device.table.layout):  # noqa: ASYNC110
            await asyncio.sleep(0.1)  # it has forwarded its request while its engine restarts
        if len(faulty.device.table.layout.holders - faulty.device.table.absent) > 2:
            faults.append("miscomputes")  # only a majority can name the culprit
        setattr(faulty.faults, fault := rng.choice(faults), True)
        rng.choice(members).ask(5)
        for _ in range(3):
            await asyncio.sleep(rng.uniform(0, 30))
            await swarm.assert_available()
        setattr(faulty.faults, fault, False)
        await asyncio.sleep(5)
        await swarm.assert_available()

    swarm = ServingSwarm(seed, [1000] * count, layers, offloads)
    for node in swarm.world.devices:
        record = RelapseRecord(rng.randint(0, RELAPSES_MAX), rng.choice([*RelapseCause]).value)
        swarm.saved_relapses[node] = SaveRelapses(record, 0.0)
    swarm.run(scene)


@pytest.mark.parametrize(
    ("count", "layers", "prompt"),
    [
        (1, 13, KILLS_COORDINATOR),
        *product([3], [5], [KILLS_COORDINATOR, KILLS_RANKS]),
        *product([4], [10], [KILLS_COORDINATOR, KILLS_RANKS]),
    ],
)
def test_a_fatal_request_ends_only_itself_and_blames_nobody(count, layers, prompt) -> None:
    async def scene(swarm) -> None:
        members = await swarm.roles()
        for _ in range(3):
            neighbours = [member.ask(20) for member in (members[0], members[-1])]
            fatal = members[-1].ask(20, prompt=prompt)
            await swarm.finish()
            assert isinstance(fatal.error, FatalRequest)
            assert all(each.text == each.expected for each in neighbours)
            await asyncio.sleep(8)
            assert not any(m.relapses.count or m.relapses.untested for m in members)
        deaths = sum(member.engine_deaths for member in members)
        if prompt == KILLS_COORDINATOR:
            assert deaths == 2
        else:  # all ranks die at once
            assert deaths <= 2 * count

    run(scene, count, layers=layers)


def test_after_a_restart_an_answer_resumes_before_a_prompt_at_another_member() -> None:
    async def scene(swarm) -> None:
        members = await swarm.roles()
        answer = members[0].ask(30)
        await asyncio.sleep(1)
        prompt, sent = members[-1].ask(1), len(answer.times_s)
        await asyncio.sleep(0.01)
        for member in members:
            member.kill_engine()
        await swarm.finish()
        swarm.assert_all_answered()
        assert answer.times_s[sent + 2] < prompt.times_s[0]

    run(scene, layers=5)


@pytest.mark.parametrize(("count", "layers"), [(1, 13), (3, 5), (4, 10)])
def test_an_answer_outlasts_unrelated_deaths_in_its_passes(count: int, layers: int) -> None:
    async def scene(swarm) -> None:
        members = await swarm.roles()
        answer = members[-1].ask(30)
        for tokens, victim in (5, members[0]), (7, members[-1]), (9, members[count // 2]):
            while len(answer.times_s) < tokens and not answer.error:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            victim.faults.dies = True
            await asyncio.sleep(0.2)
            victim.faults.dies = False
        await swarm.finish()
        swarm.assert_all_answered()
        assert sum(member.relapses.count for member in members) >= 2

    run(scene, count, layers=layers)


@pytest.mark.parametrize(
    ("dying", "count", "is_back", "moves"),
    [(1, 3, False, 0), (1, 4, False, 1), (3, 2, True, None), (3, 4, True, None)],
)
def test_four_pis_keep_their_speed_whatever_the_bars(dying, count, is_back, moves) -> None:
    config = NodeConfig(heartbeat_ms=60_000, silence_ms=300_000, forget_ms=3_000_000)
    pi = Spec(6_000_000_000, 11_400, 80, offload_bytes=25 * 10**9)
    world = world_of(0, qwen(), [pi] * 4, config=config)

    def pass_tests(_world, device, effect) -> None:
        if isinstance(effect, RunSelfTest):
            world.after(2, world.feed, device, SelfTestEnded(True))

    world.watchers[:] = [pass_tests]
    world.start_all()
    world.run(300)
    first, *others = world.up()
    generation = world.layout.generation
    for device in others[:dying]:
        device.node.health = HealthTable(device.id, 1.0, lambda: world.now)
        device.node.relapses.restore(RelapseRecord(count - 1, "died"), 0.0)
        world.feed(device, EngineStopped(RelapseCause.DIED))
        world.crash_engine(device, restart_after_s=5)
    world.run(150)
    assert 1e6 / predicted_token_us(first.node.view.slots[0]) >= (13 if is_back else 10)
    assert others[0].node.perception.me.relapses.untested != is_back
    assert moves in (None, world.layout.generation - generation)
    world.run(16 * 60)
    assert 1e6 / predicted_token_us(first.node.view.slots[0]) >= 13
    assert moves != 0 or world.layout.generation == generation
