"""Decides from an engine's pongs whether it hangs, and when to kill it. Pure.

A step hangs when its count (coeld.engine.model.progress) stands still while it waits for nothing.
An engine that answers no pings is treated like such a step. The cause may be a page fault on a
stalled card or in swap, so a hung engine is first only routed around. It is killed once that has
lasted longer than a disk may stall.

Checks are counted, not timed, so a device that was suspended does not blame its engine.
"""

from collections.abc import Iterable
from typing import Final

from coeld.wire.health import (
    DISK_STALL_S,
    GOSSIPED,
    PAUSE_S_MAX,
    Condition,
    HealthTable,
    StepProgress,
)

CHECK_S: Final = 1.0
HUNG_S: Final = 7.0
"""An engine is hung after so long beyond the call deadline."""
NO_PONG: Final = -1
"""This id stands for the thread that answers pings."""


class Watchdog:
    """Keeps one engine's rows `hung` and `paused` in its device's health table."""

    def __init__(self, health: HealthTable) -> None:
        self._health = health
        self._latest: list[StepProgress] | None = []
        """This is None if no pong has arrived since the last check."""
        self._still_s: dict[StepProgress, float] = {}
        self._pauses = 0

    @property
    def is_paused(self) -> bool:
        return self._pauses > 0

    def pong(self, steps: Iterable[StepProgress]) -> None:
        self._latest = [*steps]

    def pause(self, begins: bool) -> None:
        """Vouch for an engine that has announced a pause. Pauses of several threads overlap."""
        self._pauses += 1 if begins else -1
        self._set(Condition.PAUSED, self.is_paused)

    def check(self) -> str:
        """Call it every CHECK_S. Return why the engine is to be killed, or ""."""
        silent = StepProgress(NO_PONG, 0, PAUSE_S_MAX if self.is_paused else 0.0)
        steps, self._latest = [silent] if self._latest is None else self._latest, None
        self._still_s = {step: self._still_s.get(step, 0.0) + CHECK_S for step in steps}
        hung_s = HUNG_S + self._health.deadline_s
        overdue_s = (self._still_s[step] - _excused_s(step) for step in steps)
        self._set(Condition.HUNG, max(overdue_s, default=0.0) >= hung_s)
        for step, still_s in self._still_s.items():
            if still_s >= hung_s + (step.wait_limit_s or DISK_STALL_S):
                what = "answered no ping" if step.id == NO_PONG else "made no progress"
                return f"it has {what} for {still_s:.0f} s"
        return ""

    def _set(self, condition: Condition, holds: bool) -> None:
        health = self._health
        if not holds:
            health.clear(health.me, condition)
        elif health.me not in health.having(condition):
            health.note(health.me, condition, GOSSIPED[condition])


def _excused_s(step: StepProgress) -> float:
    """Return for how long a step's declared wait keeps other devices from taking over."""
    return 0.0 if step.id == NO_PONG else min(step.wait_limit_s, DISK_STALL_S)
