"""Checks the files of a store and a state directory, for the daemon and for `coeld doctor`.

Repairs lose nothing of the owner's: they restore files from their spare copies, and delete damaged
weights, damaged caches, and files that no model or unfinished import uses.
"""

import errno
import fcntl
import hashlib
import logging
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from io import FileIO
from pathlib import Path
from typing import Final, NamedTuple

from coeld import state_files
from coeld.errors import BadModelFile, ModelError
from coeld.store import folders
from coeld.store.checksums import PIECE_BYTES
from coeld.store.damage import AnyManifest, files_of
from coeld.store.encoders import Encoders
from coeld.store.integrity import manifest_files
from coeld.store.shape import BlobRef
from coeld.store.staging import UNNAMED, unfinished
from coeld.store.store import Store

REBUILT: Final = ""
"""A file with this advice is deleted when it is damaged, because coeld writes it again."""
STATE_FILES: Final = {
    "swarm.json": "Restore it from a backup, or delete it and join again with `coeld join CODE`.",
    "keys.json": "Restore it from a backup, or delete it and make new keys with `coeld key add`.",
    "identity.json": "Restart coeld: this device then takes a new identity.",
    "paused-until": "Delete it, and run `coeld pause` again if this device is to stay paused.",
    "used-tokens": "Delete it, and remove old join tokens from this device's settings.",
    "aliases.json": "Restore it from a backup, or delete it and repeat `coeld model cp`.",
    "first-install": "Delete it: the models in model.install are then installed if missing.",
    "deletions.json": REBUILT,
    "members.json": REBUILT,
    "order": REBUILT,
    "calibration.json": REBUILT,
    "calibration-kernels.json": REBUILT,
    "threads.json": REBUILT,
}
"""Gives the advice for each state file that is damaged beyond repair. Files that are not listed are
recognized by their spare copies."""
OTHER_ADVICE: Final = "Restore it from a backup, or delete it."

log = logging.getLogger(__name__)


class Damage(NamedTuple):
    """Describes a damaged file that this device cannot restore alone."""

    path: str
    advice: str
    model: str = ""
    """The file belongs to this model, if to any."""


class FileCheck:
    """Collects the results of one check of the small files. It changes them only with `fix`."""

    def __init__(self, fix: bool) -> None:
        self._fix = fix
        self.damaged: list[Damage] = []
        self.repaired: list[Path] = []
        self.is_complete = True
        """It is false if a busy store or an I/O error has put off a repair."""

    def state(self, folder: Path) -> None:
        """Checks the state files in a state directory, or at the top of a store."""
        with suppress(OSError):  # whoever needs the folder reports that
            names = {path.name for path in folder.iterdir()}
            for name in sorted(names):
                if name in STATE_FILES or name + state_files.SPARE_SUFFIX in names:
                    self._state_file(folder / name, STATE_FILES.get(name, OTHER_ADVICE))
            for path in folder.glob("pruning/*.json"):
                self._state_file(path, REBUILT)

    def store(self, store: Store) -> None:
        """Checks a store's state files and manifests. Raises ModelError if it cannot be listed."""
        with suppress(OSError), ExitStack() as stack:
            folder = os.open(store.root, os.O_RDONLY)
            stack.callback(os.close, folder)
            fcntl.flock(folder, fcntl.LOCK_EX)  # commands hold this while they change aliases
            self.state(store.root)
        for shelf in store, Encoders(store):
            for name in shelf.names():
                self._manifest(store, shelf, name)

    def _state_file(self, path: Path, advice: str) -> None:
        try:
            state_files.read(path)
            if self._fix and not state_files.is_intact(path) and state_files.repair(path):
                self._note_repair(path, "was restored from its spare copy")
        except state_files.DamagedFile:
            if advice != REBUILT:
                self.damaged.append(Damage(str(path), advice))
            elif self._fix:
                with suppress(OSError):
                    state_files.remove(path)
                    self._note_repair(path, "is rebuilt")
        except OSError:
            self.is_complete = False

    def _manifest(self, store: Store, shelf: Store | Encoders, name: str) -> None:
        path = shelf.manifest_path(name)
        try:
            if state_files.is_intact(path):
                return
            shelf.manifest(name)
            if self._fix and not folders.is_read_only(store.root):
                with store.lock():
                    if manifest_files.repair(path):
                        self._note_repair(path, "was restored from its spare copy")
        except BadModelFile as exc:
            self.damaged.append(Damage(str(path), str(exc), name))
        except (ModelError, OSError):
            self.is_complete = False

    def _note_repair(self, path: Path, outcome: str) -> None:
        self.repaired.append(path)
        log.info("%s was damaged, and %s", path, outcome)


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


def remove_leftovers(store: Store, age_s: float) -> int:
    """Deletes the files of removed models and abandoned transfers that have not changed for
    `age_s`, and returns their bytes. Raises ModelError, OSError."""
    if not _leftovers(store, age_s):  # an import would fail if it met the lock
        return 0
    with store.lock():
        paths = _leftovers(store, age_s)
        size = sum(map(folders.tree_bytes, paths))
        for path in paths:
            folders.discard(path)
    return size


def _leftovers(store: Store, age_s: float) -> list[Path]:
    blobs = () if not store.blob_names() or UNNAMED in unfinished(store) else store.unused_blobs()
    paths = [store.root / "blobs" / name for name in blobs if re.fullmatch("[0-9a-f]{64}", name)]
    paths += [*store.partial.glob("*.part"), *Encoders(store).abandoned_folders()]
    return [path for path in paths if path.stat().st_ctime <= time.time() - age_s]
