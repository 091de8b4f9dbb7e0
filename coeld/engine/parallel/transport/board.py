"""Passes the route table from the control plane to the data path."""

import math
import threading
import time

from coeld.engine.model.limits import Clock
from coeld.errors import NotCovered
from coeld.wire.routes import RouteTable


class RouteBoard:
    """Holds the current route table, and lets threads wait for a change."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self.clock = clock
        """The scheduler times its passes and its waits by this."""
        self._changed = threading.Condition()
        self.version = 0
        self.table: RouteTable | None = None
        self.progressed_s = 0.0
        """The swarm last got further with loading the model at this time."""
        self.guest_token_s = -math.inf
        """This device last decoded for another's request at this time, unless that has stalled."""

    def pin(self, table: RouteTable) -> None:
        with self._changed:
            self.table = table
            self._bump()

    def progressed(self) -> None:
        self.progressed_s = self.clock()
        self.nudge()

    def nudge(self) -> None:
        """Wake the waiting threads for another change, such as loaded experts or a cancelled
        request."""
        with self._changed:
            self._bump()

    def wait(self, version: int, timeout_s: float) -> None:
        """Return when the version is no longer `version`, or after `timeout_s`."""
        with self._changed:
            self._changed.wait_for(lambda: self.version != version, timeout_s)

    def _bump(self) -> None:
        self.version += 1
        self._changed.notify_all()


def not_covered(missing_bytes: int) -> NotCovered:
    """Return the error for a swarm that is too small for the model."""
    missing_mb = max(1, round(missing_bytes / 1e6))
    return NotCovered(
        f"The devices of this swarm cannot hold the whole model: {missing_mb:,} MB of "
        "memory are missing. Bring a device back, or add one; answers work again as soon as it "
        "fits. `coeld status` names the cause.",
        missing_bytes,
    )
