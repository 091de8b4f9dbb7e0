"""Implements the file in which the copies of KV pages lie that have found no memory.

The file has no name, so the file system frees it when the engine ends in any way, or at the next
mount after a power cut. Its contents are encrypted and authenticated with a key that exists only in
this object. Every method may block for any time.
"""

import ctypes
import os
import secrets
import tempfile
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from coeld.engine.model.kv_cache.page import Copy, Extent
from coeld.trust.ciphers import has_aes

TAG_BYTES: Final = 16
BLOCK_BYTES: Final = 4096
"""Extents begin at multiples of this, so that freeing one returns all its blocks."""
PUNCH_HOLE: Final = 3
"""This is FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE of Linux."""


class SpillFile:
    """One thread appends and frees; any may read. The file is closed with the last reference."""

    def __init__(self, folder: Path) -> None:
        """Raises OSError."""
        # This takes 6 MB, and most engines never need it.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

        with tempfile.TemporaryFile(dir=folder) as file:
            self._fd = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._fd).atexit = False
        # Neighbouring extents belong to other devices, so reading ahead would be wasted.
        os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_RANDOM)
        self._cipher = (AESGCM if has_aes() else ChaCha20Poly1305)(secrets.token_bytes(32))
        self._end = 0
        """An offset is used only once, and therefore serves as the nonce."""

    def append(self, copies: Sequence[Copy]) -> list[Extent]:
        """Write copies through to the disk, in one piece. Raises OSError."""
        start, extents, data = self._end, [], bytearray()
        for copy in copies:
            size = copy.data.nbytes + TAG_BYTES
            extents.append(Extent(copy.shards, self._end, size, copy.gpu))
            data += self._cipher.encrypt(self._end.to_bytes(12), copy.data.tobytes(), None)
            data += bytes(-size % BLOCK_BYTES)
            self._end = start + len(data)
        try:
            written = 0
            while written < len(data):
                written += os.pwrite(self._fd, memoryview(data)[written:], start + written)
            os.fdatasync(self._fd)
        except OSError:
            self.free(extents)
            raise
        os.posix_fadvise(self._fd, start, len(data), os.POSIX_FADV_DONTNEED)
        return extents

    def read(self, extent: Extent) -> bytes | None:
        """Return None if the extent is damaged or unreadable."""
        from cryptography.exceptions import InvalidTag

        try:
            data = os.pread(self._fd, extent.bytes, extent.offset)
            os.posix_fadvise(self._fd, extent.offset, _blocks(extent), os.POSIX_FADV_DONTNEED)
            return self._cipher.decrypt(extent.offset.to_bytes(12), data, None)
        except (OSError, InvalidTag):
            return None

    def free(self, extents: Sequence[Extent]) -> None:
        """Return their blocks. A file system without holes gets them when the file is closed."""
        fallocate = ctypes.CDLL(None).fallocate
        fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64
        for extent in extents:
            fallocate(self._fd, PUNCH_HOLE, extent.offset, _blocks(extent))


def _blocks(extent: Extent) -> int:
    return -(-extent.bytes // BLOCK_BYTES) * BLOCK_BYTES
