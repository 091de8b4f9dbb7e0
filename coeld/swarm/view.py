"""The view is all that the agent knows of its node. Pure.

Each `Node.step` returns one. It never changes, so a task may keep it across an `await`. A step
builds only the parts that have changed, and whatever else is derived when it is first read.
"""

from functools import cached_property

from msgspec import Struct

from coeld.diagnosis.problems import lost_table, lost_weights
from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotSet
from coeld.swarm.deployment.auction import AuctionView
from coeld.swarm.models.models_view import ModelsView
from coeld.swarm.perception.devices_view import DevicesView
from coeld.swarm.perception.gossip import releases
from coeld.swarm.snapshot import Swarm
from coeld.swarm.storage.disk import Wanted, wanted
from coeld.swarm.update.switchover import Failover
from coeld.wire.layout import Layout
from coeld.wire.offer import Offer, offer_for
from coeld.wire.records import NO_MODEL, DeviceRecord, Release
from coeld.wire.routes import RouteTable

Copies = list[tuple[Release, NodeId]]


class PlacementView(Struct, frozen=True):
    """Describes an open model."""

    demand: ModelDemand
    table: RouteTable
    """The engine has this table."""
    auction: AuctionView
    layout: Layout | None
    next: Layout | None
    failover: Failover
    served: LotSet
    """coeld.swarm.update.switchover.Switchover explains these four."""
    kept_on_disk: LotSet
    stale_reports: int


class SlotView(Struct, frozen=True, dict=True):
    devices: DevicesView
    index: int
    name: str
    placement: PlacementView | None
    """This is None while no model is open."""
    ready: bool
    """A request would be answered, or refused for lack of memory."""
    load_error: str
    """This says why lots could not be loaded lately, or is empty if all could."""
    dormant: bool
    """The weights are loaded only for a request; see `Swarm.dormant`."""

    @property
    def lacks_memory(self) -> bool:
        return bool(self.placement and self.placement.table.missing_bytes)

    def offer_of(self, device: DeviceRecord) -> Offer:
        """Return a device's offer for this slot's model."""
        if device is not (me := self.devices.me):
            return offer_for(self.name, device, me.installed)
        return Offer(me, me.models[self.index] if self.index < len(me.models) else NO_MODEL)

    @cached_property
    def offers(self) -> tuple[Offer, ...]:
        return tuple(map(self.offer_of, self.devices.present))

    @cached_property
    def swarm(self) -> Swarm | None:
        state, devices = self.placement, self.devices
        if state is None:
            return None
        return Swarm(state.demand, self.offers, devices.name_of, devices.suspects)

    def lost_weights(self) -> str:
        if self.placement is None:
            return ""
        gone = [self.offer_of(each.record) for each in self.devices.gone if each.record]
        demand, offers = self.placement.demand, self.offers
        return lost_weights(demand, offers, gone) or lost_table(demand, offers, gone)

    def wanted_on_disk(self) -> Wanted:
        """Return which lots this device's disk is needed for, and how many others have them."""
        state, swarm = self.placement, self.swarm
        if state is None or swarm is None:
            return Wanted((), (), {})
        return wanted(swarm, state.kept_on_disk, [*filter(None, (state.layout, state.next))])


class NodeView(Struct, frozen=True):
    devices: DevicesView
    models: ModelsView
    slots: tuple[SlotView, ...]
    clocks_s: tuple[int, ...] = ()
    """These are the Unix times in the neighbours' last heartbeats."""

    @property
    def placements(self) -> list[PlacementView]:
        return [slot.placement for slot in self.slots if slot.placement]

    def still_needed(self) -> bool:
        """Return whether others are still loading the standby blocks for this stopping device."""
        return any(self.devices.me.origin in each.failover.leaving for each in self.placements)

    def holders(self, name: str) -> Copies:
        """Return which versions of a model the other devices have on disk."""
        others = [record for record in self.devices.others if record.blob_port]
        found = [(m.release, r.origin) for r in others for m in r.installed if m.name == name]
        return [*dict.fromkeys(self.releases(name) + self._undeleted(name, found))]

    def releases(self, name: str) -> Copies:
        """Return the versions of a model that other devices have open or are ready to switch to."""
        return self._undeleted(name, releases(self.devices.others, name))

    def _undeleted(self, name: str, copies: Copies) -> Copies:
        """Leave out the copies that are yet to be deleted: fetching one would revive the model."""
        pending = self.models.pending_deletions
        return [(each, node) for each, node in copies if (node, name, each.model) not in pending]
