"""Keeps a device's one count of relapses, and decides for how long each keeps it out. Pure.

| cause | consequence | it ends |
|---|---|---|
| wrong, died, hung | no work; from the second on, no share in placement | with a passed test |
| load | a last resort for that model | with a load that succeeds |
| slow | it offers its low speed | when its full speed has lasted |

The count sets the time before that end is possible: none at first, then a minute, and four times
as long with each further relapse. Each hour of good service lowers the count by one.
"""

from typing import Final

from coeld.wire.copying import updated
from coeld.wire.health import NO_RELAPSES, RELAPSES_MAX, RelapseCause, RelapseRecord

NEVER: Final = float("inf")
EXCLUSION_S: Final = 60.0
GROWTH: Final = 4
"""RELAPSES_MAX then makes the longest exclusion 17 hours."""
GOOD_SERVICE_S: Final = 3600.0
RETEST_S: Final = 2.0
"""A test that could not be run is repeated after this time."""
TESTED: Final = RelapseCause.WRONG, RelapseCause.DIED, RelapseCause.HUNG


class Relapses:
    def __init__(self) -> None:
        self.record = NO_RELAPSES
        self.is_testing = False
        """A test has been ordered, and has not ended."""
        self._test_at = -NEVER
        self._lower_at = NEVER

    @property
    def exclusion_s(self) -> float:
        count = self.record.count
        return EXCLUSION_S * GROWTH ** (count - 2) if count > 1 else 0.0

    def due(self, now: float) -> float:
        """Return when `tick` or `wants_test` next changes anything."""
        return min((at for at in (self._test_at, self._lower_at) if at > now), default=NEVER)

    def restore(self, saved: RelapseRecord) -> None:
        """Continue after a restart of the daemon. The owner may have repaired the device, so its
        test is due at once."""
        self.record = updated(saved, barred=False)

    def add(self, cause: RelapseCause, now: float) -> float:
        """Count a relapse, and return the length of the exclusion. What happens to a device that is
        barred already does not count."""
        record, needs_test = self.record, cause in TESTED
        self._lower_at = NEVER
        if record.barred or (record.untested and not needs_test):
            return self.exclusion_s
        count = min(RELAPSES_MAX, record.count + 1)
        self.record = RelapseRecord(count, cause.value, needs_test, needs_test and count > 1)
        self._test_at = now + self.exclusion_s if needs_test else -NEVER
        return self.exclusion_s

    def tick(self, now: float, serves_well: bool) -> None:
        if self.record.barred and now >= self._test_at:
            self.record = updated(self.record, barred=False)
        if now >= self._lower_at:
            count, self._lower_at = self.record.count - 1, NEVER
            self.record = updated(self.record, count=count) if count else NO_RELAPSES
        is_earning = serves_well and self.record.count and not self.record.untested
        self._lower_at = min(self._lower_at, now + GOOD_SERVICE_S) if is_earning else NEVER

    def wants_test(self, now: float) -> bool:
        return self.record.untested and not self.is_testing and now >= self._test_at

    def tested(self, passed: bool | None, now: float) -> None:
        """Take the outcome of a test. None means that it could not be run."""
        self.is_testing = False
        if passed is None:
            self._test_at = max(self._test_at, now + RETEST_S)
        elif not passed:
            self.add(RelapseCause.WRONG, now)
        elif not self.record.barred:
            self.record = updated(self.record, untested=False)
