"""Turns the arguments of `coeld model cp` into an alias, and checks it."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from coeld.agent.shared_state.alias_file import read_aliases
from coeld.errors import BadRequest, UnknownModel
from coeld.importing.sources.names import alias_name, parse_alias
from coeld.store.store import Store
from coeld.swarm.table.aliases import (
    check_defaults,
    check_free,
    defaults_of,
    inherited,
    next_entry,
)
from coeld.ui.models.names import stored_name, stored_names
from coeld.wire.defaults import NO_DEFAULTS, Defaults
from coeld.wire.demand import Alias
from coeld.wire.status import ModelStatus


def new_alias(
    store: Store,
    in_swarm: Mapping[str, ModelStatus],
    text: str,
    sources: Sequence[str],
    changes: dict[str, Any],
) -> Alias:
    """`sources` names the target and then its fallbacks. An alias among them stands for its present
    targets. Raises CoeldError."""
    (alias, label), aliases = parse_alias(text), read_aliases(store)
    names = {*stored_names(store), *in_swarm}
    encoders = names - {*store.names()} - {n for n, row in in_swarm.items() if row.kind == "chat"}

    def resolve(source: str) -> tuple[str, Defaults]:
        if (name := stored_name(store, source, names)) not in names:
            installed = ", ".join(sorted(names)) or "none"
            raise UnknownModel(
                f"no model {source!r} is installed (installed: {installed}). `coeld model list` "
                "shows what can be added."
            )
        return inherited(aliases, alias_name(source), name)

    if alias in map(alias_name, sources[1:]):
        raise BadRequest(f"{alias} cannot fall back to itself: that is a cycle. Name a model.")
    (target, defaults), *others = map(resolve, sources)
    if fallbacks := tuple(name for first, each in others for name in (first, *each.fallbacks)):
        if wrong := sorted(encoders & {target, *fallbacks}):
            raise BadRequest(
                f"{wrong[0]} is not a chat model. Embedding models and rerankers get no fallback, "
                "because the results of different ones do not mix."
            )
        is_own = defaults == defaults_of(aliases, target, target)  # those apply to it alone
        defaults = replace(NO_DEFAULTS if is_own else defaults, fallbacks=fallbacks)
    defaults = defaults.updated(changes) if changes else defaults
    check_defaults(defaults, target, target not in encoders)
    if not (changes and alias == target):
        check_free(alias, names)
    return next_entry(aliases, alias, target, defaults, label)
