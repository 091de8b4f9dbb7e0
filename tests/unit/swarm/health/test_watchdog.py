"""The watchdog tells a hang from long work, and kills only after a disk could have stalled."""

import itertools

import pytest

from coeld.swarm.health.watchdog import HUNG_S, Watchdog
from coeld.wire.health import DISK_STALL_S, PAUSE_S_MAX, Condition, HealthTable, StepProgress

STUCK = StepProgress(1, 7, 0.0)
HUNG_CHECKS = int(HUNG_S) + 1


class Watched:
    def __init__(self, deadline_s: float = 1.0) -> None:
        self.health = HealthTable("me", deadline_s, lambda: 0.0)
        self.watchdog, self._counts = Watchdog(self.health), itertools.count()
        self.watchdog.check()

    def after(self, checks: float, *steps: StepProgress, answers: bool = True) -> str:
        """Another step always makes progress meanwhile, and a third always waits."""
        for _ in range(int(checks)):
            if answers:
                count = next(self._counts)
                self.watchdog.pong([*steps, StepProgress(2, count, 0), StepProgress(3, count, 60)])
            if why := self.watchdog.check():
                return why
        return "hung" if self.health.having(Condition.HUNG) else "well"


def test_a_step_that_stands_still_hangs_whatever_other_steps_do() -> None:
    engine = Watched()
    assert engine.after(1000) == "well"
    assert [engine.after(HUNG_CHECKS - 1, STUCK), engine.after(1, STUCK)] == ["well", "hung"]
    assert engine.after(DISK_STALL_S - 1, STUCK) == "hung"
    assert engine.after(1, STUCK) == "it has made no progress for 68 s"


def test_progress_ends_the_verdict() -> None:
    engine = Watched()
    for finished in range(5):
        step = STUCK._replace(finished=finished)
        assert [engine.after(1, step), engine.after(40, step)] == ["well", "hung"]


def test_a_stopped_engine_is_routed_around_and_killed_only_after_the_limit() -> None:
    engine = Watched()
    assert [engine.after(40, answers=False), engine.after(1)] == ["hung", "well"]
    assert engine.after(1000, answers=False) == "it has answered no ping for 68 s"


@pytest.mark.parametrize("limit_s", [DISK_STALL_S, PAUSE_S_MAX])
def test_a_declared_wait_is_no_hang_for_as_long_as_a_disk_may_stall(limit_s: float) -> None:
    engine, step = Watched(), STUCK._replace(wait_limit_s=limit_s)
    assert engine.after(DISK_STALL_S, step) == "well"
    assert engine.after(1000, step) == f"it has made no progress for {limit_s + 8:.0f} s"


def test_the_agent_vouches_for_an_announced_pause() -> None:
    engine = Watched()
    for begins in True, True, False:
        engine.watchdog.pause(begins)
    assert engine.after(HUNG_CHECKS - 1, answers=False) == "well"
    assert engine.health.shared() == (("me", "paused"),)
    assert not engine.health.findings()
    assert engine.after(PAUSE_S_MAX, answers=False) == "hung"
    engine.watchdog.pause(False)
    assert (engine.after(1), engine.health.shared()) == ("well", ())


def test_a_long_call_deadline_delays_the_verdict() -> None:
    engine = Watched(deadline_s=30)
    assert [engine.after(30, STUCK), engine.after(HUNG_S, STUCK)] == ["well", "hung"]


@pytest.mark.parametrize(("gossip", "is_lost"), [((("b", "paused"),), False), ((), True)])
def test_a_rank_in_an_announced_pause_is_not_silent(gossip, is_lost: bool) -> None:
    now_s = 0.0
    health = HealthTable("me", 1.0, lambda: now_s)
    health.adopt({"b": gossip})
    reasons = []
    for _ in range(100):
        now_s += 0.05
        health.ping_missed("b")
        reasons.append(health.judge_rank("b", None, now_s, 1.0))
    assert any(reasons) == bool(health.excluded_ranks()) == bool(health.late()) == is_lost
