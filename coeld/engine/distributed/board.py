"""Where the control plane pins the route table, and the data path reads it and waits for news."""

import threading
import time
from collections.abc import Iterable

from coeld.common.errors import NotCovered
from coeld.common.ids import Lot
from coeld.common.routes import RouteTable


class RouteBoard:
    """Where the control plane pins the current route table and the data path reads it."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self.version = 0
        self.table: RouteTable | None = None
        self.pinned_s = 0.0
        """When it was pinned (time.monotonic)."""
        self.moved_s = 0.0
        """When one was pinned in which more lots or fewer have owners than before."""
        self.lots = 0
        """Of the model."""
        self._was_complete = False

    def awaits(self, lots: Iterable[Lot]) -> bool:
        """Whether these lots have lost their owners, so that answers may be waiting for them."""
        table = self.table
        return self._was_complete and table is not None and not all(map(table.owners_of, lots))

    def pin(self, table: RouteTable) -> None:
        with self._changed:
            self._was_complete |= len(table.owners) == self.lots
            before, self.table, self.pinned_s = self.table, table, time.monotonic()
            if before is None or len(before.owners) != len(table.owners):
                self.moved_s = self.pinned_s
            self._bump()

    def nudge(self) -> None:
        """Something else changed: experts were loaded, a request was cancelled."""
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
    """The error for a swarm that is too small for the model."""
    return NotCovered(
        f"The devices of this swarm cannot hold the whole model: {missing_bytes} bytes of memory "
        "are missing. Bring a device back, add one, or raise memory.budget_mb; answers work again "
        "as soon as it fits.",
        missing_bytes,
    )
