"""The engine of a member that the model does not need harms nobody, not even its own clients."""

import asyncio
import signal
from random import Random

import pytest

from coeld.errors import Starting
from lab.simulation.engine import TOKEN_S
from lab.simulation.serving import Answer, ServingSwarm, run
from tests.harness.seeds import seeds

FLEETS = {"group": (3, 4.5), "replica": (1, 13)}
"""Each has the number of needed devices, and the layers of 12 that one can hold."""
FAULTS = "dies", "dies_in_answers", "hangs", "disk_stalls", "cannot_start"


async def misbehave(rng: Random, member, faults) -> None:
    while True:
        member.faults.exit_status = -rng.choice((signal.SIGKILL, signal.SIGSEGV))
        setattr(member.faults, fault := rng.choice(faults), True)
        if fault == "cannot_start":
            member.kill_engine()
        await asyncio.sleep(rng.uniform(1, 10))
        if rng.random() < 0.3:
            member.suspend(for_s := rng.uniform(1, 20))
            await asyncio.sleep(for_s)
        setattr(member.faults, fault, False)
        await asyncio.sleep(rng.uniform(0, 5))


def answers(fleet: str, seed: int, has_extra: bool) -> list[Answer]:
    (count, layers), clients = FLEETS[fleet], Random(f"clients {fleet} {seed}")
    faults = (*FAULTS, "miscomputes") if count > 1 else FAULTS  # that takes a majority to find

    async def scene(swarm) -> None:
        members = [*swarm.members.values()]
        rng = Random(f"faults {fleet} {seed}")
        tasks = [asyncio.create_task(misbehave(rng, each, faults)) for each in members[count:]]
        for _ in range(12):
            clients.choice(members[:count]).ask(20, prompt=clients.choice(("lights", "heating")))
            await asyncio.sleep(clients.uniform(0, 6))
        await swarm.finish()
        for task in tasks:
            task.cancel()
        for member in members[:count]:
            assert (member.engine_deaths, member.relapses.count) == (0, 0), seed

    (swarm := ServingSwarm(seed, [1000] * (count + has_extra), layers)).run(scene)
    return swarm.answers


@pytest.mark.parametrize("seed", seeds(range(50), quick=1))
@pytest.mark.parametrize("fleet", FLEETS)
def test_the_others_get_the_same_answers_as_without_it(fleet: str, seed: int) -> None:
    runs = (answers(fleet, seed, has_extra) for has_extra in (False, True))
    for without, answer in zip(*runs, strict=True):
        assert (answer.error, answer.text) == (None, without.expected) == (None, without.text), seed


@pytest.mark.parametrize("fleet", FLEETS)
def test_an_entry_whose_engine_cannot_start_answers_as_fast_as_the_others(fleet: str) -> None:
    count, layers = FLEETS[fleet]

    async def scene(swarm) -> None:
        entry, other, *_ = await swarm.roles()
        entry.ask(20)
        await asyncio.sleep(1)
        entry.faults.cannot_start = True
        entry.kill_engine()
        await swarm.finish(within_s=20)
        await asyncio.sleep(40)  # the others have a new layout by now
        forwarded, direct = entry.ask(5), other.ask(5)
        await swarm.finish()
        swarm.assert_all_answered()
        assert forwarded.done.coordinator == direct.done.coordinator
        assert forwarded.times_s[-1] <= direct.times_s[-1] + 2 * TOKEN_S

    run(scene, count + 1, layers=layers)


@pytest.mark.parametrize(("count", "layers"), [(1, 13), (2, 7)])
def test_an_entry_refuses_at_once_if_its_needed_engine_cannot_start(count, layers) -> None:
    async def scene(swarm) -> None:
        entry, *_ = await swarm.roles()
        entry.faults.cannot_start = True
        entry.kill_engine()
        await asyncio.sleep(25)
        answer = entry.ask(5)
        await swarm.finish(within_s=TOKEN_S)
        assert isinstance(answer.error, Starting)
        assert "the engine cannot start" in str(answer.error)

    run(scene, count, layers=layers)
