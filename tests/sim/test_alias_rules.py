"""Two rules for aliases, each checked by running the same seeded faults twice."""

import asyncio
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from coeld.swarm.sim.device import Spec
from tests.harness.seeds import seeds
from tests.harness.simulated_demand import model
from tests.harness.simulated_house import House, HouseMember

LARGE = replace(model("large", 12), lot_bytes=40_000_000, top_k=2, hidden=256).carrying()
SMALL = replace(model("small", 4), lot_bytes=20_000_000, top_k=2, hidden=256).carrying()
"""They have 1,920 MB and 320 MB."""
DISK_MB_PER_S = 80
TAKING_TURNS, SIDE_BY_SIDE, WITH_DESKTOP = (740, 740, 740), (900, 900, 900), (500, 2400)
"""These are memory budgets in MB. The large model needs the last device of each swarm."""
SAMPLE_S = 0.5


class Fault(NamedTuple):
    kind: str
    device: int
    for_s: float


@dataclass
class Outcome:
    unready_s: float = 0.0
    read_bytes: int = 0
    openings: int = 0


def specs(budgets_mb: tuple[int, ...], offloads: bool) -> list[Spec]:
    disk = {"disk_mb_per_s": DISK_MB_PER_S, "offload_bytes": 10**11 * offloads}
    return [Spec(mb * 10**6, 4000, **disk) for mb in budgets_mb]


def first_target(house: House, faults: list[Fault]) -> Outcome:
    """Return how the large model fares on the first device, which is asked between the faults."""
    outcome = Outcome()

    async def sample() -> None:
        while True:
            await asyncio.sleep(SAMPLE_S)
            outcome.unready_s += SAMPLE_S * (not house.member(0).is_ready("large"))

    async def scene(_house: House) -> None:
        sampling = asyncio.create_task(sample())
        for fault in faults:
            await house.disturb(*fault)
            await asyncio.sleep(45)
            assert await house.member(0).ask() == "large", (fault, house.alias)
        sampling.cancel()

    house.play(scene)
    return replace(outcome, read_bytes=house.read_bytes["large"], openings=house.openings["large"])


@pytest.mark.parametrize("seed", seeds(range(60), quick=1, usual=12))
def test_an_alias_is_never_worse_than_its_first_target(tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    budgets_mb = (TAKING_TURNS, SIDE_BY_SIDE, WITH_DESKTOP)[seed % 3]
    kinds = rng.sample(["switch", "link", "sleep", "power", "engine"], 3)
    faults = [
        Fault(kind, rng.randrange(1, len(budgets_mb)), rng.choice([8, 15, 25, 60]))
        for kind in kinds
    ]
    devices = specs(budgets_mb, offloads=seed % 2 == 0)
    plain, aliased = (
        first_target(House(tmp_path, seed, devices, (LARGE, SMALL), alias), faults)
        for alias in (False, True)
    )

    # A loaded fallback has memory in which the large model would keep standby lots. It reads those
    # from disk instead: when a device leaves, and again when the devices return one by one.
    share = SMALL.bytes_of(SMALL.all_lots) / sum(m.bytes_of(m.all_lots) for m in (LARGE, SMALL))
    lent_bytes = 0 if budgets_mb is TAKING_TURNS else share * sum(budgets_mb) * 10**6
    allowed_bytes = len(faults) * (2 * lent_bytes + LARGE.lot_bytes)
    allowed_s = len(faults) * (lent_bytes / (DISK_MB_PER_S * 10**6) + 2 * SAMPLE_S)
    assert aliased.openings <= plain.openings, faults
    assert aliased.read_bytes <= plain.read_bytes + allowed_bytes, faults
    assert aliased.unready_s <= plain.unready_s + allowed_s, faults


@pytest.mark.parametrize("offloads", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["link", "engine"])
def test_the_fallback_answers_in_a_short_outage_and_the_first_target_stays_open(
    tmp_path: Path, kind: str, offloads: bool
) -> None:
    async def scene(house: House) -> None:
        outage = asyncio.create_task(house.disturb(kind, 2, 15))
        await asyncio.sleep(1 if kind == "engine" else 10)
        assert house.member(0).is_healthy
        during = await house.member(0).ask()
        await outage
        await asyncio.sleep(20)
        assert during == ("large" if offloads else "small")
        assert await house.member(0).ask() == "large"
        assert house.openings["large"] == (kind == "engine")

    House(tmp_path, 0, specs(SIDE_BY_SIDE, offloads), (LARGE, SMALL)).play(scene)


def answers_of_the_others(house: House, others: int, faults: list[Fault]) -> list[str]:
    """Ask all devices in turn. The faults apply only if the swarm has their device."""
    answers: list[asyncio.Task[str]] = []

    def ask(member: HouseMember) -> None:
        if member.agent.runs:
            member.ask()

    async def disturb() -> None:
        for fault in faults:
            if fault.device < len(house.devices):
                await house.disturb(*fault)
                await asyncio.sleep(20)

    async def scene(_house: House) -> None:
        disturbing = asyncio.create_task(disturb())
        for number in range(int(sum(fault.for_s + 20 for fault in faults)) // 4):
            answers.append(house.member(number % others).ask())
            for extra in range(others, len(house.devices)):
                ask(house.member(extra))
            await asyncio.sleep(4)
        await asyncio.wait([*answers, disturbing], timeout=60)

    house.play(scene)
    return [answer.result() for answer in answers]


@pytest.mark.parametrize("seed", seeds(range(60), quick=1, usual=12))
def test_a_member_that_is_not_needed_changes_no_answer_of_the_others(
    tmp_path: Path, seed: int
) -> None:
    rng = Random(seed)
    budgets_mb = (TAKING_TURNS, SIDE_BY_SIDE, WITH_DESKTOP)[seed % 3]
    boards, laptop_mb = len(budgets_mb), rng.choice([400, 800, 1500])
    kinds = [*rng.sample(["link", "link", "link", "sleep"], 4), rng.choice(["power", "engine"])]
    faults = [Fault(kind, boards, rng.choice([12, 12, 45])) for kind in kinds]
    without, including = (
        answers_of_the_others(
            House(tmp_path, seed, specs(swarm, seed % 2 == 0), (LARGE, SMALL)), boards, faults
        )
        for swarm in (budgets_mb, (*budgets_mb, laptop_mb))
    )
    assert set(without) == {"large"}
    assert including == without, (faults, laptop_mb)
