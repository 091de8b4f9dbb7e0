"""Keeps the models that a joining device brings from taking over the names of its swarm.

The member that admits a device sends the names in use with the key. The device renames its own
models before it saves that key, so no member ever sees them under the old names, also after a power
cut. All functions wait for the disk.
"""

from collections.abc import Collection, Iterator
from contextlib import suppress

from coeld import state_files
from coeld.agent.shared_state.kept_models import keep
from coeld.errors import BadModelFile, ModelError
from coeld.store.damage import AnyManifest, installed
from coeld.store.encoders import Encoders
from coeld.store.store import ORDER, Store
from coeld.swarm.models.conflicts import UsedName, kept_name, must_yield, used_names


def stored_names(store: Store) -> set[UsedName]:
    """Return the names that this device's models use."""
    with suppress(ModelError, OSError):  # the library reports an unreadable store
        return used_names(_manifests(store, [*store.names(), *Encoders(store).names()]))
    return set()


def conflicting(store: Store, used: Collection[UsedName]) -> dict[str, str]:
    """Map the models that must give up their names to their hashes. Raises ModelError, OSError."""
    manifests = _manifests(store, {name for name, _ in used})
    return {each.name: each.hash for each in manifests if must_yield(each.name, each.hash, used)}


def rename(store: Store, name: str, model_hash: str) -> None:
    """Give a model its kept name. It keeps its place in the order of installation, which decides
    this device's default. Raises ModelError, OSError."""
    order, kept = store.in_order(), kept_name(name, model_hash)
    keep(store, name, model_hash, is_open=False)
    if name in order:
        names = dict.fromkeys(kept if each == name else each for each in order)
        state_files.write(store.root / ORDER, "\n".join(names).encode(), 0o644)


def _manifests(store: Store, names: Collection[str]) -> Iterator[AnyManifest]:
    """A model with a damaged manifest is not served, and is left out."""
    for name in sorted(names):
        with suppress(BadModelFile):
            if manifest := installed(store, name):
                yield manifest
