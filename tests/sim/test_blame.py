"""A device's fault is never blamed on a request, and a request's fault costs no other request."""

import asyncio
import signal
from random import Random

import pytest

from coeld.errors import Unavailable
from coeld.swarm.health.attempts import RESTARTS_MAX
from coeld.swarm.health.quarantine import REFUSAL_S
from coeld.wire.deaths import REMEMBER_S, STOP_ATTEMPTS, WorkItem
from lab.simulation.engine import EXHAUSTS_MEMORY, KILLS_RANKS
from lab.simulation.serving import Answer, ServingSwarm, run
from tests.harness.seeds import seeds

FLEETS = {"alone": (1, 13), "two needed": (2, 7), "one spare": (4, 4.5), "replicas": (2, 13)}
"""Each has the number of devices, and the layers of 12 that one can hold."""
KILLS = -signal.SIGKILL, -signal.SIGBUS
SLOW = pytest.mark.slow


def deaths(swarm) -> int:
    return sum(member.engine_deaths for member in swarm.members.values())


async def asked(swarm, member, prompt: str, **options) -> Answer:
    answer = member.ask(10, prompt=prompt, **options)
    await swarm.finish()
    await asyncio.sleep(8)  # engines restart, and pass their tests
    return answer


async def disturb(rng: Random, members) -> None:
    """Any engine may be killed, but only the first device crashes: crashes on two devices at the
    same token are the definition of a fatal request."""
    victims = rng.sample(members, rng.randint(1, len(members)))
    for victim in victims:
        statuses = (*KILLS, -signal.SIGSEGV) if victim is members[0] else KILLS
        victim.faults.exit_status, victim.faults.dies_in_answers = rng.choice(statuses), True
    await asyncio.sleep(rng.uniform(0.2, 2))
    if rng.random() < 0.5:
        rng.choice(members).suspend(rng.uniform(1, 20))
    await asyncio.sleep(rng.uniform(4, 12))
    for victim in victims:
        victim.faults.dies_in_answers = False


def outcomes(fleet: str, seed: int, is_disturbed: bool) -> list[tuple[Answer, Answer]]:
    """Return each request's answer, and the answer to a retry after the faults have ended."""
    (count, layers), found = FLEETS[fleet], []
    clients, faults = Random(f"clients {fleet} {seed}"), Random(f"faults {fleet} {seed}")

    async def scene(swarm) -> None:
        members = [*swarm.members.values()]
        for turn in range(2):
            entries = clients.choices(members, k=clients.randint(1, 3))
            answers = [each.ask(12, prompt=f"{turn} {n}") for n, each in enumerate(entries)]
            await asyncio.sleep(clients.uniform(0, 1))
            if is_disturbed:
                await disturb(faults, members)
            await swarm.finish()
            await asyncio.sleep(25 * is_disturbed)
            found.extend((one, one.entry.ask(12, prompt=one.ask.prompt)) for one in answers)
            await swarm.finish()
            assert not any(member.relapses.deaths for member in members[1:]), "these were killed"

    ServingSwarm(seed, [1000] * count, layers).run(scene)
    return found


@pytest.mark.parametrize("seed", seeds(range(50), quick=1))
@pytest.mark.parametrize("fleet", FLEETS)
def test_what_an_undisturbed_swarm_answers_gets_at_worst_a_503(fleet: str, seed: int) -> None:
    runs = (outcomes(fleet, seed, is_disturbed) for is_disturbed in (False, True))
    for (undisturbed, _), (answer, retry) in zip(*runs, strict=True):
        assert undisturbed.done, seed
        assert answer.done or isinstance(answer.error, Unavailable), (seed, answer.error)
        assert answer.text == undisturbed.text[: None if answer.done else len(answer.text)], seed
        assert retry.text == undisturbed.text, (seed, retry.error)


def test_an_answer_outlasts_the_kill_of_a_device_and_of_its_successor() -> None:
    async def scene(swarm) -> None:
        first, second, entry = await swarm.roles()
        first.faults.dies_in_answers = second.faults.dies_in_answers = True
        await asked(swarm, entry, "a question")
        swarm.assert_all_answered()
        for member in first, second:
            assert (member.relapses.count, member.relapses.deaths) == (1, ())

    run(scene, layers=13)


