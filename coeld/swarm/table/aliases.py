"""Keeps second names for models as last-writer-wins rows of the shared table. Pure.

A removed alias stays as an entry without a target, so that a device which was off does not bring
it back.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from coeld.errors import BadRequest
from coeld.wire.defaults import FALLBACKS_MAX, NO_DEFAULTS, Defaults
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
    """Map each alias to its first target among `models`. A model's own name takes precedence."""
    found = {a.name: [name for name in a.targets if name in models] for a in aliases}
    return {name: names[0] for name, names in found.items() if names and name not in models}


def with_fallbacks(aliases: Iterable[Alias]) -> dict[str, tuple[str, ...]]:
    """Map each alias that has fallbacks to all its targets."""
    return {a.name: a.targets for a in aliases if a.targets[1:] and a.name not in a.targets}


def plain_alias(aliases: Iterable[Alias], name: str) -> str:
    """Return `name` if that alias only selects a model and sets no defaults, and otherwise ""."""
    return next((a.name for a in aliases if a.name == name and not a.defaults.given()), "")


def defaults_of(aliases: Iterable[Alias], name: str, model: str) -> Defaults:
    """Return the defaults for a request that reached `model` by `name`: those of that alias, or
    else the model's own. An alias with fallbacks adds its defaults to the model's."""
    found = {alias.name: alias.defaults for alias in aliases if model in alias.targets}
    own = found.get(model, NO_DEFAULTS)
    defaults = found.get(name, own)
    if not defaults.fallbacks:
        return defaults
    return replace(own, **{key: getattr(defaults, key) for key in defaults.given()})


def inherited(aliases: Aliases, source: str, model: str) -> tuple[str, Defaults]:
    """Return the target and the defaults of a copy of `source`, which stands for `model` now."""
    for alias in aliases:
        if alias.name == source != model and model in alias.targets:
            return alias.target, alias.defaults
    return model, defaults_of(aliases, model, model)


def next_entry(
    aliases: Aliases, name: str, target: str, defaults: Defaults = NO_DEFAULTS, label: str = ""
) -> Alias:
    """Return the entry that sets an alias, or with an empty target removes it. Raises
    BadRequest."""
    if defaults.fallbacks:
        _check_targets(name, (target, *defaults.fallbacks))
    if target and sum(bool(a.target) and a.name != name for a in aliases) >= MODELS_MAX:
        raise BadRequest(f"There are {MODELS_MAX} aliases already: remove one first.")
    others = sum(len(alias.defaults.encoded()) for alias in aliases if alias.name != name)
    if defaults and others + len(defaults.encoded()) > DEFAULTS_BYTES_MAX:
        raise BadRequest(
            f"The defaults of all aliases would exceed {DEFAULTS_BYTES_MAX} bytes: remove an alias "
            "with a long system prompt first."
        )
    return Alias(name, _next_ticket(aliases), target, defaults, label)


def _check_targets(name: str, models: Sequence[str]) -> None:
    if name in models:
        raise BadRequest(
            f"{name} is a model, and a request that names it never gets another. Give the alias "
            "with fallbacks a name of its own."
        )
    if twice := [model for model in models if models.count(model) > 1]:
        raise BadRequest(f"The fallbacks form a cycle: {twice[0]} comes twice. Name it only once.")
    if len(models) > 1 + FALLBACKS_MAX:
        raise BadRequest(f"An alias can have {FALLBACKS_MAX} fallbacks: leave some out.")


def after_edit(before: Aliases, edited: Aliases) -> Aliases:
    """Make the changed entries the latest ones. An entry that is merely missing stays."""
    ticket = _next_ticket(before + edited)
    return merged(before, (each._replace(ticket=ticket) for each in edited if each not in before))


def after_renaming(alias: Alias, new_names: Mapping[str, str]) -> Alias:
    """Make an entry follow the models that have got new names."""
    if not alias.target:
        return alias
    target, *fallbacks = (new_names.get(name, name) for name in alias.targets)
    name = target if alias.name == alias.target else alias.name
    defaults = replace(alias.defaults, fallbacks=tuple(fallbacks))
    return alias._replace(name=name, target=target, defaults=defaults)


def after_joining(own: Aliases, swarms: Aliases, models: Iterable[str] = ()) -> Aliases:
    """Merge a new device's entries with those of its swarm, which has these `models`. Their tickets
    come from unrelated histories, so its aliases only fill unused names, and its removals are
    dropped."""
    taken = {*models, *(alias.name for alias in swarms)}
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


def check_unaliased(model: str, aliases: Iterable[Alias], otherwise: str = "") -> None:
    """Raise BadRequest if removing a model would break an alias. In Ollama, copying a model and
    then removing it is a rename, and loses nothing."""
    users = [alias for alias in aliases if model in alias.targets and alias.name != model]
    if names := sorted(with_fallbacks(users)):
        raise BadRequest(
            f"The alias {', '.join(names)} needs {model} as a target. Remove the alias or repeat "
            f"its `coeld model cp` without this model first{otherwise}.",
            "model",
        )
    if names := sorted(alias.name for alias in users):
        raise BadRequest(
            f"{model} is also served as {', '.join(names)}. An alias is no copy: removing the "
            f"model would end it too. Remove the alias first{otherwise}.",
            "model",
        )
