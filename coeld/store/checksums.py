"""Verifies files: by sha256 when they arrive, and by crc32 from then on.

Memory cards corrupt data, so everything that is loaded is checked. Without sha256 instructions,
hashing is slower than most disks, and a device that takes over from another reads while a user
waits. So the crc32 is kept in an extended attribute of the file. If it matches, so does the sha256,
except for one corruption in 4 billion. If it differs or cannot be stored, the sha256 decides.
"""

import hashlib
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import IO, BinaryIO, Final

from zlib_ng import zlib_ng

from coeld.state_files import set_mode

crc32: Final = zlib_ng.crc32
"""Computes zlib's crc32 with the processor's instructions for it."""
ATTRIBUTE: Final = "user.coeld.crc32"
PIECE_BYTES: Final = 1 << 20
"""A piece of this size is still in the processor's cache when its checksum is computed."""

OnRead = Callable[[int], None]
"""Gets the size in bytes of each piece that was read."""


def ignore_read(_size_bytes: int) -> None:
    pass


def file_sha256(path: Path, on_read: OnRead = ignore_read) -> str:
    digest = hashlib.sha256()
    with FileIO(path) as file:
        while piece := file.read(PIECE_BYTES):
            digest.update(piece)
            on_read(len(piece))
    return digest.hexdigest()


def keep_crc32(path: Path) -> None:
    """Stores the crc32 with a file whose sha256 is verified and which is still writable."""
    with FileIO(path) as file, suppress(OSError):
        os.setxattr(path, ATTRIBUTE, b"%d" % _crc32(file))


def write_with_crc32(file: IO[bytes], pieces: Iterable[bytes | memoryview]) -> None:
    """Fills a new file, and stores the crc32 with it."""
    found = 0
    for piece in pieces:
        found = crc32(piece, found)
        file.write(piece)
    with suppress(OSError):
        os.setxattr(file.fileno(), ATTRIBUTE, b"%d" % found)


class ChecksumWriter:
    """Appends to a file and computes both checksums from memory, so that it is not read back."""

    def __init__(self, file: BinaryIO) -> None:
        """Reads what the file has already."""
        self._file, self._sha256, self._crc32 = file, hashlib.sha256(), 0
        file.seek(0)
        while piece := file.read(PIECE_BYTES):
            self._add(piece)

    @property
    def sha256(self) -> str:
        return self._sha256.hexdigest()

    def write(self, piece: bytes | memoryview) -> None:
        self._add(piece)
        self._file.write(piece)

    def seal(self) -> None:
        """Keep the crc32 with the file, make it read-only and sync it to disk."""
        self._file.flush()
        with suppress(OSError):
            os.setxattr(self._file.fileno(), ATTRIBUTE, b"%d" % self._crc32)
        set_mode(self._file.fileno(), 0o444)
        os.fsync(self._file.fileno())

    def _add(self, piece: bytes | memoryview) -> None:
        self._sha256.update(piece)
        self._crc32 = crc32(piece, self._crc32)


def is_sound(
    path: Path, sha256: str, memory: Sequence[memoryview] = (), on_read: OnRead = ignore_read
) -> bool:
    """Returns whether a file is unaltered. If `memory` is given, the file is read into those
    pieces, which add up to its size. Raises OSError."""
    with FileIO(path) as file:
        kept, found = kept_crc32(file.fileno()), 0
        if not memory:
            has_crc32 = kept is not None and _crc32(file, on_read=on_read) == kept
            return has_crc32 or file_sha256(path, on_read) == sha256
        for piece in memory:
            found = _crc32(file, piece, found, on_read)
        if file.tell() != sum(map(len, memory)) or file.read(1):
            return False
    return found == kept or pieces_sha256(memory) == sha256


def is_sound_copy(path: Path, content: memoryview, sha256: str) -> bool:
    """Returns whether `content`, which was read from the file, is unaltered."""
    return crc32(content) == kept_crc32(path) or pieces_sha256([content]) == sha256


def pieces_sha256(pieces: Sequence[bytes | memoryview]) -> str:
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()


def kept_crc32(file: int | Path) -> int | None:
    with suppress(OSError, ValueError):
        return int(os.getxattr(file, ATTRIBUTE))
    return None


def _crc32(
    file: FileIO, memory: memoryview | None = None, found: int = 0, on_read: OnRead = ignore_read
) -> int:
    """Continues the crc32 `found` over the rest of the file, or over as much as fills `memory`."""
    at = 0
    buffer = memoryview(bytearray(PIECE_BYTES)) if memory is None else memory
    while got := file.readinto(buffer[at : at + PIECE_BYTES]):
        found = crc32(buffer[at : at + got], found)
        at += got if memory is not None else 0
        on_read(got)
    return found
