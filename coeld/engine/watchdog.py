"""Notices that this engine hangs, although its main thread still answers pings.

A *step* is one turn of a scheduler, or one pass for another device. It may take long, so time alone
proves nothing. A step hangs if all threads sleep while none waits for a disk, a GPU or a peer,
which have deadlines of their own; or if it computes for WAIT_S_MAX without any such wait.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from coeld.wire.health import GOSSIPED, WAIT_S_MAX, Condition, HealthTable

CHECK_S: Final = 1.0
HUNG_CHECKS: Final = 3
"""Checks are counted, not timed, so that a suspended device does not blame itself."""
WORKING_CPU_S: Final = 0.1
"""Threads that use this much between two checks are working, even if each check finds them asleep,
as in the short waits of a prefill's all-reduces. Answering pings takes far less."""
RESTART_CHECKS: Final = 30
"""An engine that has slept through this many more is restarted."""


class Progress:
    """Records what the threads of a process are doing. Any thread may use it."""

    def __init__(self) -> None:
        self.steps: set[object] = set()
        self.waits: set[object] = set()
        self.has_waited = False
        """A thread has waited for a disk, a GPU or a peer since the last check."""

    @contextmanager
    def step(self) -> Iterator[None]:
        self.steps.add(mark := object())
        try:
            yield
        finally:
            self.steps.remove(mark)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        self.waits.add(mark := object())
        try:
            yield
        finally:
            self.has_waited = True
            self.waits.remove(mark)


PROGRESS: Final = Progress()


def is_any_thread_running() -> bool:
    """Return whether another thread computes, waits for a core, or is blocked by a disk."""
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # it has ended
            state = (task / "stat").read_text().rpartition(") ")[2][:1]
            if state in ("R", "D") and int(task.name) != threading.get_native_id():
                return True
    return False


def other_threads_cpu_s() -> float:
    return time.process_time() - time.thread_time()


class Watchdog:
    """Keeps this device's own row of the health table."""

    def __init__(
        self,
        health: HealthTable,
        progress: Progress = PROGRESS,
        is_running: Callable[[], bool] = is_any_thread_running,
        cpu_s: Callable[[], float] = other_threads_cpu_s,
    ) -> None:
        self._health, self._progress, self._is_running = health, progress, is_running
        self._limit = max(HUNG_CHECKS, health.deadline_s / CHECK_S)
        self._checked_s = -math.inf
        self._cpu_s, self._checked_cpu_s = cpu_s, cpu_s()
        self._steps: set[object] = set()
        """These steps have lasted through all checks since the last sign of progress."""
        self._checks = self._asleep = 0

    def check(self) -> bool:
        """Call it at least every CHECK_S. Return False if the engine should be restarted."""
        health, progress = self._health, self._progress
        if health.clock() - self._checked_s >= 0.9 * CHECK_S:
            self._checked_s = health.clock()
            used_s = self._cpu_s() - self._checked_cpu_s
            self._checked_cpu_s += used_s
            has_waited, progress.has_waited = progress.has_waited or bool(progress.waits), False
            is_hung = health.me in health.having(Condition.HUNG)
            self._steps &= progress.steps
            if not self._steps or (has_waited and not is_hung):
                self._steps, self._checks, self._asleep = {*progress.steps}, 0, 0
                health.clear(health.me, Condition.HUNG)
                return True
            self._checks += 1
            self._asleep = self._asleep + 1 if self._is_asleep(used_s) else 0
            is_stuck = self._asleep >= self._limit or self._checks * CHECK_S >= WAIT_S_MAX
            if is_stuck and not is_hung:
                health.note(health.me, Condition.HUNG, GOSSIPED[Condition.HUNG])
        return self._asleep < self._limit + RESTART_CHECKS

    def _is_asleep(self, used_s: float) -> bool:
        """Once a step has slept for the limit, other threads' work does not excuse it."""
        return self._asleep >= self._limit or not (used_s >= WORKING_CPU_S or self._is_running())
