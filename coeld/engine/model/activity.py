"""Tracks whether this device is working for any request, so that optional work can yield.

*Optional* requests, such as prefetches and the search for pruning schedules, run only while the
device is quiet. Its slots start none before that, and its schedulers cancel them between two
batches. While it is busy, it also refuses its part of other devices' optional requests.
"""

import math
import time
from typing import Final

from coeld.engine.model.limits import Clock

QUIET_S: Final = 1.0
"""Optional work waits this long after a request, so that it does not delay a series of them."""


class Activity:
    """All models of a process share one. Any thread may use it."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self._clock = clock
        self._working: set[object] = set()
        self._quiet_at_s = -math.inf

    @property
    def busy(self) -> bool:
        return bool(self._working)

    @property
    def is_shared(self) -> bool:
        """Return whether it has more than one piece of work."""
        return len(self._working) > 1

    @property
    def wait_s(self) -> float:
        """Return the least time until the device is quiet, or 0 if it is."""
        return QUIET_S if self.busy else max(0.0, self._quiet_at_s - self._clock())

    def mark(self, source: object, working: bool) -> None:
        """Record whether `source` has work that is not optional."""
        if working:
            self._working.add(source)
        elif source in self._working:
            self.postpone()
            self._working.discard(source)

    def postpone(self) -> None:
        """Keep optional work waiting, as after a request."""
        self._quiet_at_s = self._clock() + QUIET_S
