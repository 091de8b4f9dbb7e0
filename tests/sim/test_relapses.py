"""Faults that last or return cost few answers, and no healthy device."""

import asyncio
from dataclasses import replace

import pytest

from coeld.swarm.deployment.triggers import GRACE_S, Trigger, triggers
from coeld.wire.copying import updated
from coeld.wire.health import RelapseCause, RelapseRecord
from lab.simulation.serving import run

SLOW = pytest.mark.slow


async def keep_asking(swarm, entry, for_s: float, pause_s: float = 0.0) -> None:
    until_s = swarm.world.now + for_s
    while swarm.world.now < until_s:
        entry.ask(30)
        await swarm.finish()
        await asyncio.sleep(pause_s)


def takes_part(member, answer) -> bool:
    return member.name in answer.done.devices


@pytest.mark.parametrize("role", [0, pytest.param(2, marks=SLOW)], ids=["coordinator", "rank"])
def test_a_device_that_always_miscomputes_fails_its_tests_and_joins_no_answer(role) -> None:
    async def scene(swarm) -> None:
        members = await swarm.roles()
        faulty, entry = members[role], members[1]
        generation = entry.device.table.layout.generation
        faulty.faults.miscomputes = True
        await keep_asking(swarm, entry, 100)
        swarm.assert_all_answered()
        assert not any(takes_part(faulty, answer) for answer in swarm.answers[4:])
        assert (faulty.relapses.count, faulty.relapses.is_wrong) == (3, True)
        assert entry.device.table.layout.generation == generation, "short bars move no weights"
        assert swarm.saved_relapses.keys() == {faulty.id}

    run(scene, count=4)


def test_a_loss_opens_a_round_at_once_if_the_rest_needs_an_untested_device() -> None:
    async def scene(swarm) -> None:
        seen = (await swarm.roles())[0].device.node.slots[0]
        layout, (me, other, third, lost) = seen.placement.switchover.layout, seen.swarm.present
        record = RelapseRecord(2, RelapseCause.WRONG.value, True, False)
        untested = updated(third, device=updated(third.device, relapse_record=record))
        for offer, delay_s in (third, GRACE_S), (untested, 0):
            left = replace(seen.swarm, present=(me, other, offer))
            due = triggers(left, layout, left.present)
            assert due == {Trigger("{} is gone", lost.origin): delay_s}

    run(scene, count=4, layers=5)


@pytest.mark.parametrize("is_repaired", [True, False])
def test_a_restarted_device_is_tested_at_once(is_repaired: bool) -> None:
    async def scene(swarm) -> None:
        _coordinator, entry, faulty, _fourth = await swarm.roles()
        faulty.faults.miscomputes = True
        await keep_asking(swarm, entry, 5)
        await asyncio.sleep(70)
        assert faulty.relapses.count == 3
        faulty.kill()
        faulty.faults.miscomputes = not is_repaired
        await asyncio.sleep(5)
        swarm.start(faulty.device, faulty.deadline_ms)
        await keep_asking(swarm, entry, 20)
        assert takes_part(faulty, swarm.answers[-1]) == is_repaired
        assert faulty.relapses.count == 3
        swarm.assert_all_answered()

    run(scene, count=4)


@pytest.mark.parametrize("for_s", [100, pytest.param(3600, marks=SLOW)])
@pytest.mark.parametrize(("fault", "most"), [("dies", 1), ("dies_in_answers", 7)])
def test_an_engine_that_keeps_dying_interrupts_few_answers(fault, most, for_s) -> None:
    async def scene(swarm) -> None:
        coordinator, entry, faulty = await swarm.roles()
        setattr(faulty.faults, fault, True)
        await keep_asking(swarm, entry, for_s)
        swarm.assert_all_answered()
        lost = {row for row in swarm.findings if row.why and row.condition == "failed"}
        assert {row.node for row in lost} == {faulty.id}
        assert 1 <= len(lost) <= most
        assert (faulty.relapses.cause, faulty.relapses.untested) == ("died", True)
        assert not coordinator.engine_deaths

    run(scene)


def test_a_hung_engine_is_restarted_and_returns() -> None:
    async def scene(swarm) -> None:
        hung, entry, _third = members = await swarm.roles()
        hung.faults.hangs = True
        await keep_asking(swarm, entry, 1)
        while not hung.engine_deaths:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        hung.faults.hangs = False
        await asyncio.sleep(15)
        assert await swarm.roles() == members
        assert takes_part(hung, swarm.answers[-1])
        assert (hung.relapses.count, hung.relapses.cause) == (1, "hung")
        swarm.assert_all_answered()

    run(scene)


@pytest.mark.parametrize("stall_s", [pytest.param(5, marks=SLOW), 40])
@pytest.mark.parametrize("how", ["reads", "page faults", "stopped"])
def test_an_answer_outlasts_a_stall_of_all_engines(how: str, stall_s: float) -> None:
    async def scene(swarm) -> None:
        members = await swarm.roles()
        for member in members:
            member.ask(30)
        await asyncio.sleep(1)
        for member in members:
            member.faults.disk_stalls, member.faults.hangs = how == "reads", how == "page faults"
            if how == "stopped":
                member.engine.process.stall(stall_s)
        await asyncio.sleep(stall_s)
        for member in members:
            member.faults.disk_stalls = member.faults.hangs = False
        await swarm.finish()
        swarm.assert_all_answered()
        assert not any(member.engine_deaths for member in members)
        assert not swarm.saved_relapses
        assert how != "reads" or not swarm.blamed()

    run(scene)


def test_a_stopped_engine_that_has_no_standby_is_waited_for() -> None:
    async def scene(swarm) -> None:
        coordinator, other = await swarm.roles()
        coordinator.ask(30)
        await asyncio.sleep(1)
        other.engine.process.stall(40)
        await swarm.finish()
        swarm.assert_all_answered()

    run(scene, count=2, layers=7)
