"""The lots that groups count on, so that a device gives none away in the middle of an answer.

A rank leases its lots when a group is formed, and every pass renews the lease. Lots that are to be
dropped are first *withdrawn*: the rank's replies no longer list them, and the leader soon forms a
group without them.
"""

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Final

from coeld.engine.model.experts import ExpertSet

LEASE_S: Final = 3.0
"""Ends before a silent leader is declared dead, when its lots need room here. If a group is only
slow, its next pass fails and it is formed again."""


class Leases:
    """Any thread. Sets of lots are bits (coeld.common.shares); a `holder` has one lease."""

    def __init__(self, experts: ExpertSet) -> None:
        self._experts, self._withdrawn = experts, 0
        self._leases: dict[object, tuple[int, float]] = {}
        """The lots, and until when."""
        self._changed = threading.Condition()

    @property
    def offered(self) -> int:
        """The lots that are here and will stay."""
        with self._changed:
            return self._experts.held.bits & ~self._withdrawn

    def take(self, holder: object, wanted: int) -> int:
        """Lease those of the `wanted` lots that are offered."""
        with self._changed:
            self._leases[holder] = (lots := self.offered & wanted), time.monotonic() + LEASE_S
            return lots

    def renew(self, holder: object) -> None:
        with self._changed:
            if holder in self._leases:
                self._leases[holder] = self._leases[holder][0], time.monotonic() + LEASE_S

    def release(self, holder: object) -> None:
        with self._changed:
            self._leases.pop(holder, None)
            self._changed.notify_all()

    @contextlib.contextmanager
    def withdrawing(self, lots: int) -> Iterator[None]:
        """Wait until no lease has these lots; drop them inside. One thread at a time."""
        with self._changed:
            self._withdrawn = lots
            while (left_s := self._leased_until_s(lots) - time.monotonic()) > 0:
                self._changed.wait(left_s)
        try:
            yield
        finally:
            with self._changed:
                self._withdrawn = 0

    def _leased_until_s(self, lots: int) -> float:
        return max((until_s for some, until_s in self._leases.values() if some & lots), default=0)
