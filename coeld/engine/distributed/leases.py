"""The lots that groups count on, so that a device gives none away in the middle of an answer.

A rank leases its lots when a group is formed. Lots that are to be dropped are first *withdrawn*:
the rank's replies no longer list them, and the leader forms a group without them when it suits.
"""

import contextlib
import threading
from collections.abc import Iterator
from typing import Final

from coeld.engine.model.experts import ExpertSet

WITHDRAW_S_MAX: Final = 10.0
"""A leader that takes longer to let go is stuck: the lots are dropped, and its next pass fails."""


class Leases:
    """Any thread. Sets of lots are bits (coeld.common.shares)."""

    def __init__(self, experts: ExpertSet) -> None:
        self._experts, self._withdrawn = experts, 0
        self._leased: list[int] = []
        self._changed = threading.Condition()

    @property
    def offered(self) -> int:
        """The lots that are here and will stay."""
        with self._changed:
            return self._experts.held.bits & ~self._withdrawn

    @contextlib.contextmanager
    def lease(self, wanted: int) -> Iterator[int]:
        """Those of the `wanted` lots that are offered."""
        with self._changed:
            self._leased.append(lots := self.offered & wanted)
        try:
            yield lots
        finally:
            with self._changed:
                self._leased.remove(lots)
                self._changed.notify_all()

    @contextlib.contextmanager
    def withdrawing(self, lots: int) -> Iterator[None]:
        """Wait until no group has leased these lots; drop them inside. One thread at a time."""
        with self._changed:
            self._withdrawn = lots
            self._changed.wait_for(lambda: not any(n & lots for n in self._leased), WITHDRAW_S_MAX)
        try:
            yield
        finally:
            with self._changed:
                self._withdrawn = 0
