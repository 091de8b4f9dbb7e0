"""Keeps the targets of an alias in memory through an outage, like a model without an alias. Pure.

Requests go to a fallback at once, but loading the better target again can take minutes. So a target
that has become unusable is *kept*: it enters the selection (coeld.swarm.models.selection) above all
defaults, and below all models that are used. During the outage the open models count as fitting
together, as they did before it. One timer ends both, OUTAGE_S after the outage began.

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

from coeld.swarm.models.fallbacks import Fallbacks, running
from coeld.swarm.models.selection import Models, missing_bytes, select, shares
from coeld.wire.copying import updated
from coeld.wire.demand import COUNTER_MAX, Installed, Priority, Want
from coeld.wire.offer import offer_for
from coeld.wire.records import DeviceRecord

NEVER: Final = float("inf")
OUTAGE_S: Final = 29.0
"""A member is expected back for this long after it was found missing, which takes a second or more.
The shares of memory are then settled before placement's grace period of 30 s ends."""
KEPT: Final = Priority.DEFAULT, COUNTER_MAX + 1
"""This is a kept target's priority and ticket. It is not gossiped."""

Records = Sequence[DeviceRecord]


class Retention:
    """All attributes and results are those of the last `select`."""

    def __init__(self, fallbacks: Fallbacks) -> None:
        self._fallbacks = fallbacks
        self.kept: set[str] = set()
        """These unusable targets stay open, although nobody uses them."""
        self.cramped: set[str] = set()
        """These selected models can answer only once others have given up memory."""
        self.ends_at = -NEVER
        """The outage ends at this time, unless a kept target is in nobody's way."""
        self._replaced: set[str] = set()
        """These open targets are unusable, and later ones answer in their place."""
        self._awaited: set[str] = set()
        """These replaced targets have not been given up, and have the priority KEPT."""
        self._is_outage = False
        self._is_in_demand = False
        """A request waits, or a fallback is used."""

    def select(
        self, wants: Collection[Want], models: Models, opened: Models, records: Records, now: float
    ) -> list[str]:
        """Return the models that are to answer, the most wanted first."""
        fallbacks, budgets = self._fallbacks, [record.memory_budget_bytes for record in records]
        used = {want.name for want in wants if want.priority >= Priority.WARM}
        self._follow_outage(opened, used, records, now)
        held = opened if self._is_outage and any(map(fallbacks.is_target, opened)) else {}
        keeping = (Want(name, *KEPT) for name in self._awaited)
        chosen = select([*wants, *keeping], models, budgets, held)
        self._awaited &= {*chosen}  # one that is left out never returns: members may have closed it
        self.kept = self._awaited - used
        selected = [name for name in chosen if name not in self.kept]
        self.cramped = self._find_cramped(opened, selected, records)
        if held and any(self._is_too_large(n, opened, records) for n in used & self.cramped):
            self._awaited, self.ends_at = set(), now
            return self.select(wants, models, opened, records, now)
        is_waiting = any(want.priority is Priority.QUEUED for want in wants)
        self._is_in_demand = is_waiting or bool(used & fallbacks.among({*opened, *selected}))
        return selected

    def _follow_outage(self, opened: Models, used: set[str], records: Records, now: float) -> None:
        """An outage begins when a member leaves, and anew when an open target is replaced. It ends
        early when all are back."""
        fallbacks = self._fallbacks
        before, self._replaced = self._replaced, {*filter(fallbacks.is_replaced, opened)}
        new = self._replaced - before
        if new or (fallbacks.departed and not self._is_outage):
            self.ends_at = now + OUTAGE_S
        elif not (fallbacks.departed or self._replaced):
            self.ends_at = -NEVER
        is_quiet = used.isdisjoint(opened.keys() - self._replaced)
        self._awaited = {
            name
            for name in new | (self._awaited & self._replaced)
            if now < self.ends_at or (is_quiet and self._awaits_devices(name, records))
        }
        self._is_outage = now < self.ends_at or bool(self._awaited)
        if not self._is_outage:
            fallbacks.departed = ()

    def shares(self, opened: Models, records: Records) -> dict[str, int]:
        """Divide the first device's budget. Until the memory is in demand, the members that have
        left still count, so that no weights move. A kept model's share never grows."""
        unchanged = self._divide(opened, (*records, *self._fallbacks.departed))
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
        """Shares can be too small only during an outage, or while a model is closing."""
        if not self._fallbacks.aliases:
            return set()
        anywhere = {slot.versions.name for record in records for slot in record.models}
        if not (self._is_outage or anywhere.difference(selected, [""])):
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
        return not (is_on_paused or self._fallbacks.is_postponed(name))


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
