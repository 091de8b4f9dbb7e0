"""Ranks the targets of aliases with fallbacks, and states which of them should be open. Pure.

The usable targets come first, in the owner's order, and then the others by their speed. That
follows from the records, so all members rank alike.

An alias is *active* on a device that has it as its default or has had a request for it, until it is
unloaded. That device wants its best target open, and also the one that the small devices could
serve alone. It gossips a target that the swarm keeps losing as *postponed*. Such a target is
unusable, and so is one whose weights cannot be loaded (coeld.swarm.models.target_faults).
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from coeld.ids import NodeId
from coeld.swarm.events import StoreListed
from coeld.swarm.models.selection import Models, small_devices
from coeld.swarm.models.target_faults import STEADY_S, LoadFailure, LossCount, load_failure
from coeld.wire.demand import Installed, Priority
from coeld.wire.health import FAULTS
from coeld.wire.records import DeviceRecord

NEVER: Final = float("inf")


class SpeedEstimate(Protocol):
    """See coeld.swarm.deployment.target_speeds."""

    @property
    def tokens_per_s(self) -> float: ...

    @property
    def is_usable(self) -> bool: ...


Predictor = Callable[[Models, Sequence[DeviceRecord]], Mapping[str, SpeedEstimate]]


class Fallbacks:
    """All attributes and results are those of the last `step`."""

    def __init__(self, new_predictor: Callable[[], Predictor]) -> None:
        self._predict, self._predict_on_small = new_predictor(), new_predictor()
        self._predict_on_some = new_predictor()
        self.aliases: Mapping[str, tuple[str, ...]] = {}
        """This maps each alias to its targets in the owner's order."""
        self.default_alias = ""
        """Requests without a model go to this alias, if to any."""
        self.lost: set[str] = set()
        """These targets need devices that cannot load their weights."""
        self.departed: Sequence[DeviceRecord] = ()
        """These are the last records of the members that have left. Retention clears them."""
        self.due = NEVER
        self._active: dict[str, bool] = {}
        self._best: dict[str, str] = {}
        self._speeds: Mapping[str, SpeedEstimate] = {}
        self._speeds_on_small: Mapping[str, SpeedEstimate] = {}
        self._others: Sequence[DeviceRecord] = ()
        self._failures: dict[str, LoadFailure] = {}
        self._losses: dict[str, LossCount] = {}
        self._postponed_until: dict[tuple[NodeId, str], float] = {}
        """Holds what only other devices have postponed. It outlasts their presence, because the
        device that comes and goes may be this one."""

    def step(
        self,
        aliases: Mapping[str, tuple[str, ...]],
        store: StoreListed,
        models: Models,
        records: Sequence[DeviceRecord],
        now: float,
    ) -> list[tuple[str, str]]:
        """Return the old and the new best target of each active alias for which it has changed."""
        self.aliases = {name: each for name, each in aliases.items() if name not in models}
        self.default_alias = _default_alias(self.aliases, store)
        self._active = {name: on for name, on in self._active.items() if name in self.aliases}
        targets = {n: models[n] for each in self.aliases.values() for n in each if n in models}
        able = running(records) if targets else records[:1]
        self._speeds = self._predict(targets, able)
        self._speeds_on_small = self._predict_on_small(targets, small_devices(able) or able)
        self._follow_departures(records[1:] if targets else (), now)
        self._follow_failures(targets, able, now)
        self._follow_losses(targets, records, now)
        self._follow_postponements(records[1:], now)
        self.due = min(self._timers(), default=NEVER)
        before, self._best = self._best, {name: self.ranked(name)[0] for name in self._actives()}
        return [(old, new) for n, old in before.items() if (new := self._best.get(n, old)) != old]

    def set_active(self, alias: str, is_active: bool) -> None:
        self._active[alias] = is_active

    def unload(self, model: str, is_kept: bool) -> None:
        """Deactivate the aliases that keep a model open: as their best target, or with `is_kept`
        through an outage."""
        for alias, best in self._best.items():
            if model == best or (is_kept and model in self.aliases[alias]):
                self._active[alias] = False

    def is_active(self, alias: str) -> bool:
        return self._active.get(alias, alias == self.default_alias)

    def is_usable(self, target: str) -> bool:
        return self._can_serve(target) and not self.is_postponed(target)

    def ranked(self, alias: str) -> list[str]:
        """Return all targets, the best first."""

        def order(target: str) -> float:
            speed = None if target in self.lost else self._speeds.get(target)
            return -NEVER if self.is_usable(target) else -speed.tokens_per_s if speed else NEVER

        return sorted(self.aliases[alias], key=order)

    def why_unusable(self, target: str) -> str:
        """Return the reason as a sentence about the target, or "" if it is usable."""
        if (speed := self._speeds.get(target)) is None:
            return f"{target} is on no running device"
        if target in self.lost:
            return f"the running devices cannot load some weights of {target}"
        if speed.is_usable:
            waits = f"{target} waits until its devices have stayed for {STEADY_S / 60:.0f} minutes"
            return waits if self.is_postponed(target) else ""
        if not speed.tokens_per_s:
            return f"{target} does not fit the running devices"
        return f"{target} would be read from disk, at {speed.tokens_per_s:.1f} tok/s"

    def wanted(self) -> dict[str, Priority]:
        """Return the models that the active aliases keep open."""
        found: dict[str, Priority] = {}
        for best, *others in map(self.ranked, self._actives()):
            found[best] = Priority.ALIAS
            usable = filter(self.is_usable, others)
            if spare := next((n for n in usable if _is_usable(self._speeds_on_small, n)), None):
                found.setdefault(spare, Priority.FALLBACK)
        return found

    def is_target(self, model: str) -> bool:
        """Return whether it is a target of an active alias."""
        return any(model in self.aliases[alias] for alias in self._actives())

    def is_outranked(self, model: str) -> bool:
        """Return whether it is a target of an active alias, but not its best."""
        return any(model in self.ranked(alias)[1:] for alias in self._actives())

    def is_passed_over(self, model: str) -> bool:
        """Return whether it is an unusable target, and another answers in its place."""
        return self.is_outranked(model) and not self.is_usable(model)

    def is_replaced(self, model: str) -> bool:
        """Return whether it is a target of an active alias for which a later one answers."""
        orders = ((self.aliases[alias], self.ranked(alias)[0]) for alias in self._actives())
        return any(model in targets[: targets.index(best)] for targets, best in orders)

    def is_postponed(self, target: str) -> bool:
        return target in (*self.postponed_here(), *(name for _, name in self._postponed_until))

    def postponed_here(self) -> list[str]:
        return [name for name, losses in self._losses.items() if losses.postpones]

    def among(self, models: Iterable[str]) -> set[str]:
        """Return those of these models that are a fallback for another of them."""
        names = {*models}
        groups = ([name for name in each if name in names] for each in self.aliases.values())
        return {name for group in groups for name in group[1:]}

    def _actives(self) -> list[str]:
        return [*filter(self.is_active, self.aliases)]

    def _can_serve(self, target: str) -> bool:
        return _is_usable(self._speeds, target) and target not in self.lost

    def _suffice(self, target: Installed, records: Sequence[DeviceRecord]) -> bool:
        """Return whether a target would be usable on these devices alone."""
        speeds = self._predict_on_some({target.name: target}, records) if records else {}
        return _is_usable(speeds, target.name)

    def _follow_departures(self, others: Sequence[DeviceRecord], now: float) -> None:
        present = {record.origin for record in others}
        self.departed = [r for r in (*self.departed, *self._others) if r.origin not in present]
        self._others = others

    def _follow_failures(self, targets: Models, able: Sequence[DeviceRecord], now: float) -> None:
        self._failures = {
            name: failure
            for name, target in targets.items()
            if (failure := load_failure(self._failures.get(name), target, able, now))
        }
        self.lost = {
            name
            for name, failure in self._failures.items()
            if not self._suffice(
                targets[name], [r for r in able if r.origin not in failure.devices]
            )
        }

    def _follow_losses(self, targets: Models, records: Sequence[DeviceRecord], now: float) -> None:
        replaceable = sorted({name for each in self._actives() for name in self.aliases[each][:-1]})
        self._losses = {name: self._losses.get(name, LossCount()) for name in replaceable}
        for name, losses in self._losses.items():
            if self._can_serve(name):
                suffice = partial(self._suffice, targets[name])
                losses.note_usable(targets[name], records[1:], suffice, now)
            else:
                losses.note_unusable(name in records[0].in_use, self.departed, now)

    def _follow_postponements(self, others: Sequence[DeviceRecord], now: float) -> None:
        present, own = {record.origin for record in others}, self.postponed_here()
        self._postponed_until = {
            (node, name): min(until, now + STEADY_S)
            for (node, name), until in self._postponed_until.items()
            if node not in present and now < until and name not in own
        } | {
            (record.origin, want.name): NEVER
            for record in others
            for want in record.wants
            if want.priority is Priority.POSTPONED
        }

    def _timers(self) -> list[float]:
        return [
            *(failure.retry_at for failure in self._failures.values()),
            *(losses.ends_at for losses in self._losses.values() if losses.postpones),
            *self._postponed_until.values(),
        ]


def _default_alias(aliases: Mapping[str, tuple[str, ...]], store: StoreListed) -> str:
    """A default that the owner has not chosen gives way to an alias that has it as a target. A new
    device often installs the fallback first, because that is the smallest."""
    if store.configured:
        return store.default if store.default in aliases else ""
    found = [name for name, targets in aliases.items() if store.default in targets]
    return min(found, key=lambda name: aliases[name][-1] == store.default, default="")


def running(records: Sequence[DeviceRecord]) -> Sequence[DeviceRecord]:
    """Leave out devices that are paused, stopping or without a working engine, unless all are."""
    faulty = {node for r in records for node, condition in r.findings if condition in FAULTS}
    sound = (r for r in records if r.origin not in faulty and not r.relapses.unplaced)
    return [r for r in sound if r.data_port and not r.sparing] or records


def _is_usable(speeds: Mapping[str, SpeedEstimate], name: str) -> bool:
    return name in speeds and speeds[name].is_usable
