"""Keeps each unfinished import in a folder `partial/NAME.import`, so it can be listed and removed.

The folder holds the import's journal, its downloads, and the list of the blobs it has stored.
"""

import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shutil import rmtree
from typing import Final

from coeld.errors import BadModelFile, ModelError, UnknownModel
from coeld.store.folders import tree_bytes
from coeld.store.store import (
    BLOB_LIST,
    IMPORT_SUFFIX,
    Store,
    check_name,
    disk_errors,
)

PROGRESS: Final = "progress"
"""An import locks this file while it runs, and keeps in it how far it is, in thousandths."""


class NothingToInstall(ModelError):
    """An import has run to its end, and the installed version stays. Nothing can be resumed."""


class Staging(Store):
    """Presents the store as one import sees it. The caller holds the lock to change it."""

    def __init__(self, store: Store, name: str) -> None:
        super().__init__(store.root, store.reserve_bytes)
        self._store = store
        self._locked = True
        self.partial = store.partial / f"{check_name(name)}{IMPORT_SUFFIX}"
        self.downloads = self.partial / "downloads"
        self.reserved = False
        self.peak_bytes = 0
        self._progress_file: int | None = None
        self._thousandths = -1

    @contextmanager
    def running(self) -> Iterator[None]:
        """List this import in `running_imports`. The lock ends with the process, however that
        ends."""
        with (self.partial / PROGRESS).open("wb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            self._progress_file = file.fileno()
            try:
                yield
            finally:
                self._progress_file = None
                with suppress(OSError):  # the import's own error matters more
                    (self.partial / PROGRESS).unlink()

    def report(self, progress: float) -> None:
        """Tell other processes how far the import is, from 0 to 1."""
        thousandths = int(1000 * progress)
        if self._progress_file is not None and thousandths != self._thousandths:
            self._thousandths = thousandths
            with suppress(OSError):  # the import itself reports a full disk
                os.pwrite(self._progress_file, b"%4d" % thousandths, 0)

    def reserve(self, peak_bytes: int) -> None:
        """Check the space for the whole import, less what it has already. Raises DiskFull."""
        self.peak_bytes = peak_bytes
        self.require_free(peak_bytes - self.staged_bytes())
        self.reserved = True

    def staged_bytes(self) -> int:
        own_bytes = tree_bytes(self.partial) - tree_bytes(self.partial / PROGRESS)
        return own_bytes + self.imported_bytes()

    def imported_bytes(self) -> int:
        return sum(tree_bytes(self._blobs / name) for name in self.listed_blobs(self.partial))

    def has_progress(self) -> bool:
        return bool(self.listed_blobs(self.partial)) or any(self.downloads.glob("*/*.chunk"))

    def discard(self) -> None:
        """Remove the folder, and its blobs unless a model or another import has them."""
        if blobs := self.listed_blobs(self.partial):
            with suppress(BadModelFile):  # a damaged manifest might name them
                self.delete(blobs & self._store.unused_blobs(ignoring=self.partial))
        rmtree(self.partial)

    def _write(self, path: Path, pieces: Iterable[bytes | memoryview]) -> None:
        with disk_errors(self.root), (self.partial / BLOB_LIST).open("a") as file:
            file.write(f"\n{path.name}")
        super()._write(path, pieces)


@contextmanager
def staged(store: Store, name: str) -> Iterator[Staging]:
    """Lock the store for an import. Only a failed import that can be resumed leaves anything."""
    with store.lock(), disk_errors(store.root):
        staging = Staging(store, name)
        resumed = staging.partial.exists()
        staging.partial.mkdir(exist_ok=True)
        for path in staging.partial.glob("*.tmp"):
            path.unlink()
        try:
            with staging.running():
                yield staging
        except BaseException as exc:
            resumable = (resumed or staging.reserved) and not isinstance(exc, NothingToInstall)
            if not (resumable and staging.has_progress()):
                staging.discard()
            raise
        staging.discard()


def running_imports(store: Store) -> dict[str, float | None]:
    """Returns the progress of each import that a process is running, or None if it is unknown."""
    found: dict[str, float | None] = {}
    with suppress(OSError):  # the folder of an import that has just ended is gone
        for folder in store.imports():
            with suppress(FileNotFoundError), (folder / PROGRESS).open("rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    text = file.read(4).strip()
                    found[folder.stem] = int(text) / 1000 if text.isdigit() else None
    return found


def unfinished(store: Store) -> dict[str, int]:
    """Returns the bytes of each unfinished import, by model name."""
    return {path.stem: Staging(store, path.stem).staged_bytes() for path in store.imports()}


def remove_unfinished(store: Store, name: str) -> None:
    """Deletes an unfinished import, and leaves installed models alone. Raises ModelError."""
    if name not in unfinished(store):
        raise UnknownModel(
            f"{store.root} has no unfinished import {name!r}: see `coeld model list`."
        )
    with store.lock():
        Staging(store, name).discard()
