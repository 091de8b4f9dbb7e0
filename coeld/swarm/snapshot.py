"""Shows placement the records for one open model at one moment. Pure."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from statistics import median_low

from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotSet, from_bytes
from coeld.wire.layout import Layout, shares
from coeld.wire.offer import Offer
from coeld.wire.pruning import Schedules, preferred
from coeld.wire.records import Release
from coeld.wire.rollout import RolloutProgress
from coeld.wire.workload import DEFAULT_WORKLOAD, MeasuredDecode, WorkloadSummary


@dataclass(frozen=True)
class Swarm:
    demand: ModelDemand
    present: tuple[Offer, ...]
    """It holds the offers of all present devices, this one first."""
    name: Callable[[NodeId], str] = str
    """It returns a device's display name."""
    suspects: frozenset[NodeId] = frozenset()
    complete: bool = True
    """The record of every present device has arrived."""
    idle: bool = False
    """This device has no request for the model."""
    dormant: bool = False
    """It is also paused and reaches no other, so it opens no round and loads nothing."""

    @property
    def me(self) -> Offer:
        return self.present[0]

    @cached_property
    def records(self) -> Mapping[NodeId, Offer]:
        """Return the offers of the devices that have the model open."""
        return {r.origin: r for r in self.present if r.model.hash == self.demand.model}

    @property
    def schedules(self) -> Schedules:
        """Return the pruning schedules that all devices are to use."""
        return preferred(offer.model.pruning.schedules for offer in self.records.values())

    @cached_property
    def workload(self) -> WorkloadSummary:
        """Return the median of the devices' summaries, so that all price their bids alike."""
        known = [offer.model.workload for offer in self.records.values() if offer.model.workload]
        if not known:
            return DEFAULT_WORKLOAD
        return WorkloadSummary(*map(median_low, zip(*known, strict=True)))

    @property
    def decode(self) -> MeasuredDecode | None:
        """Return the latest speed that any device has measured."""
        return max(filter(None, (r.model.decode for r in self.records.values())), default=None)

    @cached_property
    def late(self) -> frozenset[NodeId]:
        """Return the devices that another is waiting for in vain."""
        return frozenset(node for offer in self.records.values() for node in offer.model.late)

    @cached_property
    def untested(self) -> frozenset[NodeId]:
        """Return the devices that get no work that others can do, until they pass a test."""
        return frozenset(n for n, offer in self.records.items() if offer.device.relapses.untested)

    @cached_property
    def wrong(self) -> frozenset[NodeId]:
        """Return those of them that get no work even if no other device can do it."""
        return frozenset(n for n in self.untested if self.records[n].device.relapses.is_wrong)

    @cached_property
    def opening(self) -> bool:
        """Return whether a device is opening the model, or about to switch to this version."""
        here = Release(self.demand.version, self.demand.model)
        return any(
            (r.model.opening and r.model.versions.name == self.demand.name)
            or (
                r.model.versions.next == here and r.model.versions.progress is RolloutProgress.READY
            )
            for r in self.present
        )

    def gone(self, layout: Layout) -> frozenset[NodeId]:
        """Return the devices of a layout that do not have the model open."""
        return layout.devices.difference(self.records)

    def outlooks(self, layout: Layout) -> set[frozenset[NodeId]]:
        """Return the sets of devices without which a new layout has to work: those that are gone,
        and at first also those that await a test."""
        gone = self.gone(layout)
        return {gone, gone | (layout.holders & self.untested)}

    def room_bytes(self, node: NodeId, offloading: bool = False) -> int:
        """Return a device's room for lots: in memory, or with their experts on its disk."""
        offer = self.records[node]
        room = max(0, offer.budget_bytes - self.demand.trunk_bytes)
        return self.demand.servable_bytes(room, offer.device.offload_bytes) if offloading else room

    def serving(self, node: NodeId, layout: Layout | None = None) -> LotSet:
        """Return the lots that a device serves; with a layout, only those in its precision."""
        if (offer := self.records.get(node)) is None:
            return 0
        other_bits = from_bytes(offer.model.requantized) ^ layout.requantized_lots if layout else 0
        return from_bytes(offer.model.serving) & ~other_bits & self.demand.all_lots

    def shares(self, layout: Layout, without: Collection[NodeId] = ()) -> dict[NodeId, LotSet]:
        """Return each device's lots while standbys replace some devices; {} if they cannot."""
        return shares(layout.blocks(without) or (), layout.experts)

    def lacking(self, layout: Layout, without: Collection[NodeId] = ()) -> dict[NodeId, LotSet]:
        """Return the parts of `shares` that are not served yet."""
        owned = self.shares(layout, without).items()
        return {n: left for n, lots in owned if (left := lots & ~self.serving(n, layout))}

    def overfull(
        self, layout: Layout, without: Collection[NodeId] = (), offloading: bool = True
    ) -> list[NodeId]:
        """Return the present devices that have no room for their share."""
        owned, size = self.shares(layout, without), self.demand.bytes_of
        there = (node for node in owned if node in self.records)
        return [
            node
            for node in there
            if size(owned[node], layout.requantized_lots) > self.room_bytes(node, offloading)
        ]

    def is_replaced(self, layout: Layout, node: NodeId, absent: Collection[NodeId]) -> bool:
        """Return whether a device's standby blocks are served, beside those of the `absent`."""
        without = {node, *absent}
        taken = ((n, layout.standby_lots(n, [node])) for n in self.shares(layout, without))
        lacks = any(lots & ~self.serving(other, layout) for other, lots in taken)
        return not lacks and self.can_run(layout, without)

    def can_run(
        self, layout: Layout, without: Iterable[NodeId] = (), offloading: bool = True
    ) -> bool:
        """Return whether standby blocks can replace these devices and all that are gone."""
        lost = self.gone(layout).union(without)
        return layout.blocks(lost) is not None and not self.overfull(layout, lost, offloading)
