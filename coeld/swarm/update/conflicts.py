"""Resolves conflicts between different models that devices installed under one name. Pure.

The swarm serves the highest release under that name. Every other one is kept under a name made
from its hash, unless the served one is an update of it.

An unconfirmed manifest (coeld.store.integrity.manifest_files) may owe its hash to a flipped bit, so
it never displaces another model. A second device with the same hash confirms it. If single devices
disagree and none is confirmed, the one that was running wins over the one that returns.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, auto
from typing import Final

from coeld.wire.demand import Installed, Release

NAME_CHARS_MAX: Final = 64
HASH_CHARS: Final = 8
INCUMBENT_S: Final = 20.0
"""A device that has run this long has met the devices that started together with it."""


class ManifestStanding(Enum):
    """States what the other devices' manifests mean for an unconfirmed one."""

    UNCHALLENGED = auto()
    CONFIRMED = auto()
    DISPUTED = auto()
    OVERRULED = auto()


def served_models(listed: Sequence[Installed]) -> dict[str, Installed]:
    """Choose the model for each name from the lists of all devices, this device's first."""
    copies = Counter((model.name, model.release) for model in listed if model.unconfirmed)
    ascending = sorted(listed, key=lambda model: model.release)
    found = {m.name: m for m in ascending if not m.unconfirmed or copies[m.name, m.release] > 1}
    for model in listed:
        found.setdefault(model.name, model)
    for model in ascending:
        if model.release > found[model.name].release and _same_line(model, found[model.name]):
            found[model.name] = model
    return found


def standing(
    own: Installed, served: Installed, others: Collection[Installed], uptime_s: float
) -> ManifestStanding:
    """Judge this device's unconfirmed manifest, given those of that name on the other devices."""
    if any(model.release == own.release for model in others):
        return ManifestStanding.CONFIRMED
    if not _same_line(own, served):
        return ManifestStanding.OVERRULED
    if own.release != served.release or all(_same_line(own, model) for model in others):
        return ManifestStanding.UNCHALLENGED
    return ManifestStanding.CONFIRMED if uptime_s >= INCUMBENT_S else ManifestStanding.DISPUTED


def is_accepted(release: Release, served: Installed, listed: Iterable[Installed]) -> bool:
    """Return whether a version may be fetched from the device that lists these models."""
    doubtful = (
        m for m in listed if m.unconfirmed and (m.name, m.release) == (served.name, release)
    )
    return release <= served.release and all(_same_line(model, served) for model in doubtful)


def _same_line(one: Installed, other: Installed) -> bool:
    """Return whether the two are the same model, or one is an update of the other."""
    old, new = (one, other) if one.release < other.release else (other, one)
    return old.release.model in (new.release.model, *new.replaces)


def kept_name(name: str, model_hash: str) -> str:
    """Return the name under which a model stays when another one takes its name."""
    return f"{name[: NAME_CHARS_MAX - HASH_CHARS - 1]}-{model_hash[:HASH_CHARS]}"


def former_name(name: str, model_hash: str) -> str:
    """Return the name that a kept model had before, or "" if this is not a kept model."""
    stem, _, suffix = name.rpartition("-")
    return stem if suffix == model_hash[:HASH_CHARS] else ""


def loses_name(model: Installed, served: Installed) -> bool:
    """Return whether `served` takes the name of `model` without being an update of it."""
    return served.release > model.release and not _same_line(model, served)


def conflicts(listed: Iterable[Installed]) -> dict[str, str]:
    """Map the names of kept models, and of those about to be kept, to the names they had."""
    models = sorted(listed, key=lambda model: model.release)
    served, found = served_models(models), {}
    for model in models:
        if former := former_name(model.name, model.release.model):
            found[model.name] = former
        elif not model.unconfirmed and loses_name(model, served[model.name]):
            found[kept_name(model.name, model.release.model)] = model.name
    return found
