"""The routine scrub runs once a week, however often the daemon starts."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from coeld.agent.repair import self_repair
from coeld.agent.repair.self_repair import SCRUB_GAP_S, SCRUB_S, SelfRepair
from coeld.settings.config import Config

DAY_S = 24 * 3600.0


class Stopped(Exception):
    """The daemon has stopped."""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a daemon, and returns the days until its first scrub."""

    def run(day: float, store: str = "store", finishes: bool = True) -> float:
        where = SimpleNamespace(state_dir=tmp_path, store_dir=tmp_path / store)
        repair, waits_s, scrubs = SelfRepair(where, Config(), None, print), [], []

        async def wait(_event: asyncio.Event, timeout_s: float) -> None:
            waits_s.append(timeout_s)

        async def scrub() -> None:
            scrubs.append(sum(waits_s))
            if not finishes:
                raise Stopped

        async def stop(_delay_s: float) -> None:
            raise Stopped

        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: day * DAY_S + sum(waits_s))
            patch.setattr(self_repair, "wait_at_most", wait)
            patch.setattr(asyncio, "sleep", stop)
            patch.setattr(repair, "_scrub", scrub)
            with pytest.raises(Stopped):
                asyncio.run(repair._scrub_regularly())
        return round((scrubs[0] - SCRUB_GAP_S) / DAY_S, 3)

    return run


def test_a_restart_keeps_the_date_of_the_next_scrub(start) -> None:
    assert start(day=100) == 0
    assert start(day=102) == SCRUB_S / DAY_S - 2
    assert start(day=120) == 0


@pytest.mark.parametrize("change", [{"day": 50}, {"day": 101, "store": "ssd"}])
def test_a_scrub_is_due_if_the_clock_has_gone_back_or_the_store_has_moved(start, change) -> None:
    start(day=100)
    assert start(**change) == 0


def test_an_interrupted_scrub_stays_due(start) -> None:
    start(day=100)
    start(day=101, finishes=False)
    assert start(day=102) == 0
