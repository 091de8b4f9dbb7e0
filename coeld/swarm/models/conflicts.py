"""Resolves conflicts between different models that devices installed under one name. Pure.

A joining device's model gives way to the swarm's. Between members, the swarm serves the highest
release under that name. Every other one is kept under a name made from its hash, unless the served
one is an update of it.
"""

from collections.abc import Collection, Iterable
from typing import Final, Protocol

from coeld.wire.demand import Installed, Release

NAME_CHARS_MAX: Final = 64
HASH_CHARS: Final = 8

UsedName = tuple[str, str]
"""This pairs a name with the start of a hash that it stands for, or for an alias with ""."""


class Versioned(Protocol):
    """A manifest or an `Installed` has these."""

    @property
    def name(self) -> str: ...

    @property
    def release(self) -> Release: ...

    @property
    def replaces(self) -> tuple[str, ...]: ...


def used_name(name: str, model_hash: str) -> UsedName:
    return name, model_hash[:HASH_CHARS]


def used_names(models: Iterable[Versioned]) -> set[UsedName]:
    """A model's name also stands for the versions that it has replaced."""
    return {used_name(m.name, each) for m in models for each in (m.release.model, *m.replaces)}


def must_yield(name: str, model_hash: str, used: Collection[UsedName]) -> bool:
    """Return whether the swarm uses the name of a joining device's model for something else. That
    includes an earlier version, which the model would replace on all members."""
    return used_name(name, model_hash) not in used and any(name == each for each, _ in used)


def served_models(listed: Iterable[Installed]) -> dict[str, Installed]:
    """Choose the model for each name from the lists of all devices."""
    return {model.name: model for model in sorted(listed, key=lambda model: model.release)}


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
        elif loses_name(model, served[model.name]):
            found[kept_name(model.name, model.release.model)] = model.name
    return found
