"""Finds the files of an installed model, of either kind, that are missing or damaged."""

from collections.abc import Sequence

from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef
from coeld.store.store import Store

AnyManifest = Manifest | EncoderManifest


def shelf_of(store: Store, name: str) -> Store | Encoders:
    """Returns the part of the store that has this model, if any has. Raises ModelError."""
    return store if name in store.names() else Encoders(store)


def installed(store: Store, name: str) -> AnyManifest | None:
    """Return the manifest of a chat or embedding model, if there is one. Raises ModelError."""
    shelf = shelf_of(store, name)
    return shelf.manifest(name) if name in shelf.names() else None


def files_of(store: Store, manifest: AnyManifest) -> tuple[Store, Sequence[BlobRef]]:
    """Returns a model's files, and the store in which they are blobs."""
    if isinstance(manifest, EncoderManifest):
        return Encoders(store).files(manifest.name), manifest.files()
    return store, manifest.blobs()


def missing_files(store: Store, manifest: AnyManifest) -> int:
    """Counts the missing files without reading any. A file is deleted as soon as it is found to be
    damaged."""
    files, refs = files_of(store, manifest)
    return sum(not files.has(ref) for ref in refs)


def needs_repair(store: Store, name: str) -> bool:
    """Read all files of a model, if it is installed, and delete those that are damaged. Raises
    ModelError, OSError."""
    if (manifest := installed(store, name)) is None:
        return False
    files, refs = files_of(store, manifest)
    bad = [ref for ref in refs if not files.read(ref)]
    files.remove_damaged(bad)
    return bool(bad)
