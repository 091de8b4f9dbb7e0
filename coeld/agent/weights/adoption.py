"""Installs models that were fetched from the swarm, without losing one that has the same name."""

import logging

from msgspec import structs

from coeld.errors import BadModelFile
from coeld.store.damage import AnyManifest, files_of, installed, shelf_of
from coeld.store.encoders import Encoders
from coeld.store.integrity import manifest_files
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.swarm.update.conflicts import kept_name
from coeld.wire.demand import Release

log = logging.getLogger(__name__)


def adopt(store: Store, manifest: AnyManifest) -> None:
    """Save a model that was fetched from the swarm, unless the store has it or a confirmed newer
    one. An installed model of that name is kept under another, unless this is an update of it or it
    is a damaged copy of this. Raises ModelError, OSError."""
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
            unconfirmed = manifest_files.is_unconfirmed(shelf_of(store, name).manifest_path(name))
            if not unconfirmed and same_kind and present.release > manifest.release:
                return
            if not unconfirmed or _has_other_files(store, present, manifest):
                keep(store, name, present.hash, is_open=same_kind)
            if unconfirmed:
                _overwrite(store, manifest)
                return
        if isinstance(manifest, Manifest):
            store.save(manifest)
        else:
            Encoders(store).save_manifest(manifest)


def confirm(store: Store, name: str, release: Release) -> None:
    """Mark a manifest as confirmed, if it is still that release. Raises ModelError, OSError."""
    with store.lock():
        shelf = shelf_of(store, name)
        if shelf.manifest(name).release == release:
            path = shelf.manifest_path(name)
            manifest_files.write(path, manifest_files.read(path))


def _is_update(new: AnyManifest, old: AnyManifest) -> bool:
    return new.version > old.version and old.hash in (new.hash, *new.replaces)


def _has_other_files(store: Store, present: AnyManifest, manifest: AnyManifest) -> bool:
    """Return whether the store has files of `present` that `manifest` does not name."""
    files, refs = files_of(store, present)
    named = {ref.sha256 for ref in files_of(store, manifest)[1]}
    return any(ref.sha256 not in named and files.has(ref) for ref in refs)


def _overwrite(store: Store, manifest: AnyManifest) -> None:
    """Replace a manifest that cannot be trusted, and drop its older versions."""
    name = manifest.name
    shelf = store if isinstance(manifest, Manifest) else Encoders(store)
    if name in (other := Encoders(store) if shelf is store else store).names():
        other.remove(name)
    manifest_files.set_aside(path := shelf.manifest_path(name))
    if isinstance(manifest, Manifest):
        manifest_files.write(path, manifest.to_json().encode())
        store.retire(name)
    else:
        Encoders(store).save_manifest(manifest)
    log.warning("%s was damaged or not the swarm's, and was replaced", path)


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
