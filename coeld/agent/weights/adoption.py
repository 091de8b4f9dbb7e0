"""Installs models that were fetched from the swarm, without losing one that has the same name."""

import logging
from contextlib import suppress

from coeld import state_files
from coeld.agent.shared_state.kept_models import keep
from coeld.errors import BadModelFile
from coeld.store.damage import AnyManifest, installed
from coeld.store.encoders import Encoders
from coeld.store.integrity import manifest_files
from coeld.store.manifest import Manifest
from coeld.store.store import Store

log = logging.getLogger(__name__)


def adopt(store: Store, manifest: AnyManifest) -> None:
    """Save a model that was fetched from the swarm, unless the store has it or a newer one. An
    installed model of that name is kept under another, unless this is an update of it or its
    manifest is damaged. Raises ModelError, OSError."""
    name = manifest.name
    with store.lock():
        try:
            present = installed(store, name)
        except BadModelFile:
            _overwrite(store, manifest)
            return
        if present and (present.release == manifest.release or _is_update(present, manifest)):
            return
        if present and not _is_update(manifest, present):
            same_kind = type(present) is type(manifest)
            if same_kind and present.release > manifest.release:
                return
            keep(store, name, present.hash, is_open=same_kind)
        if isinstance(manifest, Manifest):
            store.save(manifest)
        else:
            Encoders(store).save_manifest(manifest)


def _is_update(new: AnyManifest, old: AnyManifest) -> bool:
    return new.version > old.version and old.hash in (new.hash, *new.replaces)


def _overwrite(store: Store, manifest: AnyManifest) -> None:
    """Replace a manifest that cannot be trusted, and drop its older versions."""
    name = manifest.name
    shelf = store if isinstance(manifest, Manifest) else Encoders(store)
    if name in (other := Encoders(store) if shelf is store else store).names():
        other.remove(name)
    with suppress(FileNotFoundError):
        state_files.keep(path := shelf.manifest_path(name))
    if isinstance(manifest, Manifest):
        manifest_files.write(path, manifest.to_json().encode())
        store.retire(name)
    else:
        Encoders(store).save_manifest(manifest)
    log.warning("%s was damaged, and was replaced by the swarm's", path)
