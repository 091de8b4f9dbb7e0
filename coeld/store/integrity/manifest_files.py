"""Reads and writes the manifest files of all kinds of models, as state files (coeld.state_files).

Earlier releases wrote no checksum into a manifest, but left its crc32 in an extended attribute. If
a copy or the file system has dropped that, nothing shows that the manifest is still the one that
was installed. It is then *unconfirmed* until the swarm decides (coeld.swarm.update.conflicts). The
empty file `NAME.unconfirmed` records that when the manifest gets its checksum.
"""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from coeld import state_files
from coeld.errors import BadModelFile
from coeld.store.checksums import crc32, kept_crc32

MODE: Final = 0o644


def read(path: Path) -> bytes:
    """Returns the verified content. Raises BadModelFile, OSError."""
    try:
        content = state_files.read(path)
    except state_files.DamagedFile as exc:
        raise BadModelFile(f"{exc.strerror}.") from exc
    if kept_crc32(path) not in (None, crc32(content)) and not _has_checksum(path):
        raise BadModelFile("it is damaged (its checksum is wrong).")
    return content


def write(path: Path, content: bytes) -> None:
    """Saves a confirmed manifest. Raises OSError."""
    state_files.write(path, content, MODE)
    _marker(path).unlink(missing_ok=True)


def remove(path: Path) -> None:
    """Raises OSError."""
    state_files.remove(path)
    for companion in _marker(path), _set_aside(path):
        companion.unlink(missing_ok=True)


def set_aside(path: Path) -> None:
    """Copies a manifest that is about to be replaced to `NAME.replaced`, if it can be read."""
    with suppress(OSError):
        shutil.copyfile(path, _set_aside(path))


def is_unconfirmed(path: Path) -> bool:
    """Raises OSError."""
    return kept_crc32(path) is None and (_marker(path).exists() or not _has_checksum(path))


def repair(path: Path) -> bool:
    """Gives a readable manifest its checksum and spare copy, and returns whether it was damaged.
    The caller holds the store's lock. Raises OSError."""
    before = path.stat()
    if is_unconfirmed(path):
        _marker(path).touch()
        state_files.flush_directory(path.parent)
    else:
        _marker(path).unlink(missing_ok=True)
    damaged = state_files.repair(path)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))  # it is the time of installation
    return damaged


def _has_checksum(path: Path) -> bool:
    """Returns whether a checksum in the file or its spare copy covers what `read` returns."""
    return state_files.read_checked(path)[1]


def _marker(path: Path) -> Path:
    return path.with_name(f"{path.name}.unconfirmed")


def _set_aside(path: Path) -> Path:
    return path.with_name(f"{path.name}.replaced")
