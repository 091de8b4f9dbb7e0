"""Decides when running requests move to a better route. It is pure: time is passed in.

Within one layout, the device that takes over has copies of all full KV pages. A switch right after
a page fills therefore replays a few tokens instead of up to a page. A new layout may need a replay
of everything.
"""

import math
from typing import Final, NamedTuple

from coeld.engine.model.limits import EngineLimits
from coeld.sizing.context import COPY_PAGES, PAGE_TOKENS

COPY_LAG_TOKENS: Final = 3
"""A full page has usually been copied this many tokens later."""


class RouteChange(NamedTuple):
    """Describes a switch from the current route to the best one."""

    replay_s: float
    """Computing all active requests again would take this long."""
    next_copy_s: float
    """See `time_to_next_copy_s`."""
    changes_bits: bool
    """Other layers are requantized."""
    changes_layout: bool
    is_losing_device: bool
    """A device of the current route is leaving."""
    is_reachable: bool
    """All devices of the current route still have the model open."""


def time_to_next_copy_s(computed: int, token_s: float, has_state: bool, draft_max: int) -> float:
    """Return when an answer's next page or checkpoint will have been copied. Return infinity if
    waiting gains nothing, because the last one is at most a pass with a draft ago."""
    period = PAGE_TOKENS * (COPY_PAGES if has_state else 1)
    past = (computed - COPY_LAG_TOKENS) % period
    return (period - past) * token_s if past > draft_max else math.inf


class RouteSwitch:
    """Remembers how long a pending switch may still wait."""

    def __init__(self, limits: EngineLimits) -> None:
        self._limits, self._due_s = limits, math.inf

    def reset(self) -> None:
        self._due_s = math.inf

    def is_due(self, change: RouteChange, now_s: float) -> bool:
        limits = self._limits
        if change.changes_bits or change.replay_s <= limits.replay_s_max:
            return True
        if change.changes_layout:
            return False
        wait_s = limits.leave_wait_s if change.is_losing_device else limits.return_wait_s
        self._due_s = min(self._due_s, now_s + wait_s)
        return not change.is_reachable or now_s + change.next_copy_s >= self._due_s
