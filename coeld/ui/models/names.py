"""Resolves the model that a command names against the models and aliases in a store."""

from collections.abc import Collection

from coeld.agent.shared_state.alias_file import read_aliases
from coeld.importing.sources.names import find_name, model_name
from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.swarm.table.aliases import targets


def stored_names(store: Store) -> set[str]:
    """Return the names of all installed models, of either kind. Raises ModelError."""
    return {*store.names(), *Encoders(store).names()}


def stored_name(store: Store, requested: str, elsewhere: Collection[str] = ()) -> str:
    """Return the name of the model that is meant, in the store or among the names `elsewhere`. If
    there is none, return the name that it would have. Raises ModelError."""
    names = {*stored_names(store), *elsewhere}
    if (name := model_name(requested)) in names:
        return name
    return find_name(requested, names, targets(read_aliases(store), names)) or name
