"""Gossip, the health tables, the entry's choice and the router's, together and by seed."""

import asyncio
from collections import Counter
from random import Random

import pytest

from coeld.store.image_sizes import SMALL_PIXELS
from coeld.wire.ipc.commands import Generate
from lab.simulation.engine import TOKEN_S, SimEngine
from lab.simulation.serving import ServingSwarm, run
from tests.harness.seeds import seeds

DEADLINE_S = 1.0


@pytest.mark.parametrize("role", [0, 1], ids=["coordinator", "rank"])
@pytest.mark.parametrize(("fault", "condition"), [("miscomputes", "wrong"), ("hangs", "hung")])
def test_a_faulty_device_is_replaced_and_named_at_every_member(role, fault, condition) -> None:
    async def scene(swarm) -> None:
        members = await swarm.roles()
        for member in members:
            member.ask(30)
        await asyncio.sleep(1)
        setattr(members[role].faults, fault, True)
        await swarm.finish()
        assert (await swarm.roles())[0] is not members[role]
        swarm.assert_all_answered()
        assert max(answer.pause_s for answer in swarm.answers[3:6]) < 15
        assert all([*each.health.having(condition)] == [members[role].id] for each in members)
        setattr(members[role].faults, fault, False)
        await asyncio.sleep(70 if condition == "wrong" else 3)
        assert await swarm.roles() == members
        assert len(swarm.answers[-1].done.devices) == 3

    run(scene)


def test_a_coordinator_learns_whether_the_entry_is_another_device(monkeypatch) -> None:
    received, handle = [], SimEngine.handle

    def note(engine, command) -> None:
        if isinstance(command, Generate):
            received.append(command.ask.relayed)
        handle(engine, command)

    async def scene(swarm) -> None:
        coordinator, entry, _third = await swarm.roles()
        monkeypatch.setattr(SimEngine, "handle", note)
        beyond_message_pack = {"template": {"unused": 2**64}}
        for member, options in (coordinator, {}), (entry, {}), (entry, beyond_message_pack):
            member.ask(5, **options)
            await swarm.finish()
        swarm.assert_all_answered()
        assert [each.is_remote for each in received] == [False, True, False]
        assert {each.image_pixels_max for each in received} == {SMALL_PIXELS}

    run(scene)


def test_running_answers_keep_their_place_after_a_takeover() -> None:
    async def scene(swarm) -> None:
        coordinator, successor, entry = await swarm.roles()
        running = [entry.ask(50) for _ in range(4)]
        await asyncio.sleep(1)
        waiting = [successor.ask(50) for _ in range(4)]
        await asyncio.sleep(1)
        entry.stall_agent(0.8)  # so the others reach the successor first
        coordinator.kill()
        await swarm.finish()
        swarm.assert_all_answered()
        assert max(answer.pause_s for answer in running) < 0.8 + 4 * TOKEN_S
        assert max(answer.pause_s for answer in waiting) < 2 * TOKEN_S

    run(scene)


@pytest.mark.parametrize("stall_s", [1.5, 3.5])
def test_a_late_agent_does_not_cost_its_engines_rank(stall_s) -> None:
    async def scene(swarm) -> None:
        coordinator, entry, _third = members = await swarm.roles()
        entry.ask(60)
        await asyncio.sleep(1)
        coordinator.stall_agent(stall_s)
        await swarm.finish()
        assert swarm.blamed() == ({(coordinator.id, "unreachable")} if stall_s > 3 else set())
        assert await swarm.roles() == members
        swarm.assert_all_answered()

    run(scene)


def test_beats_follow_the_deadline_of_the_entry() -> None:
    async def scene(swarm) -> None:
        coordinator, entry, _third = await swarm.roles()
        coordinator.health.deadline_s = 20.0
        for member in *[coordinator] * 4, entry:
            member.ask(50)
        await swarm.finish()
        assert not swarm.blamed()

    run(scene)


def test_a_burst_with_loss_blames_nobody() -> None:
    async def scene(swarm) -> None:
        coordinator, *others = await swarm.roles()
        swarm.world.network.loss = 0.05
        batch = [others[0].ask(50 if number < 4 else 2, "batch") for number in range(150)]
        await asyncio.sleep(8)
        asked_s, question = swarm.world.now, others[1].ask(1, "person")
        await swarm.finish()
        swarm.assert_all_answered()
        assert Counter(answer.done.coordinator for answer in batch) == {coordinator.name: 150}
        assert not swarm.blamed()
        assert question.times_s[0] - asked_s < 6 * TOKEN_S < batch[-1].times_s[0] - asked_s

    run(scene)


