"""Shows the swarm's models and aliases at one moment, as a part of coeld.swarm.view. Pure."""

from collections.abc import Container, Mapping
from typing import NamedTuple

from msgspec import Struct

from coeld.swarm.events import StoreListed
from coeld.wire.demand import Installed


class ResidentView(NamedTuple):
    """Describes a model that has one of this device's slots."""

    model: Installed
    load_s: float
    """This is 0 until it has loaded."""
    loaded: bool
    """It could answer at some time since it was last selected."""
    is_cramped: bool
    """It lacks only memory that other models give up as soon as a request waits."""


class UseView(NamedTuple):
    """Describes this device's requests for one model."""

    running: int = 0
    waiting: int = 0
    keep_alive_s: float | None = None
    warm_until: float = 0.0


class ModelsView(Struct, frozen=True):
    store: StoreListed | None
    served: Mapping[str, Installed]
    """This has the newest version of each model that a device has and is not to delete."""
    pending_deletions: frozenset[tuple[str, str, str]]
    selected: tuple[str, ...]
    residents: Mapping[str, ResidentView]
    uses: Mapping[str, UseView]
    unloaded: str
    """This names the default model if it is to stay closed until the next request for it."""
    idle_s: float
    idle_at: Mapping[str, float]
    """At these times, the loaded models without requests have been idle for `idle_s`."""
    aliases: Mapping[str, tuple[str, ...]]
    """This maps each alias with fallbacks to its targets in the owner's order."""
    ranked: Mapping[str, tuple[str, ...]]
    """This has the same targets, the best first."""
    default_alias: str
    why_unusable: Mapping[str, str]
    """This has a sentence for each target, or "" if it is usable."""
    lost: frozenset[str]
    """These targets need devices that cannot load their weights."""

    def is_loading(self, name: str) -> bool:
        """Return whether its requests wait for nothing but its own loading."""
        return name in self.selected and name in self.residents and not self.residents[name].loaded

    def is_usable(self, target: str) -> bool:
        return self.why_unusable.get(target) == ""

    def target(self, alias: str, without: Container[str] = ()) -> str:
        """Return the model that answers for an alias with fallbacks now, or "" if none is left.
        Until the best one has loaded, that is a usable one which is loaded and stays open."""
        ranked = [name for name in self.ranked[alias] if name not in without]
        if ranked and ranked[0] in self.selected:
            loaded = (n for n in ranked if n in self.residents and self.residents[n].loaded)
            return next(filter(self.is_usable, loaded), ranked[0])
        return next(iter(ranked), "")

    def expires_in_s(self, name: str, is_default: bool, now: float) -> float:
        """Return the rest of a model's idle time or keep-alive. Both begin when requests end."""
        left_s, use = self.idle_at.get(name, now + self.idle_s) - now, self.uses.get(name)
        if is_default or use is None or use.keep_alive_s is None:
            return left_s
        return min(left_s, use.keep_alive_s if use.running or use.waiting else use.warm_until - now)
