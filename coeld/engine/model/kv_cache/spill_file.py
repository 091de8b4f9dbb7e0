"""Implements the file in which the copies of KV pages lie that have found no memory.

The file has no name, so the file system frees it when the engine ends in any way, or at the next
mount after a power cut. Its contents are encrypted and authenticated with a key that exists only in
this object. Every method may block for any time.

It consists of segments, each a file of its own, because exFAT cannot free a part of a file.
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
SEGMENT_BYTES_MIN: Final = 16 << 20
SEGMENT_SHARE: Final = 32
"""A segment may also grow to one part in so many of what is stored, so that few files are open."""


class _Segment:
    """Holds the extents from the offset `start` on. It is closed with the last reference."""

    def __init__(self, folder: Path, start: int) -> None:
        """Raises OSError."""
        with tempfile.TemporaryFile(dir=folder) as file:
            self.fd, self.start = os.dup(file.fileno()), start
        weakref.finalize(self, os.close, self.fd).atexit = False
        # Neighbouring extents belong to other devices, so reading ahead would be wasted.
        os.posix_fadvise(self.fd, 0, 0, os.POSIX_FADV_RANDOM)


class SpillFile:
    """One thread appends and frees; any may read. The file is closed with the last reference."""

    def __init__(self, folder: Path) -> None:
        # This takes 6 MB, and most engines never need it.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

        self._folder, self._stored_bytes = folder, 0
        self._segments: dict[int, _Segment] = {}
        """Maps the offset of each stored extent to its segment, in the order of writing."""
        self._cipher = (AESGCM if has_aes() else ChaCha20Poly1305)(secrets.token_bytes(32))
        self._end = 0
        """An offset is used only once, and therefore serves as the nonce."""

    def append(self, copies: Sequence[Copy]) -> list[Extent]:
        """Write copies through to the disk, in one piece. Raises OSError."""
        segment = self._segment_to_fill()
        start, extents, data = self._end - segment.start, [], bytearray()
        for copy in copies:
            size = copy.data.nbytes + TAG_BYTES
            extents.append(Extent(copy.shards, self._end, size, copy.gpu))
            data += self._cipher.encrypt(self._end.to_bytes(12), copy.data.tobytes(), None)
            data += bytes(-size % BLOCK_BYTES)
            self._segments[self._end] = segment
            self._stored_bytes += size
            self._end = segment.start + start + len(data)
        try:
            written = 0
            while written < len(data):
                written += os.pwrite(segment.fd, memoryview(data)[written:], start + written)
            os.fdatasync(segment.fd)
        except OSError:
            self.free(extents)
            raise
        os.posix_fadvise(segment.fd, start, len(data), os.POSIX_FADV_DONTNEED)
        return extents

    def _segment_to_fill(self) -> _Segment:
        """Raises OSError."""
        last = next(reversed(self._segments.values()), None)
        size_max = max(SEGMENT_BYTES_MIN, self._stored_bytes // SEGMENT_SHARE)
        if last and self._end - last.start < size_max:
            return last
        return _Segment(self._folder, self._end)

    def read(self, extent: Extent) -> bytes | None:
        """Return None if the extent is freed, damaged or unreadable."""
        from cryptography.exceptions import InvalidTag

        if (segment := self._segments.get(extent.offset)) is None:
            return None
        start = extent.offset - segment.start
        try:
            data = os.pread(segment.fd, extent.bytes, start)
            os.posix_fadvise(segment.fd, start, _blocks(extent), os.POSIX_FADV_DONTNEED)
            return self._cipher.decrypt(extent.offset.to_bytes(12), data, None)
        except (OSError, InvalidTag):
            return None

    def free(self, extents: Sequence[Extent]) -> None:
        """Return their blocks. A file system without holes gets them with their whole segment."""
        fallocate = ctypes.CDLL(None).fallocate
        fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64
        for extent in extents:
            if segment := self._segments.pop(extent.offset, None):
                self._stored_bytes -= extent.bytes
                fallocate(segment.fd, PUNCH_HOLE, extent.offset - segment.start, _blocks(extent))


def _blocks(extent: Extent) -> int:
    return -(-extent.bytes // BLOCK_BYTES) * BLOCK_BYTES
