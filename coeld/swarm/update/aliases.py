"""Keeps second names for models as last-writer-wins rows of the shared table. Pure.

A removed alias stays as an entry without a target, so that a device which was off does not bring
it back.
"""

from collections.abc import Container, Iterable
from typing import Final

from coeld.errors import BadRequest
from coeld.wire.defaults import NO_DEFAULTS, Defaults
from coeld.wire.demand import COUNTER_MAX, MODELS_MAX, Alias, Aliases

DEFAULTS_BYTES_MAX: Final = 1 << 20
"""This limits the defaults of all aliases together, since the table is always sent whole."""


def merged(*lists: Iterable[Alias]) -> Aliases:
    """Return the latest entry for each name."""
    entries = [alias for each in lists for alias in each]
    entries.sort(key=lambda a: (a.ticket, a.target, a.defaults.encoded(), a.label))
    latest = {alias.name: alias for alias in entries}
    return tuple(latest[name] for name in sorted(latest))


def targets(aliases: Iterable[Alias], models: Container[str]) -> dict[str, str]:
    """Map each alias of one of `models` to that model. A model's own name goes before an alias."""
    return {a.name: a.target for a in aliases if a.target in models and a.name not in models}


def defaults_of(aliases: Iterable[Alias], name: str, model: str) -> Defaults:
    """Return the defaults for a request that reached `model` by `name`: those of that alias, or
    else the model's own."""
    found = {alias.name: alias.defaults for alias in aliases if alias.target == model}
    return found.get(name, found.get(model, NO_DEFAULTS))


def next_entry(
    aliases: Aliases, name: str, target: str, defaults: Defaults = NO_DEFAULTS, label: str = ""
) -> Alias:
    """Return the entry that sets an alias, or with an empty target removes it. Raises
    BadRequest."""
    if target and sum(bool(a.target) and a.name != name for a in aliases) >= MODELS_MAX:
        raise BadRequest(f"There are {MODELS_MAX} aliases already: remove one first.")
    others = sum(len(alias.defaults.encoded()) for alias in aliases if alias.name != name)
    if defaults and others + len(defaults.encoded()) > DEFAULTS_BYTES_MAX:
        raise BadRequest(
            f"The defaults of all aliases would exceed {DEFAULTS_BYTES_MAX} bytes: remove an alias "
            "with a long system prompt first."
        )
    return Alias(name, _next_ticket(aliases), target, defaults, label)


def after_edit(before: Aliases, edited: Aliases) -> Aliases:
    """Make the changed entries the latest ones. An entry that is merely missing stays."""
    ticket = _next_ticket(before + edited)
    return merged(before, (each._replace(ticket=ticket) for each in edited if each not in before))


def after_joining(own: Aliases, swarms: Aliases) -> Aliases:
    """Merge a new device's entries with its swarm's. Their tickets come from unrelated histories,
    so its aliases only fill unused names, and its removals are dropped."""
    taken = {alias.name for alias in swarms}
    return merged(swarms, (a._replace(ticket=0) for a in own if a.target and a.name not in taken))


def _next_ticket(aliases: Aliases) -> int:
    return min(max((alias.ticket for alias in aliases), default=0) + 1, COUNTER_MAX)


def check_free(name: str, models: Container[str]) -> None:
    """Raise BadRequest if an alias cannot have this name, because a model has it."""
    if name in models:
        raise BadRequest(
            f"{name} is an installed model. Choose another name, or remove that model first.",
            "destination",
        )


def check_defaults(defaults: Defaults, model: str, is_chat: bool) -> None:
    """Raise BadRequest if the defaults would have no effect on the model."""
    if defaults and not is_chat:
        raise BadRequest(
            f"{model} is not a chat model, so it takes no system prompt or parameters."
        )


def check_unaliased(model: str, aliases: dict[str, str], otherwise: str = "") -> None:
    """Raise BadRequest if removing a model would break an alias. In Ollama, copying a model and
    then removing it is a rename, and loses nothing."""
    if names := sorted(name for name, target in aliases.items() if target == model):
        raise BadRequest(
            f"{model} is also served as {', '.join(names)}. An alias is no copy: removing the "
            f"model would end it too. Remove the alias first{otherwise}.",
            "model",
        )