@pytest.mark.parametrize(
    ("fleet", "prompt"),
    [
        ("alone", KILLS_RANKS),
        ("two needed", EXHAUSTS_MEMORY),
        *(
            pytest.param(each, EXHAUSTS_MEMORY, marks=SLOW)
            for each in FLEETS
            if each != "two needed"
        ),
    ],
)
def test_kills_in_two_submissions_get_a_503_at_once_and_bar_nobody(fleet, prompt) -> None:
    count, layers = FLEETS[fleet]

    async def scene(swarm) -> None:
        members, counts = await swarm.roles(), []
        for number in range(4):
            before = deaths(swarm)
            answer = await asked(swarm, members[number % count], prompt, seed=number)
            assert isinstance(answer.error, Unavailable)
            counts.append(deaths(swarm) - before)
        assert all(0 < each <= STOP_ATTEMPTS * count for each in counts[:2])
        assert counts[2:] == [0, 0]
        assert not any(m.relapses.count or m.relapses.untested for m in members)
        assert not any(member.relapses.keeps_dying for member in members)
        assert (await asked(swarm, members[0], "another prompt")).done

    run(scene, count, layers=layers)


@SLOW
def test_a_refusal_and_the_name_of_a_dying_board_expire() -> None:
    async def scene(swarm) -> None:
        (board,) = await swarm.roles()
        board.faults.dies_in_answers = True
        for prompt in "one", "two", "two":
            await asked(swarm, board, prompt)
        board.faults.dies_in_answers = False
        assert (await asked(swarm, board, "two")).error
        await asyncio.sleep(REFUSAL_S)
        assert (await asked(swarm, board, "two")).done
        assert board.relapses.keeps_dying
        await asyncio.sleep(REMEMBER_S - REFUSAL_S)
        assert (board.relapses.keeps_dying, board.relapses.failed_submissions) == (False, ())

    run(scene, 1, layers=13)


def test_a_client_that_gives_up_during_restarts_counts_as_a_submission() -> None:
    async def scene(swarm) -> None:
        (board,) = await swarm.roles()
        for _ in range(2):
            answer = board.ask(10, prompt=EXHAUSTS_MEMORY)
            await asyncio.sleep(2)
            answer.task.cancel()
            await asyncio.sleep(8)
        assert isinstance((await asked(swarm, board, EXHAUSTS_MEMORY)).error, Unavailable)
        assert (deaths(swarm), board.relapses.count) == (2, 0)

    run(scene, 1, layers=13)


@pytest.mark.parametrize(
    ("fleet", "status", "submissions"),
    [
        ("alone", -signal.SIGKILL, 1),
        ("alone", -signal.SIGSEGV, 2),
        pytest.param("two needed", -signal.SIGKILL, 2, marks=SLOW),
    ],
)
def test_deaths_under_different_prompts_count_against_the_device(fleet, status, submissions):
    count, layers = FLEETS[fleet]

    async def scene(swarm) -> None:
        members, is_named = await swarm.roles(), []
        faulty = members[-1]
        faulty.faults.dies_in_answers, faulty.faults.exit_status = True, status
        for prompt in "lighthouse", "garden", "weather":
            for _ in range(submissions):
                assert isinstance((await asked(swarm, members[0], prompt)).error, Unavailable)
            is_named.append([each for each in members if each.relapses.keeps_dying])
        assert is_named == [[], [faulty], [faulty]]
        assert [member.relapses.count for member in members] == [0] * (count - 1) + [4]

    run(scene, count, layers=layers)


def test_deaths_that_other_requests_cause_use_up_no_restarts() -> None:
    async def scene(swarm) -> None:
        (board,) = await swarm.roles()
        bystander = board.ask(60)
        await asyncio.sleep(1)
        for number in range(2 * RESTARTS_MAX):  # each ends the engine before its first token
            item = WorkItem(1 + number // 2, number, 0, 1, in_pass=False)
            board.kill_engine((item,), -signal.SIGSEGV)
            while not (board.engine.process.is_alive and board.engine.has_requests):
                await asyncio.sleep(0.01)
                assert not bystander.error
        await swarm.finish()
        swarm.assert_all_answered()

    run(scene, 1, layers=13)