@pytest.mark.parametrize("with_coordinator", [True, False])
def test_devices_that_are_cut_off_together_cost_one_deadline(with_coordinator) -> None:
    async def scene(swarm) -> None:
        members = await swarm.roles()
        assert len(swarm.answers[-1].done.devices) == 4
        lost, answer = members[:2] if with_coordinator else members[1:3], members[3].ask(30)
        await asyncio.sleep(1)
        swarm.world.split([[], [each.device for each in lost]])
        await swarm.finish()
        swarm.assert_all_answered()
        assert DEADLINE_S <= answer.pause_s < 1.5 * DEADLINE_S

    run(scene, count=4, layers=13)


BOARD_FAULTS = "hangs", "miscomputes", "dies", "dies_in_answers", "disk_stalls"
STALLS = "disk_stalls", "engine stalls", "device stalls", "agent stalls"
KINDS = "kill", "kill engine", "partition", "burst", *dict.fromkeys(BOARD_FAULTS + STALLS)


async def disturb(swarm, rng: Random, kind: str, victim) -> None:
    """A fault may outlast the watchdog and the first exclusion, and may come back."""
    lengths_s = 0.3, 1.5, 4, 9, 40, *(() if kind in STALLS else (100,))
    for _ in range(rng.choice((1, 1, 2))):
        await fail_for(swarm, kind, swarm.members[victim.id], rng.choice(lengths_s))
        await asyncio.sleep(rng.uniform(2, 5))


async def fail_for(swarm, kind: str, victim, for_s: float) -> None:
    if kind == "kill":
        victim.kill()
    elif kind == "kill engine":
        victim.kill_engine()
    elif kind in BOARD_FAULTS:
        setattr(victim.faults, kind, True)
    elif kind == "partition":
        swarm.world.split([[], [victim.device]])
    elif kind == "burst":
        for _ in range(40):
            victim.ask(2, "batch")
    if kind in ("agent stalls", "device stalls"):
        victim.stall_agent(for_s)
    if kind in ("engine stalls", "device stalls"):
        victim.engine.process.stall(for_s)
    await asyncio.sleep(for_s)
    if kind in BOARD_FAULTS:
        setattr(victim.faults, kind, False)
    swarm.world.split([])
    if kind == "kill":
        swarm.start(victim.device, victim.deadline_ms)


async def recover(swarm) -> None:
    """Wait until every device has passed its test, and all findings have ended."""
    await asyncio.sleep(12)
    for _ in range(400):
        members = swarm.members.values()
        if not any(each.health.findings() or each.engine.health.findings() for each in members):
            await asyncio.sleep(5)
            return
        await asyncio.sleep(5)
    raise AssertionError([each.health.findings() for each in members])


@pytest.mark.parametrize("seed", seeds(range(100), quick=1))
@pytest.mark.parametrize("at_once", [1, 2])
def test_random_faults(seed: int, at_once: int) -> None:
    """One fault at a time costs no answer at a healthy member. Two may, but never its text. No
    engine is killed, and no relapse is counted, for a stall or for another device's fault."""
    rng, sick = Random(seed), set()

    async def scene(swarm) -> None:
        for _ in range(3):
            members = await swarm.roles()
            swarm.world.network.loss = rng.choice((0, 0.05))
            answers = [rng.choice(members).ask(rng.randint(1, 60)) for _ in range(6)]
            victims = dict.fromkeys(rng.sample([members[0], *members], at_once))
            async with asyncio.TaskGroup() as faults:
                for victim in victims:
                    await asyncio.sleep(rng.uniform(0, 2))
                    faults.create_task(disturb(swarm, rng, kind := rng.choice(KINDS), victim))
                    if kind not in (*STALLS, "kill", "partition", "burst"):
                        sick.add(victim.id)
            await swarm.finish()
            for answer in answers:
                assert answer.done or at_once > 1 or answer.entry in victims, answer.error
            swarm.world.network.loss = 0
            await asyncio.sleep(8)  # gossip has found all devices again
            await swarm.assert_available()
            await recover(swarm)
            assert {node for node, each in swarm.members.items() if each.engine_deaths} <= sick
            assert swarm.saved_relapses.keys() <= sick or at_once > 1
        await swarm.roles()
        table = members[0].device.table
        assert {each.device for each in table.layout.participants} == swarm.members.keys()
        assert len(swarm.answers[-1].done.devices) == len(table.layout.holders) >= 3
        for answer in swarm.answers:
            assert answer.text == answer.expected[: None if answer.done else len(answer.text)]

    ServingSwarm(seed, rng.choices((500, 1000, 1000, 5000), k=rng.randint(3, 5))).run(scene)
