"""Pairs a device's record with its record of one model, as placement sees them. Pure."""

from collections.abc import Iterable

from msgspec import Struct

from coeld.ids import NodeId
from coeld.wire.demand import Installed
from coeld.wire.records import NO_MODEL, DeviceRecord, ModelRecord


class Offer(Struct, frozen=True):
    """Shows a device as placement sees it: with one model, and that model's share of its memory."""

    device: DeviceRecord
    model: ModelRecord = NO_MODEL

    @property
    def origin(self) -> NodeId:
        return self.device.origin

    @property
    def budget_bytes(self) -> int:
        """Return the part of the device's memory budget that this model may use."""
        return max(0, self.device.memory_budget_bytes - self.model.reserved_bytes)


def offer_for(name: str, device: DeviceRecord, installed: Iterable[Installed] = ()) -> Offer:
    """Return a device's offer for the named model.

    A device without that model is shown with its first one, so that `/status` can name what it
    runs instead. Placement ignores it, because the hash differs.

    An older release keeps trying to open a model whose format it cannot read. If `installed` shows
    that, the offer has no model, so that nobody waits for the device.
    """
    for model in device.models:
        if model.versions.name == name:
            may_open = (device.can_read(each) for each in installed if each.name == name)
            return Offer(device, model if model.hash or all(may_open) else NO_MODEL)
    return Offer(device, device.models[0] if device.models else NO_MODEL)
