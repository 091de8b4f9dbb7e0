"""Lets idle devices answer as replicas during a burst of requests. Pure.

The layout follows the workload only within an hour. Meanwhile, a coordinator that has had several
requests at once for BURST_S advertises their number. Devices without a share then volunteer, the
fastest first, until there is one for each further request. Such a *burst replica* loads the whole
model from its own disk, within the memory that the model has there anyway, and entries forward
requests to it. It drops the model when it has had no request for LINGER_S.

No round is opened and the layout stays.
"""

from collections.abc import Mapping
from typing import Final

from coeld.ids import NodeId
from coeld.sizing.facts import buffer_bytes
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import fleet_of, standing_of
from coeld.swarm.deployment.price import times
from coeld.swarm.snapshot import Swarm
from coeld.wire.layout import PARTICIPANTS_MAX, Layout, Standing, alone, ranks, stages

NEVER: Final = float("inf")
BURST_S: Final = 5.0
"""Requests must overlap for so long, and a coordinator changes its record at most this often."""
TURN_S: Final = 0.3
"""Devices volunteer this far apart, so that each sees the offers of those before it."""
LINGER_S: Final = 300.0


class BurstMeter:
    """Decides which `ModelRecord.burst_requests` this device advertises as a coordinator."""

    def __init__(self) -> None:
        self.advertised = 0
        self.due = NEVER
        self._running = 0

    def count(self, running: int, now: float) -> None:
        self._running = running
        is_news = running > max(1, self.advertised) or (self.advertised and running < 2)
        self.due = min(self.due, now + BURST_S) if is_news else NEVER

    def update(self, now: float) -> None:
        if now >= self.due:
            self.advertised = self._running if self._running > 1 else 0
            self.due = NEVER


class Volunteer:
    """Decides whether this device is a burst replica."""

    def __init__(self) -> None:
        self.is_replica = False
        self.due = NEVER
        """`update` must be called at this time, even if no record changes."""
        self._bursts: Mapping[NodeId, int] = {}
        self._wanted = 0
        """So many burst replicas would take the requests that were last advertised."""
        self._used_at = -NEVER

    def used(self, now: float) -> None:
        """Note that this device has coordinated an answer."""
        self._used_at = now

    def update(self, swarm: Swarm, layout: Layout | None, is_stored: bool, now: float) -> None:
        """`is_stored` says that all weights are on this device's disk."""
        has_grown, me = self._read_bursts(swarm), swarm.me.origin
        if self._bursts and self.is_replica:
            self._used_at = now
        if not (layout and is_stored and _is_free(swarm, layout, me)):
            self.is_replica, self.due = False, NEVER
        elif self.is_replica:
            self.is_replica = now < self._used_at + LINGER_S
            self.due = self._used_at + LINGER_S if self.is_replica else NEVER
        elif has_grown:
            self.due = min(self.due, now + TURN_S * _turn(swarm, layout))
        if layout and not self.is_replica and now >= self.due:
            is_needed = bool(self._bursts) and len(_replicas(swarm)) < self._wanted
            self.is_replica = is_needed and self._is_faster_alone(swarm, layout)
            self._used_at, self.due = now, now + LINGER_S if self.is_replica else NEVER

    def _read_bursts(self, swarm: Swarm) -> bool:
        """Return whether a coordinator has more requests than before. The replicas that can answer
        are then busy, since those requests would otherwise have gone to them."""
        before, offers = self._bursts, swarm.records.items()
        self._bursts = {n: o.model.burst_requests for n, o in offers if o.model.burst_requests}
        if not any(count > before.get(node, 0) for node, count in self._bursts.items()):
            return False
        busy = sum(answers_alone(swarm, node) for node in _replicas(swarm))
        self._wanted = min(PARTICIPANTS_MAX, busy + sum(n - 1 for n in self._bursts.values()))
        return True

    def _is_faster_alone(self, swarm: Swarm, layout: Layout) -> bool:
        """Compare a request on this device with one of those at the busiest coordinator."""
        me, demand = swarm.me.origin, swarm.demand
        busiest = max(self._bursts, key=self._bursts.__getitem__)
        blocks = layout.blocks(swarm.gone(layout))
        if busiest in layout.replicas or answers_alone(swarm, busiest):
            (blocks,) = alone(busiest, demand.layers, demand.experts)
        if blocks is None:
            return True
        offers = [swarm.records[node] for node in {me, busiest, *ranks(blocks)}]
        model = CostModel(fleet_of(demand, offers, swarm.workload), layout.offloading)
        own = times(model, alone(me, demand.layers, demand.experts), me)
        return own < times(model, stages(blocks), busiest, self._bursts[busiest])


def answers_alone(swarm: Swarm, node: NodeId) -> bool:
    """Return whether a device is a burst replica that has loaded the model."""
    offer = swarm.records.get(node)
    is_replica = offer is not None and offer.model.is_burst_replica
    return is_replica and swarm.serving(node) == swarm.demand.all_lots


def cache_tokens(swarm: Swarm, node: NodeId) -> int | None:
    """Estimate the tokens that a burst replica's KV cache can hold, or return None if that is not
    known. The layout's context length counts only on the layout's own devices."""
    demand, device = swarm.demand, swarm.records[node].device
    if not (device.cache_bytes and demand.kv_bytes_per_token):
        return None
    free = swarm.room_bytes(node) - demand.bytes_of(demand.all_lots) + device.spare_bytes
    free -= demand.overhead_bytes(asked=True) + buffer_bytes(demand)
    return max(0, min(free, device.cache_bytes) - demand.state_bytes) // demand.kv_bytes_per_token


def _is_free(swarm: Swarm, layout: Layout, node: NodeId) -> bool:
    """Return whether a device could be a burst replica, as far as its record shows."""
    offer, demand = swarm.records.get(node), swarm.demand
    if offer is None or node in layout.holders or node in layout.replicas or layout.requantized:
        return False
    is_sound = standing_of(offer) is not Standing.LAST_RESORT and node not in swarm.untested
    has_room = swarm.room_bytes(node) >= demand.bytes_of(demand.all_lots)
    return is_sound and has_room


def _replicas(swarm: Swarm) -> list[NodeId]:
    return [node for node, offer in swarm.records.items() if offer.model.is_burst_replica]


def _turn(swarm: Swarm, layout: Layout) -> int:
    """Count the free devices that volunteer before this one."""

    def order(node: NodeId) -> tuple[int, NodeId]:
        device = swarm.records[node].device
        return -device.pace.of(device.kernel_mb_per_s), node

    others = swarm.records.keys() - {*_replicas(swarm)}
    return sum(order(n) < order(swarm.me.origin) and _is_free(swarm, layout, n) for n in others)
