"""Detects that new measurements or another workload allow a much better layout. Pure."""

from collections.abc import Sequence
from typing import Final

from coeld.swarm.deployment.fleet import Fleet, fleet_of
from coeld.swarm.deployment.planner import plan, price_ns
from coeld.swarm.deployment.slow_holders import changed_works, left_out
from coeld.swarm.deployment.triggers import DRIFT_GAIN_PERCENT, DRIFT_S, GRACE_S
from coeld.swarm.snapshot import Swarm
from coeld.wire.layout import Layout, ranks, stages
from coeld.wire.offer import Offer

NEVER: Final = float("inf")
SEARCH_INTERVAL_S: Final = 10.0
"""While measurements change, a better layout is searched for at most this often."""
SLOWED_GAIN_PERCENT: Final = 10
"""This replaces DRIFT_GAIN_PERCENT after a holder's lasting slowdown, which is no noise."""


class DriftDetector:
    def __init__(self) -> None:
        self.delay_s: float | None = None
        """The gain must last this long to open a round. It is None while there is no gain."""
        self.due = NEVER
        """`update` must be called at this time, even if no record changes."""
        self._layout: Layout | None = None
        self._searched: Fleet | None = None
        self._next_search_at = -NEVER

    def update(self, swarm: Swarm, layout: Layout, offers: Sequence[Offer], now: float) -> None:
        """Search again if the interval is over and the offers or the workload have changed."""
        if layout is not self._layout:
            self.delay_s = None
            self._layout = layout
            self._searched = None
            self._next_search_at = now + SEARCH_INTERVAL_S
        if now < self._next_search_at:
            self.due = self._next_search_at
            return
        self.due = NEVER
        fleet = fleet_of(swarm.demand, offers, swarm.workload)
        if fleet != self._searched:
            self._searched = fleet
            self._next_search_at = now + SEARCH_INTERVAL_S
            all_take_part = fleet.devices.keys() >= layout.holders | {swarm.me.origin}
            self.delay_s = _delay_s(swarm, fleet, layout) if all_take_part else None


def _delay_s(swarm: Swarm, fleet: Fleet, layout: Layout) -> float | None:
    """Return how long to wait before replacing the layout, or None if that gains too little."""
    best = plan(fleet, None)
    if best is None:
        return None
    present_ns = price_ns(fleet, layout)
    if fleet.devices.keys() >= layout.devices and (slow := left_out(swarm, layout)):
        present_ns = min(present_ns, price_ns(fleet, layout, slow))
    changed = layout.holders.intersection(changed_works(swarm, layout))
    is_slowed = any(fleet.devices[node].pace.lasting for node in changed)
    gain_percent = SLOWED_GAIN_PERCENT if is_slowed else DRIFT_GAIN_PERCENT
    much_cheaper = best.price_ns < present_ns * (100 - gain_percent) // 100
    restores_weights = _is_degraded(layout) and not _is_degraded(best)
    if not (much_cheaper or restores_weights):
        return None
    return GRACE_S if _is_degraded(layout) or _has_slow_group(fleet, layout) else DRIFT_S


def _is_degraded(layout: Layout) -> bool:
    """A layout is degraded if some weights are on disk or requantized."""
    return layout.offloading or bool(layout.requantized)


def _has_slow_group(fleet: Fleet, layout: Layout) -> bool:
    """A group's links can become too slow for it, as when its cable is pulled."""
    return not all(fleet.can_group(ranks(stage)) for stage in stages(layout.primary))
