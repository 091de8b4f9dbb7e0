"""Compares this device's wall clock with those of its neighbours. Pure.

Every heartbeat carries its sender's time. A device whose clock agrees with no majority says so in
its record, so members that do not hear it learn that too, and right clocks cause no gossip. Of two
devices that disagree, neither has a majority, and both say so.
"""

from statistics import median_low
from typing import Final

from coeld.ids import NodeId
from coeld.wire.shared_table import UNIX_TIME_END

TOLERANCE_S: Final = 600
"""Clocks that differ by no more than this agree. It is far above any delay of a heartbeat."""


class Clocks:
    """`now` is the node's monotonic time."""

    def __init__(self, kept_s: float) -> None:
        """A device's clock counts for `kept_s` after its last heartbeat."""
        self._kept_s = kept_s
        self._offset_s: float | None = None
        """Adding this to `now` gives this device's Unix time."""
        self._heard: dict[NodeId, tuple[int, float]] = {}
        """Holds each neighbour's Unix time, and when it was heard."""
        self.others_s: tuple[int, ...] = ()
        """Holds the same Unix times, for the node's view."""
        self.ahead_s = 0
        """This device's clock is this far ahead of the others, or 0 if most agree with it."""

    def unix_s(self, now: float) -> int:
        """Return the time for a heartbeat, or 0 if the clock has not been read yet."""
        if self._offset_s is None:
            return 0
        return min(max(1, round(now + self._offset_s)), UNIX_TIME_END - 1)

    def hear(self, node: NodeId, unix_s: int, now: float) -> None:
        self._heard[node] = unix_s, now
        self.others_s = tuple(theirs for theirs, _ in self._heard.values())

    def read(self, unix_s: float, now: float) -> None:
        """Take a reading of this device's clock. Noise and drift leave `ahead_s` as it is."""
        if self._offset_s is not None and abs(unix_s - now - self._offset_s) > TOLERANCE_S / 2:
            self._heard = {}  # it may have slept since it heard them
        self._offset_s = unix_s - now
        heard = self._heard.items()
        self._heard = {node: last for node, last in heard if now - last[1] <= self._kept_s}
        self.others_s = tuple(theirs for theirs, _ in self._heard.values())
        leads_s = [self.unix_s(at) - theirs for theirs, at in self._heard.values()]
        tolerance_s = TOLERANCE_S / 2 if self.ahead_s else TOLERANCE_S
        far_s = [lead_s for lead_s in leads_s if abs(lead_s) > tolerance_s]
        if 2 * len(far_s) <= len(leads_s):
            self.ahead_s = 0
        elif not any(abs(lead_s - self.ahead_s) <= tolerance_s for lead_s in far_s):
            self.ahead_s = median_low(far_s)
