"""Rolls out a new version of a model: all devices fetch it, drain, and switch together. Pure.

No device holds both versions in memory. Draining begins when no device with an older version still
fetches the new one, and those that have it on disk have room for all of it. New requests then wait
(coeld.swarm.models.residency), and running ones continue. When no device has any left, all switch.
So an answer ends on the version that it began on, and the gap lasts as long as reading the weights.
The swarm does not wait for a device that cannot get the new version, nor for any device once the
old version has lost lots to a device that has switched.

Draining has no time limit, because a board needs minutes for a long answer. A request that makes no
progress is ended as at any other time: by the engine's patience, its watchdog, or the API's limit
for a client that does not read.
"""

from collections.abc import Collection

from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import from_bytes
from coeld.swarm.events import Admit, Effect, OpenVersion, Report
from coeld.wire.offer import Offer
from coeld.wire.records import Release
from coeld.wire.rollout import NO_VERSIONS, RolloutPhase, RolloutProgress, Versions


def release_of(demand: ModelDemand) -> Release:
    return Release(demand.version, demand.model)


def all_may_switch(old: ModelDemand, new: ModelDemand, records: Collection[Offer]) -> bool:
    """Decide whether to switch to `new`. All devices with the same records decide alike."""
    able = [
        r
        for r in records
        if r.model.hash == new.model or _progress(r, new) is RolloutProgress.READY
    ]
    if new.missing_bytes(_limit_bytes(record, new) for record in able):
        return False
    with_model = [r for r in records if r.model.hash and r.model.versions.name == new.name]
    fetching = any(
        r not in able and _progress(r, new) is not RolloutProgress.FAILED for r in with_model
    )
    served = 0
    for record in records:
        if record.model.hash == old.model:
            served |= from_bytes(record.model.serving)
    return not fetching or served != old.all_lots


def _limit_bytes(record: Offer, demand: ModelDemand) -> int:
    """Return the size of the lots that a device could serve, also from disk or in fewer bits."""
    room = max(0, record.budget_bytes - demand.trunk_bytes)
    requantized = 0 if record.device.requantize_off else demand.requantizable_bytes(room)
    return max(requantized, demand.servable_bytes(room, record.device.offload_bytes))


def _progress(record: Offer, new: ModelDemand) -> RolloutProgress:
    """Return the progress towards `new` that a device advertises."""
    versions = record.model.versions
    return versions.progress if versions.next == release_of(new) else RolloutProgress.FETCHING


class Rollout:
    """Runs this device's part of a rollout; `versions` is what it advertises."""

    def __init__(self) -> None:
        self.versions = NO_VERSIONS
        self._open: ModelDemand | None = None
        self._next: ModelDemand | None = None
        """The device will switch to this version."""
        self._switching = False
        """The engine is opening it."""

    @property
    def serving(self) -> bool:
        """Whether requests may begin and lots may move."""
        return self.versions.phase is RolloutPhase.SERVING

    def opened(self, demand: ModelDemand | None) -> list[Effect]:
        """The engine has this model open, and nothing in memory but its trunk."""
        was_serving, before = self.serving, self.versions
        self._open = demand
        self._switching = False
        self.versions = Versions(demand.name, demand.version) if demand else NO_VERSIONS
        if self._next is not None and self._newer(self._next):
            self.versions = self.versions._replace(next=before.next, progress=before.progress)
        else:
            self._next = None
        return [] if was_serving else [Admit("")]

    def found(self, new: ModelDemand, progress: RolloutProgress) -> None:
        """A newer version of the open model is coming to this device's disk."""
        if not self._switching and self._newer(new):
            self._next = new
            self.versions = self.versions._replace(next=release_of(new), progress=progress)

    def _newer(self, new: ModelDemand) -> bool:
        old = self._open
        return old is not None and old.name == new.name and release_of(new) > release_of(old)

    def drained(self) -> None:
        """None of this device's own requests is under way."""
        if self.versions.phase is RolloutPhase.DRAINING:
            self.versions = self.versions._replace(phase=RolloutPhase.DRAINED)

    def step(self, records: Collection[Offer], idle: bool) -> list[Effect]:
        """Return what to do now. `idle` means that no lots are being loaded or dropped here."""
        old, new = self._open, self._next
        if old is None or new is None or self._switching:
            return []
        ready = self.versions.progress is RolloutProgress.READY
        if not (ready and all_may_switch(old, new, records)):
            return self._serve()
        if self.serving:
            self.versions = self.versions._replace(phase=RolloutPhase.DRAINING)
            why = f"Version {new.version} of {new.name} is being rolled out."
            return [Admit(f"{why} Ask again when the running answers have ended.")]
        if not idle or any(_is_draining(record, old, new) for record in records):
            return []
        self._switching = True
        text = f"switching {new.name} to version {new.version}"
        return [Report(text), OpenVersion(new.name, new.model)]

    def _serve(self) -> list[Effect]:
        """Go on with the old version, for now."""
        if self.serving:
            return []
        self.versions = self.versions._replace(phase=RolloutPhase.SERVING)
        return [Admit("")]


def _is_draining(record: Offer, old: ModelDemand, new: ModelDemand) -> bool:
    """Whether the device will switch, but may still run requests on the old version."""
    will_switch = record.model.hash == old.model and _progress(record, new) is RolloutProgress.READY
    return will_switch and record.model.versions.phase is not RolloutPhase.DRAINED
