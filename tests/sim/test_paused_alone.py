"""A paused member that reaches no other loads weights only for a request."""

import asyncio
from pathlib import Path

import pytest

from coeld.swarm.deployment.triggers import GRACE_S
from coeld.swarm.sim.device import Spec
from tests.harness.simulated_demand import model
from tests.harness.simulated_house import House

MODEL = model("large", 50)
WHOLE_BYTES = MODEL.bytes_of(MODEL.all_lots)
ROOMY = Spec(2 * WHOLE_BYTES)


async def pause_laptop(house: House, restarts_away: bool = False) -> None:
    """Pause the first device, and take it off the network."""
    laptop = house.device(0)
    house.resample(laptop, sparing=True)
    await asyncio.sleep(2 * GRACE_S)
    assert house.member(0).engine.lots_of(MODEL) == 0
    if restarts_away:
        await house.disturb("power", 0, 1)
        house.resample(laptop, sparing=True)
    house.split([[], [laptop]])
    house.read_bytes.clear()
    await asyncio.sleep(3 * GRACE_S)


@pytest.mark.parametrize("restarts_away", [pytest.param(False, marks=pytest.mark.slow), True])
def test_it_stays_small_until_it_is_asked(tmp_path: Path, restarts_away: bool) -> None:
    async def scene(house: House) -> None:
        await pause_laptop(house, restarts_away)
        assert (house.read_bytes.total(), house.member(0).is_healthy) == (0, True)
        assert await house.member(0).ask() == MODEL.name
        house.split([])
        await asyncio.sleep(3 * GRACE_S)
        assert house.member(0).engine.lots_of(MODEL) == 0

    House(tmp_path, 0, [ROOMY] * 2, [MODEL], alias=False).play(scene)


@pytest.mark.slow
def test_it_loads_the_model_when_it_is_resumed(tmp_path: Path) -> None:
    async def scene(house: House) -> None:
        await pause_laptop(house)
        house.resample(house.device(0))
        await asyncio.sleep(2 * GRACE_S)
        assert house.member(0).engine.lots_of(MODEL) == MODEL.all_lots

    House(tmp_path, 0, [ROOMY] * 2, [MODEL], alias=False).play(scene)


@pytest.mark.slow
def test_it_still_reports_that_the_model_does_not_fit(tmp_path: Path) -> None:
    async def scene(house: House) -> None:
        await pause_laptop(house)
        assert not house.member(0).is_healthy

    House(tmp_path, 0, [Spec(WHOLE_BYTES // 2), ROOMY], [MODEL], alias=False).play(scene)
