"""Keeps KV pages that are used again in files, so that common prefixes survive a restart.

A file is named by a hash of all keys up to its page, and of everything that its bytes depend on.
It holds that hash, the page's resident OS pages, the order of its shards (which older files lack)
and a CRC-32. Any other file is deleted unread.
"""

import contextlib
import os
import threading
import time
import weakref
import zlib
from array import array
from hashlib import sha256
from pathlib import Path
from typing import Final

import numpy as np

from coeld.engine.memory.kv_cache import StoredPage
from coeld.engine.memory.page import Page
from coeld.engine.memory.page_format import OS_PAGE, PageFormat, os_pages, shard_order

DAY_S: Final = 86_400
CRC_BYTES: Final = 4


class DiskCache:
    """At most `bytes_max` are kept on disk, least recently used first out, and as many written per
    day."""

    def __init__(self, folder: Path, bytes_max: int, identity: str) -> None:
        """`identity` names the model hash, the numerics version and the kernels."""
        self._folder, self._bytes_max, self._identity = folder, bytes_max, identity
        self._allowance, self._allowed_s = float(bytes_max), time.monotonic()
        self._reused = weakref.WeakKeyDictionary[Page, None]()
        self._digests = weakref.WeakKeyDictionary[Page, bytes]()
        self._lock = threading.Lock()
        self._writing = threading.Lock()

    def reused(self, page: Page) -> None:
        """Mark a page for the next `write`. Any thread may call this."""
        with self._lock:
            self._reused[page] = None

    def read(self, parent: Page, keys: list[int]) -> StoredPage | None:
        """Return the page with these keys after `parent`, if it is stored. Any thread may call
        this."""
        digest, fmt = self._child_digest(parent, keys), parent.format
        path, head = self._folder / digest.hex(), len(digest) + _mask_bytes(fmt)
        try:
            with path.open("rb") as file:
                data = memoryview(file.read(head + fmt.bytes + fmt.shards.size + CRC_BYTES))
            mask, rest = int.from_bytes(data[len(digest) : head], "little"), data[head:-CRC_BYTES]
            body, others = rest[: mask.bit_count() * OS_PAGE], rest[mask.bit_count() * OS_PAGE :]
            whole = len(body) == mask.bit_count() * OS_PAGE > 0
            fits = mask.bit_length() * OS_PAGE <= fmt.bytes
            if whole and fits and data[: len(digest)] == digest and _crc(data[:-4]) == data[-4:]:
                path.touch()
                memory = np.frombuffer(body, np.uint8).reshape(-1, OS_PAGE)
                return StoredPage(shard_order(fmt, bytes(others)), mask, memory)
            path.unlink()
        except OSError:
            pass
        return None

    def write(self) -> None:
        """Store the pages that were reused since the last call. A full disk only costs hits."""
        with self._writing:
            self._write()

    def clear(self) -> None:
        """Delete all files, because some may hold wrong results. Any thread may call this."""
        with self._writing, self._lock, contextlib.suppress(OSError):
            self._reused.clear()
            for path in self._folder.iterdir():
                path.unlink(missing_ok=True)

    def trim(self) -> None:
        """Delete what is beyond the limit."""
        with contextlib.suppress(OSError):
            files = sorted((path.stat().st_mtime_ns, path) for path in self._folder.iterdir())
            total = 0
            for _used, path in reversed(files):
                total += path.stat().st_size
                if total > self._bytes_max:
                    path.unlink()

    def _write(self) -> None:
        with self._lock:
            pages, self._reused = list(self._reused), weakref.WeakKeyDictionary()
        if not pages:
            return
        now_s = time.monotonic()
        earned = self._bytes_max * (now_s - self._allowed_s) / DAY_S
        self._allowance = min(self._bytes_max, self._allowance + earned)
        self._allowed_s = now_s
        with contextlib.suppress(OSError):
            self._folder.mkdir(0o700, exist_ok=True)
            paths = [self._store(page) for page in pages]
            for path in filter(None, reversed(paths)):  # a prefix outlives what follows it
                os.utime(path, ns=(time.time_ns(),) * 2)
        self.trim()

    def _store(self, page: Page) -> Path | None:
        digest, mask, others = self._digest(page), page.resident, page.order.others
        path, head = self._folder / digest.hex(), mask.to_bytes(_mask_bytes(page.format), "little")
        size = len(digest) + len(head) + mask.bit_count() * OS_PAGE + len(others) + CRC_BYTES
        stored = path.stat().st_size if path.exists() else 0
        if stored == size or (stored > size and page.format.state_mask):  # it has a checkpoint
            return path
        if size > self._allowance:
            return None
        filled = page.filled.copy()  # before the data: others may be adding layers
        body = page.memory[os_pages(mask)].reshape(-1).data
        if mask != page.resident or (filled != page.filled).any():
            return None
        self._allowance -= size
        with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            crc = _crc(others, zlib.crc32(body, zlib.crc32(digest + head)))
            file.writelines((digest + head, body, others, crc))
        return path

    def _digest(self, page: Page) -> bytes:
        unknown: list[Page] = []
        while page.parent is not None and page not in self._digests:
            unknown.append(page)
            page = page.parent
        root = f"{self._identity} {page.format.for_kernels} {OS_PAGE}".encode()
        digest = self._digests.get(page, root)
        for each in reversed(unknown):
            digest = self._digests[each] = _chained(digest, each.keys)
        return digest

    def _child_digest(self, parent: Page, keys: list[int]) -> bytes:
        return _chained(self._digest(parent), keys)


def _chained(digest: bytes, keys: list[int]) -> bytes:
    return sha256(digest + array("Q", keys).tobytes()).digest()


def _mask_bytes(fmt: PageFormat) -> int:
    return fmt.bytes // OS_PAGE // 8 + 1


def _crc(data: bytes | memoryview, before: int = 0) -> bytes:
    return zlib.crc32(data, before).to_bytes(CRC_BYTES, "little")
