"""Ranks the targets of aliases with fallbacks, and states which of them should be open. Pure.

The usable targets come first, in the owner's order, and then the others by their speed. That
follows from the records, so all members rank alike.

An alias is *active* on a device that has it as its default or has had a request for it, until it is
unloaded. That device wants its best target open, and also the one that the small devices could
serve alone. It gossips a target that it keeps losing as *postponed*, which makes it unusable.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from coeld.ids import NodeId
from coeld.swarm.events import StoreListed
from coeld.swarm.update.selection import Models, small_devices
from coeld.wire.demand import Priority
from coeld.wire.health import FAULTS
from coeld.wire.records import DeviceRecord

NEVER: Final = float("inf")
LOSSES_MAX: Final = 3
STEADY_S: Final = 300.0
"""A target that is lost LOSSES_MAX times is postponed. The count ends after this time without a
loss or a return."""


class SpeedEstimate(Protocol):
    """See coeld.swarm.deployment.target_speeds."""

    @property
    def tokens_per_s(self) -> float: ...

    @property
    def is_usable(self) -> bool: ...


Predictor = Callable[[Models, Sequence[DeviceRecord]], Mapping[str, SpeedEstimate]]


@dataclass(slots=True)
class _History:
    is_usable: bool = False
    losses: int = 0
    steady_at: float = -NEVER

    def add(self, is_usable: bool, now: float) -> None:
        if now >= self.steady_at:
            self.losses = 0
        if is_usable != self.is_usable:
            self.is_usable, self.steady_at = is_usable, now + STEADY_S
            self.losses += not is_usable


class Fallbacks:
    """All attributes and results are those of the last `step`."""

    def __init__(self, new_predictor: Callable[[], Predictor]) -> None:
        self._predict, self._predict_on_small = new_predictor(), new_predictor()
        self.aliases: Mapping[str, tuple[str, ...]] = {}
        """This maps each alias to its targets in the owner's order."""
        self.default_alias = ""
        """Requests without a model go to this alias, if to any."""
        self.due = NEVER
        self._active: dict[str, bool] = {}
        self._best: dict[str, str] = {}
        self._speeds: Mapping[str, SpeedEstimate] = {}
        self._speeds_on_small: Mapping[str, SpeedEstimate] = {}
        self._histories: dict[str, _History] = {}
        self._postponed_until: dict[tuple[NodeId, str], float] = {}
        """Holds what other devices have postponed. It outlasts their presence, because the device
        that comes and goes may be this one."""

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
        able = _running(records) if targets else records[:1]
        self._speeds = self._predict(targets, able)
        self._speeds_on_small = self._predict_on_small(targets, small_devices(able) or able)
        self._follow_losses(records[1:], now)
        before, self._best = self._best, {name: self.ranked(name)[0] for name in self._actives()}
        return [(old, new) for n, old in before.items() if (new := self._best.get(n, old)) != old]

    def set_active(self, alias: str, is_active: bool) -> None:
        self._active[alias] = is_active

    def unload(self, model: str) -> None:
        """Deactivate the aliases whose best target this is."""
        self._active |= {alias: False for alias, best in self._best.items() if best == model}

    def is_active(self, alias: str) -> bool:
        return self._active.get(alias, alias == self.default_alias)

    def is_usable(self, target: str) -> bool:
        return _is_usable(self._speeds, target) and not self.is_postponed(target)

    def ranked(self, alias: str) -> list[str]:
        """Return all targets, the best first."""

        def order(target: str) -> float:
            speed = self._speeds.get(target)
            return -NEVER if self.is_usable(target) else -speed.tokens_per_s if speed else NEVER

        return sorted(self.aliases[alias], key=order)

    def why_unusable(self, target: str) -> str:
        """Return the reason as a sentence about the target, or "" if it is usable."""
        if (speed := self._speeds.get(target)) is None:
            return f"{target} is on no running device"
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

    def is_passed_over(self, model: str) -> bool:
        """Return whether it is an unusable target, and another answers in its place."""
        has_other = any(model in self.ranked(alias)[1:] for alias in self._actives())
        return has_other and not self.is_usable(model)

    def is_postponed(self, target: str) -> bool:
        return target in (*self.postponed_here(), *(name for _, name in self._postponed_until))

    def postponed_here(self) -> list[str]:
        return [name for name, each in self._histories.items() if each.losses >= LOSSES_MAX]

    def among(self, models: Iterable[str]) -> set[str]:
        """Return those of these models that are a fallback for another of them."""
        names = {*models}
        groups = ([name for name in each if name in names] for each in self.aliases.values())
        return {name for group in groups for name in group[1:]}

    def _actives(self) -> list[str]:
        return [*filter(self.is_active, self.aliases)]

    def _follow_losses(self, others: Sequence[DeviceRecord], now: float) -> None:
        replaceable = sorted({name for each in self._actives() for name in self.aliases[each][:-1]})
        self._histories = {name: self._histories.get(name, _History()) for name in replaceable}
        for name, history in self._histories.items():
            history.add(_is_usable(self._speeds, name), now)
        present = {record.origin for record in others}
        self._postponed_until = {
            (node, name): min(until, now + STEADY_S)
            for (node, name), until in self._postponed_until.items()
            if node not in present and now < until
        } | {
            (record.origin, want.name): NEVER
            for record in others
            for want in record.wants
            if want.priority is Priority.POSTPONED
        }
        ends = (self._histories[name].steady_at for name in self.postponed_here())
        self.due = min([*ends, *self._postponed_until.values()], default=NEVER)


def _default_alias(aliases: Mapping[str, tuple[str, ...]], store: StoreListed) -> str:
    """A default that the owner has not chosen gives way to an alias that has a fallback for it."""
    if store.configured:
        return store.default if store.default in aliases else ""
    return next((name for name, targets in aliases.items() if store.default in targets[:-1]), "")


def _running(records: Sequence[DeviceRecord]) -> Sequence[DeviceRecord]:
    """Leave out devices that are paused, stopping or without a working engine, unless all are."""
    faulty = {node for r in records for node, condition in r.findings if condition in FAULTS}
    sound = (r for r in records if r.origin not in faulty and not r.relapses.unplaced)
    return [r for r in sound if r.data_port and not r.sparing] or records


def _is_usable(speeds: Mapping[str, SpeedEstimate], name: str) -> bool:
    return name in speeds and speeds[name].is_usable
