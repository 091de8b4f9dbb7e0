"""Detects that new measurements or another workload allow a much better layout. Pure."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from coeld.ids import NodeId
from coeld.swarm.deployment.fleet import EQUAL_WITHIN, Fleet, fleet_of
from coeld.swarm.deployment.planner import plan, price_ns
from coeld.swarm.deployment.slow_holders import changed_works, left_out
from coeld.swarm.deployment.triggers import DRIFT, DRIFT_GAIN_PERCENT, DRIFT_S, GRACE_S, Trigger
from coeld.swarm.snapshot import Swarm
from coeld.wire.layout import Layout, ranks, stages
from coeld.wire.offer import Offer

NEVER: Final = float("inf")
SEARCH_INTERVAL_S: Final = 10.0
"""While measurements change, a better layout is searched for at most this often."""
SEARCHERS_MAX: Final = 8
"""Only so many of the fastest participants search: one suffices to open a round."""
SLOWED_GAIN_PERCENT: Final = 10
"""This replaces DRIFT_GAIN_PERCENT after a holder's lasting slowdown, or once real passes show
that the devices differ from what the layout was planned for. Neither is noise."""
LINK_TRIAL: Final = Trigger("slow links get another chance")


class DriftDetector:
    def __init__(self) -> None:
        self.delay_s: float | None = None
        """The gain must last this long to open a round. It is None while there is no gain."""
        self.cause = DRIFT
        """This names the correction that the gain comes from, if there is one."""
        self.due = NEVER
        """`update` must be called at this time, even if no record changes."""
        self._layout: Layout | None = None
        self._searched: tuple[Fleet, Fleet] | None = None
        self._next_search_at = -NEVER

    def update(
        self,
        swarm: Swarm,
        layout: Layout,
        offers: Sequence[Offer],
        planned: Sequence[Offer],
        now: float,
    ) -> None:
        """Search again if the interval is over and the offers or the workload have changed. The
        `offers` would take part for the present users, and the `planned` for the layout's."""
        if layout is not self._layout:
            self.delay_s = None
            self._layout = layout
            self._searched = None
            self._next_search_at = now + SEARCH_INTERVAL_S
        if now < self._next_search_at:
            self.due = self._next_search_at
            return
        self.due = NEVER
        if swarm.me.origin not in (each.origin for each in offers[:SEARCHERS_MAX]):
            self.delay_s = self._searched = None
            return
        fleet = fleet_of(swarm.demand, offers, swarm.workload)
        wider = fleet_of(swarm.demand, planned, swarm.workload) if planned[len(offers) :] else fleet
        if (fleet, wider) != self._searched:
            self._searched = fleet, wider
            self._next_search_at = now + SEARCH_INTERVAL_S
            can_compare = wider.devices.keys() >= layout.holders
            self.delay_s = _delay_s(swarm, fleet, wider, layout) if can_compare else None
            self.cause = _cause(swarm, wider, layout)


def _delay_s(swarm: Swarm, bidding: Fleet, fleet: Fleet, layout: Layout) -> float | None:
    """Return how long to wait before the `bidding` devices replace the layout, or None if that
    gains too little. The `fleet` also has those that only the layout uses."""
    best = plan(bidding, None)
    if best is None:
        return None
    present_ns = price_ns(fleet, layout)
    if fleet.devices.keys() >= layout.devices and (slow := left_out(swarm, layout)):
        present_ns = min(present_ns, price_ns(fleet, layout, slow))
    changed = layout.holders.intersection(changed_works(swarm, layout))
    is_slowed = any(fleet.devices[node].pace.lasting for node in changed)
    corrections = _corrections(swarm, fleet, layout).values()
    is_uneven = max(corrections, default=1) > EQUAL_WITHIN * min(corrections, default=1)
    is_measured = is_slowed or is_uneven or _slowed_by_links(swarm, fleet, layout)
    gain_percent = SLOWED_GAIN_PERCENT if is_measured else DRIFT_GAIN_PERCENT
    much_cheaper = best.price_ns < present_ns * (100 - gain_percent) // 100
    restores_weights = _is_degraded(layout) and not _is_degraded(best)
    if not (much_cheaper or restores_weights):
        return None
    return GRACE_S if _is_degraded(layout) or _has_slow_group(fleet, layout) else DRIFT_S


def _corrections(swarm: Swarm, fleet: Fleet, layout: Layout) -> dict[NodeId, float]:
    """Return the present speed over the planned one, apart from the `Pace`, of each participant
    that has been measured or is on trial."""
    return {
        each.device: device.work * each.pace_percent / (each.work * device.pace.percent)
        for each in layout.participants
        if (device := fleet.devices.get(each.device))
        and (delivery := swarm.records[each.device].model.delivery)
        and (delivery.decode_percent or delivery.is_on_trial)
    }


def _cause(swarm: Swarm, fleet: Fleet, layout: Layout) -> Trigger:
    """Name the device whose speed is furthest from the planned one, if any is far from it."""
    distances = {n: abs(math.log(each)) for n, each in _corrections(swarm, fleet, layout).items()}
    node = max(distances, key=distances.__getitem__, default=None)
    delivery = node and swarm.records[node].model.delivery
    if not (node and delivery) or distances[node] <= math.log(EQUAL_WITHIN):
        return _link_cause(swarm, fleet, layout)
    if delivery.is_on_trial:
        return Trigger("{} gets another chance", node)
    return Trigger(f"{{}} decodes at {delivery.decode_percent} % of its calibrated speed", node)


def _link_cause(swarm: Swarm, fleet: Fleet, layout: Layout) -> Trigger:
    if node := _slowed_by_links(swarm, fleet, layout):
        return Trigger("the links of {} are slower in real work than in probes", node)
    deliveries = (swarm.records[node].device.link_delivery for node in fleet.devices)
    return LINK_TRIAL if any(each and each.is_on_trial for each in deliveries) else DRIFT


def _slowed_by_links(swarm: Swarm, fleet: Fleet, layout: Layout) -> NodeId | None:
    """Return the holder whose links are corrected most, if the layout has several holders and has
    become clearly dearer than its bid."""
    if len(layout.holders) == 1 or not fleet.devices.keys() >= layout.holders:
        return None
    deliveries = {node: swarm.records[node].device.link_delivery for node in layout.holders}
    losses = [(each.losses, node) for node, each in deliveries.items() if each and any(each.losses)]
    if not losses:
        return None
    present_ns = price_ns(replace(fleet, workload=layout.workload), layout)
    return max(losses)[1] if present_ns > EQUAL_WITHIN * layout.price_ns else None


def _is_degraded(layout: Layout) -> bool:
    """A layout is degraded if some weights are on disk or requantized."""
    return layout.offloading or bool(layout.requantized)


def _has_slow_group(fleet: Fleet, layout: Layout) -> bool:
    """A group's links can become too slow for it, as when its cable is pulled."""
    return not all(fleet.can_group(ranks(stage)) for stage in stages(layout.primary))
