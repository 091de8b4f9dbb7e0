"""Requests that wait at one member move to the places that appear at others."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random

import pytest

from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.choice import RequestOutline
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.forwarding.members import MemberCalls
from coeld.agent.forwarding.moves import MOVES_MAX
from coeld.swarm.deployment.fleet import Fleet, FleetLink
from coeld.wire.requests import Admitted, PromptProgress
from lab.simulation.crowds import set_users
from lab.simulation.engine import REQUESTS_MAX, SimEngine
from lab.simulation.fleets import granite, shaped
from lab.simulation.serving import Answer, Member, ServingSwarm
from lab.simulation.users import Crowd, boards
from tests.harness.seeds import seeds


class Replicas(ServingSwarm):
    """Each member answers alone. The lists have a prompt for each time that an engine has admitted
    or begun it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, count: int, seed: int = 0) -> None:
        super().__init__(seed, [1000] * count, layers=30)
        monkeypatch.setattr(Fleet, "link", lambda *_: FleetLink(100_000, 1))
        monkeypatch.setattr(Fleet, "can_group", lambda _fleet, nodes: len(nodes) == 1)
        self.admitted, self.begun, reply = list[str](), list[str](), SimEngine._reply

        def note(engine, request, payload) -> None:
            if isinstance(payload, Admitted | PromptProgress):
                found = self.admitted if isinstance(payload, Admitted) else self.begun
                found.append(request.ask.prompt)
            reply(engine, request, payload)

        def offered(forwarder, job) -> dict:
            return {n: c for n, c in candidates(forwarder, job).items() if n in self._offered}

        candidates = Forwarder._candidates
        monkeypatch.setattr(SimEngine, "_reply", note)
        monkeypatch.setattr(Forwarder, "_candidates", offered)

    def offer(self, *members: Member) -> None:
        """Let the entries see only these candidates, as if the others were still loading."""
        self._offered = {member.id for member in members}

    def play(self, scene: Callable[..., Awaitable[None]]) -> None:
        """Pass the members to the scene, with only the first offered. Check what always holds."""

        async def checked(_swarm: ServingSwarm) -> None:
            members = [*self.members.values()]
            assert len(self.world.layout.replicas) == len(members) - 1
            self.offer(members[0])
            await scene(*members)
            await self.finish(600)
            await asyncio.sleep(2)
            self.answers = [each for each in self.answers if not each.task.cancelled()]
            self.assert_all_answered()
            assert len({*self.begun}) == len(self.begun)
            assert max(Counter(self.admitted).values()) <= 1 + MOVES_MAX
            assert not any(member.engine.has_requests for member in members)
            assert not any(member._forwarder.ledger._assignments for member in members)
            assert not self.blamed()

        self.run(checked)


def coordinators(answers: list[Answer]) -> Counter[str]:
    return Counter(each.done.coordinator for each in answers)


@pytest.mark.parametrize("entry", [0, 1], ids=["the entry", "another member"])
def test_members_that_appear_take_the_requests_that_wait_at_a_coordinator(monkeypatch, entry):
    async def scene(*members: Member) -> None:
        answers = [members[entry].ask(60) for _ in range(3 * REQUESTS_MAX)]
        await asyncio.sleep(2)
        assert len(swarm.begun) == REQUESTS_MAX
        swarm.offer(*members)
        await swarm.finish()
        assert [*coordinators(answers).values()] == [REQUESTS_MAX] * 3
        assert not any(each.done.stalls for each in answers)

    (swarm := Replicas(monkeypatch, 3)).play(scene)


def test_clients_take_turns_at_the_new_places(monkeypatch) -> None:
    async def scene(first: Member, second: Member) -> None:
        for number in range(10):
            first.ask(40, "job", f"job {number}")
        await asyncio.sleep(1)
        first.ask(40, "person", "chat")
        swarm.offer(first, second)
        await swarm.finish()
        assert {*swarm.begun[4:8]} == {"chat", "job 4", "job 5", "job 6"}

    (swarm := Replicas(monkeypatch, 2)).play(scene)


