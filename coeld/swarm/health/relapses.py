"""Counts a device's relapses, and decides for how long each bars it. Pure.

A relapse is a death or hang of its engine, or a wrong result that other devices have confirmed.
The device is then *untested* until it has passed a test, which is due when its bar ends. Failures
before that time do not count. Each hour of good service lowers the count by one.
"""

from typing import Final

from coeld.wire.copying import updated
from coeld.wire.health import (
    BACKOFF_STEPS,
    GOOD_SERVICE_S,
    NO_RELAPSES,
    RELAPSES_MAX,
    RelapseCause,
    RelapseRecord,
    backoff_s,
)

NEVER: Final = float("inf")
RETEST_S: Final = 2.0
"""Tests are at least this far apart."""


class Relapses:
    def __init__(self) -> None:
        self.record = NO_RELAPSES
        self.counted_at = self.failed_at = self._tested_at = -NEVER
        self._is_wanted = self._is_testing = False
        self._lower_at = NEVER

    @property
    def is_wanted(self) -> bool:
        """Return whether the owner or the swarm wants a test before the bar ends."""
        return self._is_wanted

    @property
    def bar_s(self) -> float:
        return backoff_s(self.record.count, _count_max(self.record.cause))

    def is_barred(self, now: float) -> bool:
        return self.record.untested and now < self.counted_at + self.bar_s

    def due(self, now: float) -> float:
        times = self.counted_at + self.bar_s, self._tested_at + RETEST_S, self._lower_at
        return min((at for at in times if at > now), default=NEVER)

    def restore(self, saved: RelapseRecord, counted_at: float) -> None:
        """The owner may have repaired a device that restarts, so it is tested at once."""
        if saved.cause in [*RelapseCause]:  # 0.4.0 also counted failed loads and slowness
            self.record = updated(saved, count=min(saved.count, _count_max(saved.cause)))
            self.counted_at, self._is_wanted = counted_at, True

    def add(self, cause: RelapseCause, now: float) -> bool:
        """Note a relapse, and return whether it has raised the count."""
        count = before = self.record.count
        if not self.is_barred(now):
            count, self.counted_at = count + (count < _count_max(cause)), now
        cause = RelapseCause.WRONG if self.record.is_wrong else cause
        self.record = updated(self.record, count=count, cause=cause.value, untested=True)
        self.failed_at, self._is_wanted, self._lower_at = now, False, NEVER
        return count > before

    def forgive(self) -> None:
        self.record = updated(self.record, count=max(0, self.record.count - 1))

    def tick(self, now: float) -> None:
        if now >= self._lower_at:
            self.forgive()
            self._lower_at = NEVER
        if self.record.count and not self.record.untested:
            self._lower_at = min(self._lower_at, now + GOOD_SERVICE_S)
        elif not self.record.untested:
            self.record = NO_RELAPSES

    def request_test(self) -> None:
        self._is_wanted = True

    def wants_test(self, now: float) -> bool:
        is_due = self.is_wanted or not self.is_barred(now)
        return is_due and not self._is_testing and now >= self._tested_at + RETEST_S

    def begin_test(self) -> None:
        self._is_testing = True

    def cancel_test(self) -> None:
        self._is_testing = False

    def tested(self, passed: bool | None, now: float) -> None:
        """Take the outcome of a test. None means that it could not be run."""
        self._is_testing, self._tested_at = False, now
        if passed:
            self.record = updated(self.record, untested=False)
        elif passed is not None:
            self.add(RelapseCause.WRONG, now)


def _count_max(cause: str) -> int:
    return RELAPSES_MAX if cause == RelapseCause.WRONG else BACKOFF_STEPS
