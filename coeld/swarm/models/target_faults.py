"""Follows two faults of an alias's target: devices that keep leaving, and lost weights. Pure."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.sizing.lot_sets import from_bytes
from coeld.wire.demand import Installed
from coeld.wire.records import DeviceRecord, ModelRecord

NEVER: Final = float("inf")
LOSSES_MAX: Final = 3
STEADY_S: Final = 300.0
"""A target that is lost LOSSES_MAX times is postponed. The count ends after this time without a
loss or a return."""
RETRY_S: Final = 900.0
"""A target whose weights could not be loaded is tried again after this time at the latest."""

Records = Sequence[DeviceRecord]


@dataclass(slots=True)
class _Outage:
    absent: dict[NodeId, DeviceRecord] = field(default_factory=dict)
    """These are the last records of the members that left."""
    has_closed_target: bool = False


@dataclass(slots=True)
class LossCount:
    """Counts the outages after which the swarm had to load a target again.

    All members obey a postponement. So an outage does not count if this device may merely have been
    cut off or suspended, while the others kept the target.
    """

    count: int = 0
    ends_at: float = -NEVER
    _is_usable: bool = False
    _outage: _Outage | None = None

    @property
    def postpones(self) -> bool:
        return self.count >= LOSSES_MAX

    def note_unusable(self, is_open: bool, departed: Records, now: float) -> None:
        """`departed` are the last records of the members that have just left."""
        self._expire(now)
        if self._is_usable:
            self._is_usable, self._outage, self.ends_at = False, _Outage(), now + STEADY_S
        if self._outage:
            self._outage.absent |= {record.origin: record for record in departed}
            self._outage.has_closed_target |= not is_open

    def note_usable(
        self, target: Installed, others: Records, suffice: Callable[[Records], bool], now: float
    ) -> None:
        """`suffice` returns whether the target is usable on some devices alone."""
        self._expire(now)
        if not self._is_usable:
            self._is_usable, self.ends_at = True, now + STEADY_S
        if (outage := self._outage) and outage.has_closed_target:
            lives = {record.origin: record.incarnation for record in others}
            absent = outage.absent.values()
            ran_on = [r for r in absent if lives.get(r.origin, r.incarnation) == r.incarnation]
            self.count += not (ran_on and suffice(ran_on))
        if (outage or self.postpones) and is_served(target, others):
            self.count = 0
        self._outage = None

    def _expire(self, now: float) -> None:
        if now >= self.ends_at:
            self.count, self._outage = 0, None


class LoadFailure(NamedTuple):
    """Remembers which devices could not load a target, because their records forget it when the
    target closes."""

    devices: frozenset[NodeId]
    sources: frozenset[tuple[NodeId, int]]
    """These members, in these incarnations, had the target installed and did not help."""
    retry_at: float


def load_failure(
    before: LoadFailure | None, target: Installed, records: Records, now: float
) -> LoadFailure | None:
    """Return the failure that holds now. It ends when a further member with the target appears."""
    opened = dict(_slots_with(target, records))
    failing = frozenset(node for node, slot in opened.items() if slot.failing)
    if not (failing or before) or is_served(target, records):
        return None
    sources = frozenset(
        (record.origin, record.incarnation)
        for record in records
        if any(model.release == target.release for model in record.installed)
    )
    before = before or LoadFailure(failing, sources, NEVER)
    devices = failing | before.devices.difference(opened)
    if failing:
        return LoadFailure(devices, sources & before.sources, now + RETRY_S)
    if devices and sources <= before.sources and now < before.retry_at:
        return before._replace(devices=devices)
    return None


def is_served(model: Installed, records: Iterable[DeviceRecord]) -> bool:
    """Return whether these devices together have loaded all lots of a chat model."""
    lots = reduce(or_, (from_bytes(slot.serving) for _, slot in _slots_with(model, records)), 0)
    return model.shape is not None and lots.bit_count() >= model.shape.layers * model.shape.experts


def _slots_with(
    model: Installed, records: Iterable[DeviceRecord]
) -> Iterator[tuple[NodeId, ModelRecord]]:
    for record in records:
        yield from ((record.origin, s) for s in record.models if s.hash == model.release.model)
