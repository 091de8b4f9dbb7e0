"""The watchdog tells a hang from a long step."""

import threading
import zlib
from contextlib import nullcontext

import pytest

from coeld.engine import watchdog
from coeld.engine.watchdog import HUNG_CHECKS, RESTART_CHECKS, Progress, Watchdog
from coeld.wire.health import WAIT_S_MAX, Condition, HealthTable
from lab.engines.span_devices import A, becomes


class Watched:
    def __init__(self, is_running: bool) -> None:
        self.now_s, self.progress = 0.0, Progress()
        self.health = HealthTable(A, 1.0, lambda: self.now_s)
        self.watchdog = Watchdog(self.health, self.progress, lambda: is_running)

    def after(self, checks: float, step_s: float = 1.0) -> str:
        for _ in range(int(checks)):
            self.now_s += step_s
            if not self.watchdog.check():
                return "restart"
        return "hung" if self.health.having("hung") else "well"


def test_a_step_that_sleeps_hangs_until_it_ends_or_is_restarted() -> None:
    engine = Watched(is_running=False)
    assert engine.after(100) == "well"
    with engine.progress.step():
        assert [engine.after(HUNG_CHECKS), engine.after(1)] == ["well", "hung"]
    assert engine.after(1) == "well"
    with engine.progress.step():
        assert [engine.after(HUNG_CHECKS + RESTART_CHECKS), engine.after(1)] == ["hung", "restart"]


@pytest.mark.parametrize("reads", [False, True], ids=["a long chunk", "a slow disk"])
def test_a_long_step_is_no_hang_and_is_never_restarted(reads: bool) -> None:
    engine = Watched(is_running=not reads)
    with engine.progress.step(), engine.progress.waiting() if reads else nullcontext():
        assert engine.after(WAIT_S_MAX) == "well"
        assert engine.after(1000) == ("well" if reads else "hung")


@pytest.mark.parametrize(("checks", "step_s"), [(2, 3600.0), (100, 0.01)])
def test_neither_a_suspension_nor_many_pings_make_a_hang(checks, step_s) -> None:
    engine = Watched(is_running=False)
    with engine.progress.step():
        assert engine.after(checks, step_s) == "well"


def test_the_kernel_tells_whether_another_thread_computes() -> None:
    done = threading.Event()

    def compute() -> None:
        while not done.is_set():
            zlib.crc32(bytes(1 << 24))

    (thread := threading.Thread(target=compute)).start()
    was_seen = becomes(watchdog.is_any_thread_running)
    done.set()
    thread.join()
    assert was_seen
    assert becomes(lambda: not watchdog.is_any_thread_running())


@pytest.mark.parametrize(("load", "hangs"), [(0.3, False), (0.02, True)])
def test_a_step_that_computes_between_the_checks_does_not_hang(load: float, hangs: bool) -> None:
    now_s, progress = 0.0, Progress()
    health = HealthTable("me", 1.0, lambda: now_s)
    dog = Watchdog(health, progress, is_running=lambda: False, cpu_s=lambda: load * now_s)
    with progress.step():
        for _ in range(20):
            now_s += 1
            dog.check()
    assert ("me" in health.having(Condition.HUNG)) == hangs
