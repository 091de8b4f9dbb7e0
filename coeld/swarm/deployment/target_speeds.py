"""Predicts from the records alone how well the running devices can serve a model. Pure."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Final

from coeld.sizing.facts import ModelDemand
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, fleet_of, participants
from coeld.swarm.deployment.planner import plan
from coeld.swarm.deployment.price import Pricing
from coeld.wire.demand import Installed
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord

SLOWDOWN_MAX: Final = 2
"""A usable model is at most this many times slower than it would be with all of it in memory."""


def fleet_for(model: Installed, records: Collection[DeviceRecord]) -> Fleet:
    """Return what these devices would offer if only this chat model were open."""
    assert model.shape is not None
    demand = ModelDemand(
        model.release.model,
        model.name,
        trunk_bytes=model.trunk_bytes,
        hidden=model.hidden,
        **model.shape._asdict(),
    )
    offers = (Offer(record) for record in records if record.can_read(model))
    return fleet_of(demand, participants(demand, offers, ()))


class TargetSpeed:
    """Runs the planner at most once for each figure, and only when it is read."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet

    @cached_property
    def tokens_per_s(self) -> float:
        """Return the decode speed, or 0 if the devices cannot serve the model."""
        if (layout := plan(self.fleet, None)) is None:
            return 0.0
        pricing = Pricing(CostModel(self.fleet, layout.offloading))
        return 1e9 / max(1, pricing.on_blocks(layout.primary, 1).decode_ns)

    @cached_property
    def is_usable(self) -> bool:
        demand, devices = self.fleet.demand, self.fleet.devices
        if not demand.missing_bytes(device.memory_bytes for device in devices.values()):
            return True
        size = demand.bytes_of(demand.all_lots)
        roomy = {node: replace(device, memory_bytes=size) for node, device in devices.items()}
        in_memory = TargetSpeed(replace(self.fleet, devices=roomy))
        return self.tokens_per_s > 0 and SLOWDOWN_MAX * self.tokens_per_s >= in_memory.tokens_per_s


class SpeedPredictor:
    """Predicts the speeds of chat models, and reuses those whose offers have not changed."""

    def __init__(self) -> None:
        self._last: dict[str, TargetSpeed] = {}

    def __call__(
        self, models: Mapping[str, Installed], records: Collection[DeviceRecord]
    ) -> Mapping[str, TargetSpeed]:
        fleets = {name: fleet_for(model, records) for name, model in models.items() if model.shape}
        kept = {name: each for name, each in self._last.items() if each.fleet == fleets.get(name)}
        self._last = {name: kept.get(name) or TargetSpeed(fleet) for name, fleet in fleets.items()}
        return self._last
