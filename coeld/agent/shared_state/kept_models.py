"""Renames a stored model whose name the swarm uses for another one."""

import logging

from msgspec import structs

from coeld.store.encoders import Encoders
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.swarm.models.conflicts import kept_name

log = logging.getLogger(__name__)


def keep(store: Store, name: str, model_hash: str, is_open: bool) -> None:
    """Give a model its kept name, if it still has that hash. An open chat model also stays under
    its old name, until the rollout has replaced it. Raises ModelError, OSError."""
    kept, encoders = kept_name(name, model_hash), Encoders(store)
    with store.lock():
        shelf = store if name in store.names() else encoders
        if (manifest := shelf.manifest(name)).hash != model_hash:
            return
        if kept not in shelf.names():
            if isinstance(manifest, Manifest):
                store.save(structs.replace(manifest, name=kept))
            else:
                encoders.copy(manifest, kept)
            log.warning("the swarm serves another model as %s: this one is kept as %s", name, kept)
        if not (is_open and shelf is store):
            shelf.remove(name)