@pytest.mark.slow
def test_a_place_that_another_entry_frees_is_found_with_few_questions(monkeypatch) -> None:
    asked, loads = [], MemberCalls.loads

    async def scene(first: Member, second: Member) -> None:
        answers = [first.ask(150) for _ in range(REQUESTS_MAX + 1)]
        await asyncio.sleep(1)
        swarm.offer(second)
        for _ in range(REQUESTS_MAX):
            second.ask(80)
        await asyncio.sleep(0.01)
        swarm.offer(first, second)
        monkeypatch.setattr(MemberCalls, "loads", lambda *a: (asked.append(a), loads(*a))[1])
        await swarm.finish()
        assert coordinators(answers) == {first.name: REQUESTS_MAX, second.name: 1}
        assert 1 < len(asked) <= 2 * 9, "the other answers take 8 s"

    (swarm := Replicas(monkeypatch, 2)).play(scene)


@pytest.mark.slow
def test_requests_stay_with_a_coordinator_that_cannot_withdraw_them(monkeypatch) -> None:
    async def scene(first: Member, second: Member) -> None:
        routes = first.app.router.routes
        routes[:] = [route for route in routes if route.path != protocol.WITHDRAW_PATH]
        answers = [second.ask(40) for _ in range(2 * REQUESTS_MAX)]
        await asyncio.sleep(1)
        swarm.offer(first, second)
        await swarm.finish()
        assert coordinators(answers) == {first.name: 2 * REQUESTS_MAX}

    (swarm := Replicas(monkeypatch, 2)).play(scene)


@pytest.mark.parametrize("seed", seeds(range(40), quick=0))
def test_several_entries_share_members_that_come_and_go_while_clients_give_up(monkeypatch, seed):
    async def scene(*members: Member) -> None:
        rng = Random(seed)
        for _ in range(6):
            for _ in range(10):
                rng.choice(members).ask(rng.choice((3, 15, 15, 30)), rng.choice("abc"))
            await asyncio.sleep(rng.uniform(0, 1))
            swarm.offer(*rng.sample(members, rng.randint(1, 3)))
            for _ in range(3):
                await asyncio.sleep(rng.uniform(0, 0.7))
                rng.choice(swarm.answers[-20:]).task.cancel()
        swarm.offer(*members)
        await swarm.finish()
        assert len(swarm.admitted) > len({*swarm.admitted}), "no request has moved"

    (swarm := Replicas(monkeypatch, 4, seed)).play(scene)


@pytest.mark.slow
def test_thirty_users_who_ask_sixteen_boards_once_wait_half_as_long_as_without_moves(monkeypatch):
    def last_answer_s() -> float:
        world = Crowd(boards("16xraspberry-pi-5"), granite()).begin()
        for _ in range(30):
            world.ask_once(world.device(0))
        return world.serve_all()

    moving_s = last_answer_s()
    monkeypatch.setattr("coeld.agent.forwarding.moves.MOVES_MAX", 0)
    assert moving_s <= last_answer_s() / 2


@pytest.mark.slow
def test_replicas_that_finish_loading_a_few_seconds_apart_all_get_requests() -> None:
    specs = enumerate(boards("16xraspberry-pi-5"))
    world = Crowd([replace(s, disk_mb_per_s=70 + n) for n, s in specs], granite()).begin()
    questions = [world.ask_once(world.device(0)) for _ in range(30)]
    world.serve_all()
    assert len(world.burst_replicas()) > 8
    assert all(any(q.coordinator is each for q in questions) for each in world.burst_replicas())


@pytest.mark.slow
def test_an_old_laptop_beside_four_boards_makes_none_of_eight_users_slower() -> None:
    def slowest_s(*fleets: str) -> float:
        world = Crowd(boards(*fleets), shaped("Qwen3-4B-Instruct-2507", 4), step_s=4).begin(100)
        set_users(world, 8)
        world.run(450)
        world.keep_asking(8, RequestOutline(1024, 512))
        world.serve(300)
        first = len(world.tally.ended)
        world.serve(1200)
        return max(each.ended_at - each.asked_at for each in world.tally.ended[first:])

    assert slowest_s("4xraspberry-pi-5", "1xold-laptop") <= slowest_s("4xraspberry-pi-5")
