"""Decides which models are open, how they share memory, and when a request may begin. Pure.

Every device gossips what it wants (coeld.wire.demand). From the same records all compute the same
selection: wanted models by priority, as many as fit in the swarm's memory. Each device opens these
and gives each a share of its budget; within that share the model's auction places its lots.

A model that is no longer selected begins no requests, and is closed once no device has any left.
The targets of an alias may stay open for longer (coeld.swarm.models.retention).
Requests for a model that is not open take a ticket, and models are opened in that order. If others
are already waiting when a model has loaded, it keeps its place for a turn of several times its load
time, so that competing clients spend most of the time on answers and not on switching.
No request begins while its model changes to a new version (coeld.swarm.models.release).

A device stops wanting a model, even its default, when the owner unloads it at any device, or after
the idle time. The next request opens it again.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from coeld.swarm.events import (
    AliasRequested,
    AssignSlot,
    BeginRequest,
    DeleteModel,
    Effect,
    InstallsChanged,
    ModelEvent,
    RefuseRequest,
    RequestEnded,
    RequestQueued,
    SharedTableChanged,
    StoreListed,
    UnloadRequested,
)
from coeld.swarm.models.conflicts import served_models
from coeld.swarm.models.fallbacks import Fallbacks
from coeld.swarm.models.models_view import ModelsView, ResidentView, UseView
from coeld.swarm.models.retention import Retention
from coeld.swarm.models.selection import Models, fit_together, missing_bytes, want_order
from coeld.swarm.models.unloading import UnloadOrders
from coeld.swarm.table.deletions import is_deleted
from coeld.wire.copying import updated
from coeld.wire.demand import (
    COUNTER_MAX,
    MODELS_MAX,
    SLOTS_MAX,
    Install,
    Installed,
    Priority,
    Want,
)
from coeld.wire.records import DeviceRecord

NEVER: Final = float("inf")
WARM_S: Final = 300.0
"""After its last request, a model without a keep-alive ranks above the default for this long."""
TURN_LOADS: Final = 4
"""A turn lasts this many times the model's load time, so switching takes a fifth of the time."""
TURN_S: Final = 10.0, 300.0
"""A turn stays within these limits."""
PAUSE_S: Final = 1.0, 15.0
"""A turn ends early after a pause between requests as long as the load time, within these."""


@dataclass(slots=True)
class Use:
    """Tracks this device's requests for one model."""

    waiting: list[int] = field(default_factory=list)
    running: set[int] = field(default_factory=set)
    ticket: int = 0
    queued: bool = False
    turn_ends: float = NEVER
    """This is NEVER until its turn has begun."""
    used_at: float = -NEVER
    keep_alive_s: float | None = 0.0
    """This is the latest that a request has set since the model was opened, if any has."""

    @property
    def warm_until(self) -> float:
        return self.used_at + (WARM_S if self.keep_alive_s is None else self.keep_alive_s)

    def release(self) -> None:
        """Keep the model no longer than its requests last."""
        self.keep_alive_s, self.turn_ends = 0.0, -NEVER


@dataclass(slots=True)
class Resident:
    """Describes a model that has one of this device's slots."""

    model: Installed
    slot: int
    since: float
    load_s: float = 0.0
    loaded: bool = False
    """It could answer at some time since it was last selected."""


