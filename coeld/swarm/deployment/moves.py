"""Prices the weights that a layout moves, which it must earn back by its speed. Pure.

A lot that gets a new owner is fetched and read twice: by that owner, and by its new standby. One of
the two is saved if the owner has stood in for it, and both if it holds the whole model. The seconds
of all devices add up, and count as lost from the next PAYBACK_S. Replicas and devices that have
just joined delay no answer by loading, and are there to be used, so their loading is free.
"""

from collections.abc import Sequence
from functools import cache
from itertools import chain
from statistics import median_low
from typing import Final

from coeld.ids import NodeId
from coeld.swarm.deployment.fleet import LAN, Fleet
from coeld.wire.layout import Block, Layout, Standing, shares

PAYBACK_S: Final = 1800
"""A longer time would favour moves that the return of a lost device soon undoes."""
CACHES_PERCENT: Final = 1
"""A new owner for every lot costs this much beside the loading, because KV caches must follow."""
STAYING_BONUS_PERCENT: Final = 2
"""Unchanged blocks get this discount, so that noise in the offers changes no route."""
DISK_MB_PER_S: Final = 80
"""A disk that has not been measured is assumed to be a microSD card."""


class Moves:
    """Prices the change from the present layout to others."""

    def __init__(self, fleet: Fleet, present: Layout) -> None:
        self._fleet, self._present = fleet, present
        self._model_bytes = fleet.demand.bytes_of(fleet.demand.all_lots)
        self._owned = shares(present.primary, present.experts)
        self._standby = shares(chain(*present.standby), present.experts)
        self._known = {p.device for p in present.participants if p.standing is Standing.READY}
        self._block_percent = cache(self._new_lots_percent)
        self._byte_s = cache(self._loading_s_per_byte)

    def percent(self, blocks: Sequence[Block]) -> float:
        """Return what the change to these blocks adds to their price."""
        if blocks == self._present.primary:
            return -STAYING_BONUS_PERCENT
        return sum(map(self._block_percent, blocks))

    def _new_lots_percent(self, block: Block) -> float:
        node, size = block.device, self._fleet.demand.bytes_of
        if not (new := shares([block], self._present.experts)[node] & ~self._owned.get(node, 0)):
            return 0
        loading_s = (size(new) + size(new & ~self._standby.get(node, 0))) * self._byte_s(node)
        loading_percent = self._fleet.loaded_percent * loading_s / PAYBACK_S
        return loading_percent + CACHES_PERCENT * size(new) / self._model_bytes

    def _loading_s_per_byte(self, node: NodeId) -> float:
        """A byte comes over a typical link from the present holders, and then from the disk."""
        fleet, device = self._fleet, self._fleet.devices[node]
        is_used = node in self._owned or node in self._present.replicas
        if node not in self._known or (is_used and device.memory_bytes >= self._model_bytes):
            return 0
        links = [fleet.link(node, other).mb_per_s for other in self._owned if other != node]
        link_mb_per_s = max(1, median_low(links or [LAN.mb_per_s]))
        return (1 / link_mb_per_s + 1 / (device.disk_mb_per_s or DISK_MB_PER_S)) / 1e6
