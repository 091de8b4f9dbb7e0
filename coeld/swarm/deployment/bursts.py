"""Lets idle devices answer as replicas during a burst of requests. Pure.

The layout follows the workload only within an hour. Meanwhile, a device without a share can be a
*burst replica*: it loads the whole model from its own disk, within the memory that the model has
there anyway, and entries forward requests to it. No round is opened and the layout stays.

One rule sets their number: there is one *spare* replica, which is loading or has nothing to do, for
each request that shares its coordinator with an earlier one, whether it runs or waits there. While
there are fewer, the fastest free devices volunteer. A replica leaves when it has neither had a
request nor been one of those spares for LINGER_S.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from coeld.ids import NodeId
from coeld.sizing.facts import buffer_bytes
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import fleet_of, standing_of
from coeld.swarm.deployment.price import times
from coeld.swarm.snapshot import Swarm
from coeld.wire.layout import Layout, Standing, alone, ranks, stages

NEVER: Final = float("inf")
BURST_S: Final = 5.0
"""A coordinator advertises another number of requests only when it has differed for this long."""
BUSY_S: Final = 2 * BURST_S
"""A replica counts as spare for this long after it has got work. The requests that it has taken
over have then left their former coordinator's record, and do not call another replica."""
TURN_S: Final = 2.0
"""Gossip takes less than this, even if it must repair a loss. If a device has not volunteered by
then, the next one does."""
LINGER_S: Final = 300.0


class BurstMeter:
    """Follows the number of requests that this device coordinates."""

    def __init__(self) -> None:
        self.running = 0
        self.due = NEVER
        self._lasting = 0
        """This is `running` without its brief changes, and 0 for a lone request."""

    def count(self, running: int, now: float) -> None:
        self.running = running
        self.due = NEVER if self._present == self._lasting else min(self.due, now + BURST_S)

    def update(self, now: float) -> None:
        if now >= self.due:
            self._lasting, self.due = self._present, NEVER

    def advertised(self, swarm: Swarm, layout: Layout | None) -> int:
        """Return `ModelRecord.burst_requests`. Each change wakes all devices, so it stays 0 while
        none of them could help."""
        if self._lasting and layout and any(_is_free(swarm, layout, n) for n in swarm.records):
            return self._lasting
        return 0

    @property
    def _present(self) -> int:
        return self.running if self.running > 1 else 0


class Volunteer:
    """Decides whether this device is a burst replica, and whether it is a busy one."""

    def __init__(self) -> None:
        self.is_replica = self.is_busy = False
        self.due = NEVER
        """`update` must be called at this time, even if no record changes."""
        self._changes_at = NEVER
        """It joins or leaves at this time, unless the load changes before."""
        self._busy_from = self._busy_until = NEVER

    def update(
        self, swarm: Swarm, layout: Layout | None, is_stored: bool, running: int, now: float
    ) -> bool:
        """Return whether an attribute has changed. `is_stored` says that all weights are on this
        device's disk. `running` counts its requests, and a replica needs every change of that."""
        before = self.is_replica, self.is_busy, self.due
        if layout and is_stored and _is_free(swarm, layout, swarm.me.origin):
            delay_s = self._delay_s(swarm, layout, running)
            self._changes_at = NEVER if delay_s is None else min(self._changes_at, now + delay_s)
            if now >= self._changes_at:
                self.is_replica, self._changes_at = not self.is_replica, NEVER
        else:
            self.is_replica, self._changes_at = False, NEVER
        self._follow_work(running > 0 and answers_alone(swarm, swarm.me.origin), now)
        timers = self._changes_at, self._busy_from, self._busy_until
        self.due = min((at for at in timers if at > now), default=NEVER)
        return before != (self.is_replica, self.is_busy, self.due)

    def _delay_s(self, swarm: Swarm, layout: Layout, running: int) -> float | None:
        """Return after how long the present load makes this device join or leave, if it does."""
        offers = swarm.records.items()
        bursts = {node: o.model.burst_requests for node, o in offers if o.model.burst_requests}
        wanted = sum(count - 1 for count in bursts.values())
        spares = [n for n, o in offers if o.model.is_burst_replica and not o.model.is_busy_replica]
        if self.is_replica:
            is_wanted = _count_faster(swarm, spares) < wanted
            stays = running or (is_wanted and _is_faster_alone(swarm, layout, bursts))
            return None if stays else LINGER_S
        missing = wanted - len(spares)
        if missing <= 0 or not _is_faster_alone(swarm, layout, bursts):
            return None
        free = (n for n, o in offers if not o.model.is_burst_replica and _is_free(swarm, layout, n))
        return TURN_S * max(0, _count_faster(swarm, free) + 1 - missing)

    def _follow_work(self, has_work: bool, now: float) -> None:
        """A gap of less than BURST_S between two requests does not end the work."""
        if now >= self._busy_until or not self.is_replica:
            self._busy_from = self._busy_until = NEVER
        if has_work and self.is_replica:
            self._busy_from, self._busy_until = min(self._busy_from, now + BUSY_S), NEVER
        elif self._busy_from < NEVER:
            self._busy_until = min(self._busy_until, now + BURST_S)
        self.is_busy = now >= self._busy_from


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


def _count_faster(swarm: Swarm, nodes: Iterable[NodeId]) -> int:
    """Count the devices that come before this one. Their ids settle a tie."""

    def order(node: NodeId) -> tuple[int, NodeId]:
        device = swarm.records[node].device
        return -device.pace.of(device.kernel_mb_per_s), node

    own = order(swarm.me.origin)
    return sum(order(node) < own for node in nodes)


def _is_faster_alone(swarm: Swarm, layout: Layout, bursts: Mapping[NodeId, int]) -> bool:
    """Compare a request on this device with one of those at the busiest coordinator."""
    me, demand = swarm.me.origin, swarm.demand
    busiest = max(bursts, key=bursts.__getitem__)
    blocks = layout.blocks(swarm.gone(layout))
    if busiest in layout.replicas or answers_alone(swarm, busiest):
        (blocks,) = alone(busiest, demand.layers, demand.experts)
    if blocks is None:
        return True
    offers = [swarm.records[node] for node in {me, busiest, *ranks(blocks)}]
    model = CostModel(fleet_of(demand, offers, swarm.workload), layout.offloading)
    own = times(model, alone(me, demand.layers, demand.experts), me)
    return own < times(model, stages(blocks), busiest, bursts[busiest])
