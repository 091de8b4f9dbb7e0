"""Reads and writes the manifest files of all kinds of models, as state files (coeld.state_files).

Earlier releases wrote no checksum into a manifest, but left its crc32 in an extended attribute. If
a copy or the file system has dropped that, a valid manifest is taken as it is.
"""

import os
from pathlib import Path
from typing import Final

from coeld import state_files
from coeld.errors import BadModelFile
from coeld.store.checksums import crc32, kept_crc32

MODE: Final = 0o644


def read(path: Path, parse: state_files.Parser) -> bytes:
    """Returns the verified content. Raises BadModelFile, OSError."""
    try:
        chosen = state_files.choose(path, parse)
    except state_files.DamagedFile as exc:
        raise BadModelFile(f"{exc.strerror}.") from exc
    if not chosen.has_checksum and kept_crc32(path) not in (None, crc32(chosen.content)):
        raise BadModelFile("it is damaged (its checksum is wrong).")
    return chosen.content


def write(path: Path, content: bytes) -> None:
    """Raises OSError."""
    state_files.write(path, content, MODE)


def repair(path: Path, parse: state_files.Parser) -> None:
    """Gives a readable manifest its checksum and spare copy. The caller holds the store's lock.
    Raises OSError."""
    before = path.stat()
    state_files.repair(path, state_files.choose(path, parse))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))  # it is the time of installation