class Residency:
    """Decides for this device. After `step`, `advertised` updates its record."""

    def __init__(self, fallbacks: Fallbacks, idle_s: float = NEVER) -> None:
        """No model is wanted for longer than `idle_s` without a request."""
        self._idle_s = idle_s
        self._orders = UnloadOrders()
        self.store: StoreListed | None = None
        self.models: Models = {}
        """This holds the newest version of each model that a device has and is not to delete."""
        self.residents: dict[str, Resident] = {}
        self.uses: dict[str, Use] = {}
        self.fallbacks = fallbacks
        self._retention = Retention(fallbacks)
        self._unloaded = ""
        self._advertised_wants: tuple[Want, ...] = ()
        self.due = NEVER
        """At this time, `step` has something to do even without an event."""
        self._selected: list[str] = []
        self.table = SharedTableChanged()
        self._installs: tuple[Install, ...] = ()
        self._reinstalled: set[str] = set()
        """Others use a new installation of these models, so deleting the old one cannot wait."""
        self.to_delete: dict[str, bool] = {}
        """This maps the models to delete from this device to whether that was ordered yet."""

    @property
    def default(self) -> str:
        """Return the default model, which for an alias with fallbacks is its best target."""
        if alias := self.fallbacks.default_alias:
            return self.fallbacks.ranked(alias)[0]
        return self.store.default if self.store else ""

    @property
    def unloaded(self) -> str:
        """Name the default model if it is to stay closed until the next request for it."""
        if alias := self.fallbacks.default_alias:
            return "" if self.fallbacks.is_active(alias) else self.default
        return self._unloaded

    def take(self, event: ModelEvent, now: float) -> None:
        match event:
            case StoreListed():
                self.store = event
            case InstallsChanged(installs):
                self._installs = installs
            case RequestQueued(request, name, keep_alive_s):
                use = self.uses.setdefault(name, Use())
                use.waiting.append(request)
                if keep_alive_s is not None or not use.keep_alive_s:
                    use.keep_alive_s = keep_alive_s
                self._unload(name, keep_alive_s == 0)
                self._orders.withdraw(name)
            case AliasRequested(name, keep_alive_s):
                self.fallbacks.set_active(name, keep_alive_s != 0)
            case RequestEnded(request, name) if name in self.uses:
                use = self.uses[name]
                use.waiting = [other for other in use.waiting if other != request]
                use.running.discard(request)
                use.used_at = now
            case UnloadRequested(name, default_too, everywhere):
                self.uses.get(name, Use()).release()
                if default_too:
                    self._unload(name, True)
                if everywhere:
                    self._orders.give(name, now)
            case SharedTableChanged():
                self.table = event

    def _unload(self, name: str, unloaded: bool) -> None:
        if unloaded:
            self.fallbacks.unload(name, is_kept=name in self._retention.kept)
        if self.store and name == self.store.default:
            self._unloaded = name if unloaded else ""

    def step(
        self,
        records: Sequence[DeviceRecord],
        ready: Collection[int],
        now: float,
        switching: Collection[int] = (),
    ) -> list[Effect]:
        """Decide, given the `records` of all present devices with this one first. The models in the
        `ready` slots can answer, or are known to lack memory. The `switching` slots change to a new
        version, and begin no requests."""
        assert self.store is not None
        others, aliases = records[1:], self.table.fallback_aliases
        self.models = self._models(records)
        for old, new in self.fallbacks.step(aliases, self.store, self.models, records, now):
            former, successor = self.uses.get(old, Use()), self.uses.setdefault(new, Use())
            successor.used_at = max(successor.used_at, former.used_at)  # for the idle time
            former.release()
        idle = [name for name, at in self._idle_at().items() if now >= at]
        for name in (*self._orders.step(others, now), *idle):
            self.take(UnloadRequested(name, default_too=True), now)
        theirs = [want for record in others for want in record.wants]
        budgets = [record.memory_budget_bytes for record in records]
        effects = self._refuse(records)
        self._select(theirs, records, ready, now)
        effects += self._begin(theirs, switching, now)
        if self._queue(theirs, now):
            self._select(theirs, records, ready, now)
            effects += self._begin(theirs, switching, now)
            self._queue(theirs, now)
        in_use = {name for record in others for name in record.in_use}
        effects += self._close(in_use - self._reinstalled)
        effects += self._open(budgets, now) + self._delete()
        self._summarize(theirs, now)
        return effects

    def view(self) -> ModelsView:
        fallbacks, aliases = self.fallbacks, self.fallbacks.aliases
        return ModelsView(
            store=self.store,
            served=self.models,
            pending_deletions=self.table.pending_deletions,
            selected=tuple(self._selected),
            residents={
                name: ResidentView(each.model, each.load_s, each.loaded, self.is_cramped(name))
                for name, each in self.residents.items()
            },
            uses={
                name: UseView(len(use.running), len(use.waiting), use.keep_alive_s, use.warm_until)
                for name, use in self.uses.items()
            },
            unloaded=self.unloaded,
            idle_s=self._idle_s,
            idle_at=self._idle_at(),
            aliases=aliases,
            ranked={alias: tuple(fallbacks.ranked(alias)) for alias in aliases},
            default_alias=fallbacks.default_alias,
            why_unusable={n: fallbacks.why_unusable(n) for each in aliases.values() for n in each},
            lost=frozenset(fallbacks.lost),
        )

    def is_cramped(self, name: str) -> bool:
        """Whether it lacks only memory that other models give up as soon as a request waits."""
        return name in self._retention.cramped

    def is_idle(self, name: str | None) -> bool:
        use = self.uses.get(name or "", Use())
        return self.store is not None and not (use.waiting or use.running)

    def is_dormant(self, name: str | None, records: Sequence[DeviceRecord]) -> bool:
        """Return whether this device is paused and alone, and could serve an idle model."""
        if records[1:] or not records[0].sparing or not self.is_idle(name):
            return False
        model = self.models.get(name or "")
        return model is not None and not missing_bytes(model, records)

    def shares(self, records: Sequence[DeviceRecord]) -> dict[int, int]:
        """Divide this device's budget by slot. The result is empty if one model has it all."""
        if len(self.residents) < 2:
            return {}
        opened = {name: resident.model for name, resident in self.residents.items()}
        sizes = self._retention.shares(opened, records)
        return {self.residents[name].slot: size for name, size in sizes.items()}

    # Installed models

    def _models(self, records: Sequence[DeviceRecord]) -> Models:
        """Return the models that requests may name, and note which are to be deleted here."""
        assert self.store is not None
        me, pending = records[0].origin, self.table.pending_deletions
        self.to_delete = {
            model.name: self.to_delete.get(model.name, False)
            for model in self.store.models
            if is_deleted(pending, me, model)
        }
        theirs = [
            m for r in records[1:] for m in r.installed if not is_deleted(pending, r.origin, m)
        ]
        closing = {name for device, name, _ in pending if device == me}
        self._reinstalled = closing.intersection(model.name for model in theirs)
        listed = [*self._listed(), *(model for model in theirs if model.name not in closing)]
        return served_models(listed)

    def _listed(self) -> list[Installed]:
        assert self.store is not None
        return [model for model in self.store.models if model.name not in self.to_delete]

    def _delete(self) -> list[Effect]:
        closed = [n for n, done in self.to_delete.items() if not done and n not in self.residents]
        self.to_delete |= dict.fromkeys(closed, True)
        return [DeleteModel(name) for name in closed]

    # Requests

    def _refuse(self, records: Sequence[DeviceRecord]) -> list[Effect]:
        """Refuse requests for a model that is gone, or that would not fit even alone."""
        effects: list[Effect] = []
        for name, use in self.uses.items():
            is_open = name in self.residents and name not in self._retention.kept
            if not use.waiting or (name in self.models and is_open):
                continue
            missing = missing_bytes(self.models[name], records) if name in self.models else 0
            if missing or name not in self.models:
                effects += [RefuseRequest(request, missing) for request in use.waiting]
                use.waiting = []
                use.release()
        return effects

    def _begin(
        self, theirs: Sequence[Want], switching: Collection[int], now: float
    ) -> list[Effect]:
        effects: list[Effect] = []
        blocked = self._queued(theirs).difference(self._selected)
        for name, use in self.uses.items():
            resident = self.residents.get(name)
            if resident is None or not resident.loaded or resident.slot in switching:
                continue
            if not use.waiting or self._turn_is_over(name, now) or self.is_cramped(name):
                continue
            effects += [BeginRequest(request, resident.slot) for request in use.waiting]
            use.running.update(use.waiting)
            use.waiting = []
            if use.queued and use.turn_ends == NEVER:
                turn_s = _within(TURN_LOADS * resident.load_s, TURN_S)
                use.turn_ends = now + turn_s if blocked else now
            elif not use.queued and use.ticket <= self._last_ticket(theirs, besides=name):
                use.ticket = self._next_ticket(theirs)
        return effects

    def _queue(self, theirs: Sequence[Want], now: float) -> bool:
        """End turns and give tickets to waiting requests. Return whether anything changed."""
        changed = False
        for name, use in self.uses.items():
            left = not use.waiting and use.turn_ends == NEVER
            if use.queued and (left or self._turn_is_over(name, now)):
                use.queued = False
                changed = True
            if use.waiting and not use.queued:
                use.ticket = self._next_ticket(theirs)
                use.queued = True
                use.turn_ends = NEVER
                changed = True
        return changed

    def _turn_is_over(self, name: str, now: float) -> bool:
        return self.uses[name].queued and now >= self._turn_ends(name)

    def _turn_ends(self, name: str) -> float:
        use, resident = self.uses[name], self.residents.get(name)
        if use.running or use.waiting or resident is None:
            return use.turn_ends
        return min(use.turn_ends, use.used_at + _within(resident.load_s, PAUSE_S))

    def _queued(self, theirs: Iterable[Want]) -> set[str]:
        """Return the models for which a request waits, or has its turn, on any device."""
        found = {want.name for want in theirs if want.priority is Priority.QUEUED}
        return found | {name for name, use in self.uses.items() if use.queued}

    def _last_ticket(self, theirs: Iterable[Want], besides: str = "") -> int:
        tickets = [(want.name, want.ticket) for want in theirs]
        tickets += [(name, use.ticket) for name, use in self.uses.items()]
        return max((ticket for name, ticket in tickets if name != besides), default=0)

    def _next_ticket(self, theirs: Iterable[Want]) -> int:
        return min(COUNTER_MAX, self._last_ticket(theirs) + 1)

    # Demand

    def _idle_at(self) -> dict[str, float]:
        """Return when each loaded model without requests reaches the idle time."""
        return {
            name: max(self.uses.get(name, Use()).used_at, each.since + each.load_s) + self._idle_s
            for name, each in self.residents.items()
            if each.load_s and self.is_idle(name)
        }

    def _wants(self, theirs: Sequence[Want], now: float) -> list[Want]:
        contested, for_aliases = bool(self._queued(theirs)), self.fallbacks.wanted()
        found = [Want(name, Priority.POSTPONED, 0) for name in self.fallbacks.postponed_here()]
        for name in sorted({*self.uses, *for_aliases, self.default} - {""}):
            use = self.uses.get(name) or Use()
            reasons = self._priority(name, use, contested, now), for_aliases.get(name)
            if priorities := [each for each in reasons if each is not None]:
                found.append(Want(name, max(priorities), use.ticket))
        return sorted(found, key=want_order)[:MODELS_MAX]

    def _priority(self, name: str, use: Use, contested: bool, now: float) -> Priority | None:
        assert self.store is not None
        if use.queued:
            return Priority.QUEUED
        is_passed_over = self.fallbacks.is_passed_over(name)
        if is_passed_over and use.keep_alive_s == 0:
            return None  # it stays open for its answers, but does not displace its fallback
        if use.running and not (use.keep_alive_s == 0 and self.fallbacks.is_outranked(name)):
            return Priority.BUSY if contested else Priority.WARM
        if name in self.residents and now < use.warm_until:
            return Priority.WARM
        if name == self.default and name != self.unloaded and not is_passed_over:
            return Priority.DEFAULT if self.store.configured else Priority.IMPLIED
        return Priority.IDLE if name in self.residents and use.keep_alive_s is None else None

    def _select(
        self,
        theirs: Sequence[Want],
        records: Sequence[DeviceRecord],
        ready: Collection[int],
        now: float,
    ) -> None:
        wants = [
            want
            for want in (*theirs, *self._wants(theirs, now))
            if want.priority >= Priority.WARM or not self.fallbacks.is_postponed(want.name)
        ]
        opened = {name: self.models[name] for name in self.residents if name in self.models}
        self._selected = self._retention.select(wants, self.models, opened, records, now)
        for name, resident in self.residents.items():
            resident.model = self.models.get(name, resident.model)
            resident.loaded = name in self._selected and (resident.loaded or resident.slot in ready)
            if resident.loaded and not resident.load_s:
                resident.load_s = now - resident.since

    # Slots

    def _in_use(self) -> list[str]:
        running = {name for name, use in self.uses.items() if use.running}
        return sorted(self.residents.keys() & {*self._selected, *running, *self._retention.kept})

    def _close(self, used_elsewhere: Collection[str]) -> list[Effect]:
        effects: list[Effect] = []
        for name in sorted(self.residents.keys() - self._in_use() - set(used_elsewhere)):
            effects.append(AssignSlot("", slot=self.residents.pop(name).slot))
            if (use := self.uses.get(name)) and not use.waiting:
                use.release()
        return effects

    def _open(self, budgets: Collection[int], now: float) -> list[Effect]:
        effects: list[Effect] = []
        for name in (name for name in self._selected if name not in self.residents):
            residents = self.residents.values()
            if fit_together([self.models[name], *(each.model for each in residents)], budgets):
                slot = min({*range(SLOTS_MAX)} - {each.slot for each in residents})
                self.residents[name] = Resident(self.models[name], slot, now)
                effects.append(AssignSlot(name, slot=slot))
        return effects

    def _summarize(self, theirs: Sequence[Want], now: float) -> None:
        assert self.store is not None
        wants = self._wants(theirs, now)
        wanted = (want.name for want in wants if want.name in self.uses)
        running = (name for name, use in self.uses.items() if use.running)
        kept = sorted(self._retention.kept & self.uses.keys())  # for their idle time
        self.uses = {name: self.uses[name] for name in (*wanted, *running, *kept)}
        timers = [use.warm_until for use in self.uses.values()]
        timers += [self._turn_ends(name) for name, use in self.uses.items() if use.queued]
        timers += self._idle_at().values()
        timers += self._orders.due, self.fallbacks.due, self._retention.ends_at
        self.due = min((at for at in timers if at > now), default=NEVER)
        self._advertised_wants = tuple(wants)

    def advertised(self, record: DeviceRecord) -> DeviceRecord:
        """Return this device's record with the outcome of the last `step`."""
        assert self.store is not None
        return updated(
            record,
            wants=self._advertised_wants,
            in_use=tuple(self._in_use()),
            installed=tuple(self._listed()[:MODELS_MAX]),
            installs=self._installs,
            unloads=self._orders.advertised,
            table_digest=self.table.digest,
        )


def _within(value: float, bounds: tuple[float, float]) -> float:
    return min(max(value, bounds[0]), bounds[1])
