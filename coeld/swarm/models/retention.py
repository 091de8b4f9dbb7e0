"""Keeps the targets of an alias in memory through an outage, like a model without an alias. Pure.

Requests go to a fallback at once, but loading the better target again can take minutes. So it stays
open, although the selection (coeld.swarm.models.selection) has left it out:

| while its devices are away | the target |
|---|---|
| no other model is used | stays open, and keeps its share of the memory |
| an open fallback is used | gives it the memory that it lacks, and closes after OUTAGE_S |
| another model is used, or a paused device holds a part of the target | closes after OUTAGE_S |
| a request waits for a model that does not fit beside it | closes at once |

Its device lists it as in use, so members of all releases keep it open.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from coeld.swarm.models.fallbacks import OUTAGE_S, Fallbacks, running
from coeld.swarm.models.selection import Models, missing_bytes, shares
from coeld.wire.copying import updated
from coeld.wire.demand import Installed, Priority, Want
from coeld.wire.offer import offer_for
from coeld.wire.records import DeviceRecord

NEVER: Final = float("inf")

Records = Sequence[DeviceRecord]


class Retention:
    """All attributes and results are those of the last `step`."""

    def __init__(self, fallbacks: Fallbacks) -> None:
        self._fallbacks = fallbacks
        self.kept: set[str] = set()
        """These open models are not selected, and stay open."""
        self.cramped: set[str] = set()
        """These selected models can answer only once others have given up memory."""
        self.due = NEVER
        self._ends_at: dict[str, float] = {}
        self._departed: Records = ()
        self._is_in_demand = False
        """A request waits, or a fallback is used."""

    def step(
        self,
        opened: Models,
        selected: Collection[str],
        wants: Collection[Want],
        records: Records,
        now: float,
    ) -> None:
        fallbacks = self._fallbacks
        used = {want.name for want in wants if want.priority >= Priority.WARM}
        queued = {want.name for want in wants if want.priority is Priority.QUEUED}
        standing_in = fallbacks.among({*opened, *selected})
        self._is_in_demand = bool(queued or used & standing_in)
        self.cramped = self._find_cramped(opened, selected, records)

        left_out = fallbacks.worth_keeping(opened).difference(selected)
        released = self._ends_at.keys() - self.kept  # some members may have closed these already
        self._ends_at = {name: self._ends_at.get(name, now + OUTAGE_S) for name in left_out}
        self.due = min((at for at in self._ends_at.values() if at > now), default=NEVER)
        self.kept = {
            name
            for name in left_out - released
            if now < self._ends_at[name]
            or (used.isdisjoint(selected) and self._awaits_devices(name, records))
        }
        must_open = {*selected}.difference(opened, standing_in - queued)
        if must_open or any(self._is_too_large(n, opened, records) for n in used & self.cramped):
            self.kept = set()

        present = {record.origin for record in records}
        is_unsettled = not opened.keys() <= {*selected}
        earlier = (r for r in self._departed if is_unsettled and r.origin not in present)
        self._departed = [*{r.origin: r for r in (*earlier, *fallbacks.departed)}.values()]

    def shares(self, opened: Models, records: Records) -> dict[str, int]:
        """Divide the first device's budget. Until the memory is in demand, the members that have
        left still count, so that no weights move. A kept model's share never grows."""
        unchanged = self._divide(opened, (*records, *self._departed))
        if not self._is_in_demand:
            return unchanged
        if not self.kept:
            return self._divide(opened, records)
        changed = self._divide(opened, _first(records[0], running(records)))
        return min(changed, unchanged, key=lambda sizes: sum(sizes[name] for name in self.kept))

    def _divide(self, opened: Models, records: Records) -> dict[str, int]:
        sizes = shares([*opened.values()], records, self._fallbacks.among(opened))
        return dict(zip(opened, sizes, strict=True))

    def _find_cramped(
        self, opened: Models, selected: Collection[str], records: Records
    ) -> set[str]:
        """Shares can be too small only while members are expected back, or a model is closing."""
        if not self._fallbacks.aliases:
            return set()
        anywhere = {slot.versions.name for record in records for slot in record.models}
        if not (self._fallbacks.departed or anywhere.difference(selected, [""])):
            return set()
        able = running(records)
        return {name for name in selected if name in opened and _is_cramped(opened[name], able)}

    def _is_too_large(self, name: str, opened: Models, records: Records) -> bool:
        """Return whether a model would lack memory even in the shares that it is about to get."""
        able = running(records)
        return _lacks_memory(
            opened[name], able, lambda record: self._divide(opened, _first(record, able))[name]
        )

    def _awaits_devices(self, name: str, records: Records) -> bool:
        slots = (slot for record in records if record.sparing for slot in record.models)
        is_on_paused = any(slot.versions.name == name and slot.serving for slot in slots)
        is_postponed = self._fallbacks.is_postponed(name)
        return self._fallbacks.is_passed_over(name) and not (is_postponed or is_on_paused)


def _first(record: DeviceRecord, others: Iterable[DeviceRecord]) -> Records:
    return record, *(other for other in others if other.origin != record.origin)


def _is_cramped(model: Installed, records: Records) -> bool:
    """Return whether the devices could serve a model, but not within its present shares."""
    is_short = _lacks_memory(model, records, lambda r: offer_for(model.name, r).budget_bytes)
    return is_short and not _lacks_memory(model, records, lambda r: r.memory_budget_bytes)


def _lacks_memory(
    model: Installed, records: Records, share_bytes: Callable[[DeviceRecord], int]
) -> bool:
    offers = [updated(r, memory_budget_bytes=share_bytes(r) - model.slack_bytes) for r in records]
    return missing_bytes(model, offers) > 0
