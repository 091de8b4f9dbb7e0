"""One count of relapses sets every bar, and good service lowers it."""

import asyncio
import json
import time
from random import Random

import pytest

from coeld import state_files
from coeld.agent.repair.relapse_file import RelapseFile
from coeld.sizing.facts import FULL_PACE, Pace
from coeld.swarm.health.pace import PaceFilter
from coeld.swarm.health.relapses import Relapses
from coeld.wire.health import GOOD_SERVICE_S, NO_RELAPSES, RelapseCause, RelapseRecord
from lab.waiting import until_async
from tests.harness.seeds import seeds

SHORT_MIN, LONG_MIN = [0, 1, 4, 16, 16, 16, 16, 16], [0, 1, 4, 16, 64, 256, 1024, 1024]


@pytest.mark.parametrize("cause", RelapseCause)
def test_only_wrong_results_bar_a_device_beyond_16_minutes(cause) -> None:
    relapses, minutes = Relapses(), []
    for _ in range(8):
        relapses.add(cause, 0.0)
        minutes.append(relapses.bar_s / 60)
        relapses.tested(True, 0.0)
    assert minutes == (LONG_MIN if cause is RelapseCause.WRONG else SHORT_MIN)


@pytest.mark.parametrize("is_tested", [False, True])
def test_a_death_does_not_hide_a_wrong_result_that_awaits_its_test(is_tested: bool) -> None:
    relapses = Relapses()
    relapses.add(RelapseCause.WRONG, 0.0)
    relapses.tested(is_tested or None, 1.0)
    relapses.add(RelapseCause.DIED, 2.0)
    assert relapses.record.cause == (RelapseCause.DIED if is_tested else RelapseCause.WRONG)


def test_each_hour_of_good_service_forgives_one_relapse() -> None:
    relapses, counts = Relapses(), []
    relapses.restore(RelapseRecord(2, "died", untested=True), 0.0)
    for hour, passed in enumerate((None, None, True, None, None)):
        relapses.tested(passed, hour * GOOD_SERVICE_S)
        relapses.tick(hour * GOOD_SERVICE_S)
        counts.append(relapses.record.count)
    assert (counts, relapses.record) == ([2, 2, 2, 1, 0], NO_RELAPSES)


@pytest.mark.parametrize("seed", seeds(range(200), quick=5))
def test_a_device_returns_only_by_a_test_and_restarts_lengthen_no_bar(seed: int) -> None:
    """The oracle knows only when the bar ends, and whether the owner has asked for a test."""
    rng, relapses, now = Random(seed), Relapses(), 0.0
    needs_test, is_asked, ends_s = False, False, 0.0
    for _ in range(300):
        relapses.tick(now := now + 2 + rng.expovariate(1 / 200))
        assert relapses.record.untested == needs_test, seed
        assert relapses.is_barred(now) == (needs_test and now < ends_s), seed
        assert not needs_test or relapses.wants_test(now) == (is_asked or now >= ends_s), seed
        if rng.random() < 0.1:
            before, relapses, is_asked = relapses, Relapses(), True
            relapses.restore(before.record, before.counted_at)
        elif rng.random() < 0.3:
            relapses.add(RelapseCause.DIED if seed % 2 else RelapseCause.WRONG, now)
            ends_s = ends_s if needs_test and now < ends_s else now + relapses.bar_s
            needs_test, is_asked = True, False
        elif needs_test and relapses.wants_test(now):
            relapses.tested(outcome := rng.choice((True, None)), now)
            needs_test = not outcome


@pytest.mark.parametrize(
    ("cause", "minutes"), [("died", 16), ("hung", 16), ("wrong", 1024), ("load", 0), ("slow", 0)]
)
def test_the_file_of_0_4_0_bars_for_no_longer_than_today(tmp_path, cause, minutes) -> None:
    stored = {"depends_on": {"node": "a" * 16}, "value": [7, cause, minutes > 0, minutes > 0]}
    state_files.write_cache(tmp_path / "relapses.json", json.dumps(stored).encode())
    (relapses := Relapses()).restore(*RelapseFile(tmp_path, "a" * 16).read())
    assert (relapses.bar_s / 60, relapses.wants_test(time.monotonic())) == (minutes, True)


def test_the_file_keeps_the_time_of_the_last_relapse(tmp_path) -> None:
    async def save_and_read() -> None:
        file, day_ago_s = RelapseFile(tmp_path, "a" * 16), time.monotonic() - 86_400
        writing = asyncio.create_task(file.run())
        file.save(record := RelapseRecord(5, "wrong", untested=True), day_ago_s)
        await until_async(lambda: file.read() == (record, pytest.approx(day_ago_s, abs=600)))
        writing.cancel()

    asyncio.run(save_and_read())


def test_repeated_slowness_has_a_backoff_of_its_own() -> None:
    pace, now, minutes, is_named = PaceFilter(), 0, [], []
    for rest_s in *[0] * 7, GOOD_SERVICE_S, 0:
        for _ in range(36):
            pace.update(Pace(45), now := now + 5)
        is_named.append(pace.keeps_slowing)
        recovered_at = now
        while pace.update(FULL_PACE, now := now + 5) != FULL_PACE:
            pass
        minutes.append((now - recovered_at) // 60)
        pace.update(FULL_PACE, now := now + rest_s)
    assert minutes == [*SHORT_MIN, 0]
    assert is_named == [each > 0 for each in minutes]


def test_a_device_that_slows_down_after_each_return_to_the_layout_waits_for_hours() -> None:
    pace, now, minutes = PaceFilter(), 0, []
    for rest_s, is_busy in *[(0, False)] * 4, (0, True), (GOOD_SERVICE_S, False), (0, False):
        for _ in range(4):
            pace.update(Pace(45, busy=is_busy), now := now + 60)
        recovered_at = now
        while pace.update(FULL_PACE, now := now + 20, is_planned_slow=True) != FULL_PACE:
            pass
        minutes.append((now - recovered_at) // 60)
        pace.update(FULL_PACE, now := now + rest_s)
    assert minutes == [0, 60, 360, 360, 0, 360, 0]
