"""Verifies the weights of a store, and finds files that no model uses.

Weights without a manifest are deleted only at the owner's request, because it may have been lost.
"""

import errno
import hashlib
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import FileIO
from pathlib import Path

from coeld.errors import ModelError
from coeld.store import folders
from coeld.store.checksums import PIECE_BYTES
from coeld.store.damage import AnyManifest, files_of
from coeld.store.encoders import Encoders
from coeld.store.shape import BlobRef
from coeld.store.store import Store


def readable_models(store: Store) -> Iterator[AnyManifest]:
    """Yields the intact manifests of all kinds and versions. Raises ModelError, OSError."""
    encoders = Encoders(store)
    for name in store.names():
        with suppress(ModelError):
            yield from store.versions(name)
    for name in encoders.names():
        with suppress(ModelError):
            yield encoders.manifest(name)


def scrub_weights(
    store: Store, pace: Callable[[int], None] = lambda _bytes: None
) -> tuple[int, dict[str, list[BlobRef]]]:
    """Reads all weight files from the disk and deletes the damaged ones. Returns how many it read,
    and the damaged ones by model. `pace` gets the size of each piece, and may wait or raise. Raises
    ModelError, OSError."""
    sound: dict[Path, bool] = {}
    damaged: dict[str, list[BlobRef]] = {}
    for manifest in readable_models(store):
        files, refs = files_of(store, manifest)
        for ref in refs:
            if (path := files.blob_path(ref)) not in sound:
                with suppress(FileNotFoundError):  # a device may hold only a part of a model
                    sound[path] = _sha256_on_disk(path, pace) == ref.sha256
        if bad := [ref for ref in refs if not sound.get(files.blob_path(ref), True)]:
            files.remove_damaged(bad)
            damaged.setdefault(manifest.name, []).extend(bad)
    return len(sound), damaged


def _sha256_on_disk(path: Path, pace: Callable[[int], None]) -> str:
    """Returns "" for a bad sector. It neither trusts nor fills the page cache."""
    digest = hashlib.sha256()
    try:
        with FileIO(path) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            while piece := file.read(PIECE_BYTES):
                digest.update(piece)
                pace(len(piece))
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    except OSError as exc:
        if exc.errno != errno.EIO:
            raise
        return ""
    return digest.hexdigest()


def abandoned_transfers(store: Store) -> list[Path]:
    return [*store.partial.glob("*.part")]


def unused_weights(store: Store) -> list[Path]:
    """Returns the files of no model and no unfinished import. Raises ModelError, OSError."""
    blobs = store.unused_blobs() if store.blob_names() else ()
    paths = [store.root / "blobs" / name for name in blobs if re.fullmatch("[0-9a-f]{64}", name)]
    return paths + Encoders(store).abandoned_folders()


def older_than(paths: list[Path], age_s: float) -> list[Path]:
    return [path for path in paths if path.stat().st_ctime <= time.time() - age_s]


def remove_leftovers(store: Store, find: Callable[[Store], list[Path]], age_s: float) -> int:
    """Deletes the files from `find` that have not changed for `age_s`, and returns their bytes.
    Raises ModelError, OSError."""
    if not older_than(find(store), age_s):  # an import would fail if it met the lock
        return 0
    with store.lock():
        paths = older_than(find(store), age_s)
        size = sum(map(folders.tree_bytes, paths))
        for path in paths:
            folders.discard(path)
    return size
