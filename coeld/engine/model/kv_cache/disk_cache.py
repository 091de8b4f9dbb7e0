"""Keeps KV pages and checkpoints in files, so that prompts survive a restart.

A thread writes each page soon after it is sealed, so a shutdown has little left to do. Files are
read only by fetches (coeld.engine.parallel.kv_copies.fetcher), also those of other devices: the
layout may differ after a restart. No lock is held during I/O, and the scheduler uses only the index
in memory.

The file MODEL.FORM-EPOCH/PAGE.SHARDS.TENANT holds a set of shards, their packed bytes, and a CRC-32
of name and contents. FORM is a hash of all else that the bytes depend on, PAGE the page's digest
and bits, and SHARDS a hash of the set. Its modification time is that of its last use. The agent may
delete any file at any time (coeld.host.saved_prompts).

All models share the limits. At the modification time of the file `allowance`, the allowance for
writes was zero.
"""

import contextlib
import logging
import os
import re
import shutil
import threading
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import reduce
from hashlib import sha256
from operator import or_
from pathlib import Path
from typing import Final

import numpy as np

from coeld.engine.model.kv_cache.copies import PIECE_BYTES
from coeld.engine.model.kv_cache.kv_cache import KVCache
from coeld.engine.model.kv_cache.page import Copy, Prefix
from coeld.engine.model.kv_cache.page_format import ShardSet
from coeld.engine.model.limits import Clock
from coeld.host.saved_prompts import ALLOWANCE, tenant_in, with_tenant
from coeld.settings.device import RESERVE_FACTOR
from coeld.store.store import free_bytes
from coeld.wire.health import DISK_STALL_S

DAY_S: Final = 86_400
CRC_BYTES: Final = 4
TOUCH_S: Final = 600
"""Times of use are rounded to this, so that most requests write no metadata."""
TRIM_PARTS: Final = 16
"""The folder is measured whenever one part in so many of its limit has been written."""
CHECKPOINT_BITS: Final = 6
"""Of the checkpoints whose positions agree in so many leading bits, only the first is written. Each
turn adds a large one, and this loses at most 3 % of a conversation."""
log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Entry:
    """Describes the files of one page."""

    tenant: int = 0
    pieces: frozenset[ShardSet] = frozenset()
    used_s: float = 0.0


@dataclass(slots=True)
class _Epoch:
    """Holds all that a flush discards."""

    folder: Path
    index: dict[str, _Entry] = field(default_factory=dict)
    backlog: dict[Prefix, ShardSet] = field(default_factory=dict)


class StallWatch:
    """Notices a disk that has stalled for so long that nothing should wait for it any more."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began_s: dict[object, float] = {}

    @property
    def is_stalled(self) -> bool:
        return any(self._clock() - at_s > DISK_STALL_S for at_s in [*self._began_s.values()])

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        self._began_s[mark := object()] = self._clock()
        try:
            yield
        finally:
            del self._began_s[mark]


class DiskCache:
    """Keeps at most `bytes_max`, least recently used first out, and writes at most as many per day.
    It is thread-safe. Its own thread runs while there is something to write."""

    def __init__(
        self, kv: KVCache, root: Path, bytes_max: int, model: str, form: str, reserve_bytes: int = 0
    ) -> None:
        """Read the index, and bring `kv` to the epoch of the files. `model` is the model's hash,
        and `form` names the numerics version and the kernels. The cache shrinks to keep
        `reserve_bytes` free on the disk."""
        self._kv, self._root, self._bytes_max = kv, root, bytes_max
        self._kept_free_bytes = int(reserve_bytes * RESERVE_FACTOR)
        self._model = f"{model}.{_hash(form.encode())}"
        self._header_bytes = kv.formats[16].shards.size // 8 + 1
        self._changed = threading.Condition()
        self._writing = self._closed = self._warned = False
        self._next_notice_s = 0.0
        self._stalls = StallWatch(kv.clock)
        self._room_bytes = 0
        """This much may be written before the folder is measured again."""
        self._prepared: _Epoch | None = None
        kv.advance(max(self._stored_epochs(), default=0))
        self._epoch = _Epoch(root / f"{self._model}-{kv.epoch}")
        with contextlib.suppress(OSError):
            self._trim(0)
        self._read_index()

    def held(self, prefix: Prefix) -> ShardSet:
        """Return the shards of a page that can be read."""
        return 0 if self._stalls.is_stalled else _stored(self._epoch, prefix)

    def read(self, prefix: Prefix, shards: ShardSet) -> list[Copy]:
        """Return the intact pieces that have any of these shards. It may block for any time."""
        epoch = self._epoch
        pieces = [some for some in _entry(epoch, prefix).pieces if some & shards]
        with self._stalls.watching():
            return [copy for some in pieces if (copy := self._read(epoch, prefix, some))]

    def save(self, pages: Mapping[Prefix, ShardSet]) -> None:
        """Write these sealed shards in the background, or mark their files as used."""
        with self._changed:
            backlog = self._epoch.backlog
            for prefix, shards in pages.items():
                backlog[prefix] = backlog.get(prefix, 0) | shards
            self._wake()

    def advance(self, epoch: int) -> None:
        """Forget this model's files at once, and delete them in the background."""
        with self._changed:
            self._epoch = _Epoch(self._root / f"{self._model}-{epoch}")
            self._wake()

    def close(self, within_s: float) -> None:
        """Go on writing for at most so long."""
        with self._changed:
            self._changed.wait_for(lambda: not self._writing, within_s)
            self._closed = True

    def _stored_epochs(self) -> dict[int, Path]:
        pattern = re.compile(rf"{re.escape(self._model)}-(\d{{1,18}})")
        found = ((pattern.fullmatch(path.name), path) for path in _list(self._root))
        return {int(match[1]): path for match, path in found if match}

    def _read_index(self) -> None:
        """Few sets of shards occur, so one header is read for each."""
        sets: dict[str, ShardSet] = {}
        for path in _list(self._epoch.folder):
            if (tenant := tenant_in(path.name)) is None:
                continue
            page, _, name = path.stem.partition(".")
            if name not in sets:
                with contextlib.suppress(OSError), path.open("rb") as file:
                    header = file.read(self._header_bytes)
                    sets[_hash(header)] = int.from_bytes(header, "little")
            if name in sets:
                self._epoch.index.setdefault(page, _Entry(tenant)).pieces |= {sets[name]}

    def _header(self, shards: ShardSet) -> bytes:
        return shards.to_bytes(self._header_bytes, "little")

    def _path(self, epoch: _Epoch, prefix: Prefix, shards: ShardSet) -> Path:
        path = epoch.folder / f"{_name(prefix)}.{_hash(self._header(shards))}"
        return with_tenant(path, _entry(epoch, prefix).tenant)

    def _read(self, epoch: _Epoch, prefix: Prefix, shards: ShardSet) -> Copy | None:
        path, size = self._path(epoch, prefix, shards), prefix.format.packed_bytes(shards)
        stop = self._header_bytes + size
        with contextlib.suppress(OSError):
            with path.open("rb") as file:
                data = memoryview(file.read(stop + CRC_BYTES))
            if data[stop:] == _crc(path, [data[:stop]]):
                return Copy(shards, np.frombuffer(data, np.uint8, size, self._header_bytes), False)
            path.unlink()
        self._forget(path)
        return None

    def _forget(self, path: Path) -> None:
        page, _, name = path.stem.partition(".")
        with self._changed:
            if path.parent == self._epoch.folder and (entry := self._epoch.index.get(page)):
                entry.pieces -= {some for some in entry.pieces if _hash(self._header(some)) == name}
                if not entry.pieces:
                    del self._epoch.index[page]

    def _wake(self) -> None:
        if not self._writing and not self._closed:
            threading.Thread(target=self._run, name="disk-cache", daemon=True).start()
            self._writing = True

    # The writing thread

    def _run(self) -> None:
        epoch = None
        while True:
            with self._changed:
                if self._closed or (epoch is self._epoch and not epoch.backlog):
                    self._writing = False
                    self._changed.notify_all()
                    return
                epoch = self._epoch
                backlog, epoch.backlog = epoch.backlog, {}
            try:
                self._prepare(epoch)
                self._touch(epoch, backlog)
                for prefix, shards in backlog.items():
                    self._save(epoch, prefix, shards)
            except FileNotFoundError:  # the agent has deleted the folder of a removed model
                pass
            except OSError as error:
                if not self._warned:
                    log.warning("prompts are not saved for the next start: %s", error)
                self._warned = True

    def _prepare(self, epoch: _Epoch) -> None:
        """The new folder comes first: from then on, a restart ignores the older ones."""
        try:
            self._root.mkdir(0o700, exist_ok=True)
            epoch.folder.mkdir(0o700, exist_ok=True)
        finally:
            if epoch is not self._prepared:
                self._prepared = epoch
                for folder in {*self._stored_epochs().values()} - {epoch.folder}:
                    shutil.rmtree(folder, ignore_errors=True)

    def _touch(self, epoch: _Epoch, pages: Iterable[Prefix]) -> None:
        """Mark these pages as used, and all before them."""
        ends = {*pages} - {prefix.parent for prefix in pages}
        for prefix in {prefix for end in ends for prefix in end.path()}:
            entry, used_s = _entry(epoch, prefix), _used_s(prefix)
            for shards in entry.pieces if entry.used_s != used_s else ():
                path = self._path(epoch, prefix, shards)
                try:
                    os.utime(path, (used_s, used_s))
                except FileNotFoundError:  # evicted for another model, or deleted by the agent
                    self._forget(path)
            entry.used_s = used_s

    def _save(self, epoch: _Epoch, prefix: Prefix, shards: ShardSet) -> None:
        fmt = prefix.format
        if prefix.parent and shards & ~fmt.state_shards & ~_stored(epoch, prefix.parent):
            return  # it would be of no use after a gap
        shards &= prefix.held & ~_stored(epoch, prefix)
        if shards & fmt.state_shards and not fmt.window:
            step = 1 << max(0, prefix.index.bit_length() - CHECKPOINT_BITS)
            for earlier in prefix.path()[prefix.index // step * step :]:
                shards &= ~(_stored(epoch, earlier) & fmt.state_shards)
        for some in fmt.split(shards, PIECE_BYTES):
            size = self._header_bytes + fmt.packed_bytes(some) + CRC_BYTES
            if self._closed or epoch is not self._epoch or size > self._bytes_max:
                return
            if size > self._disk_room_bytes():
                self._trim(size)
                if size > self._disk_room_bytes():
                    raise OSError(f"{self._root} has no room beside device.disk_free_mb")
            if not self._spend(size):
                return
            if size > self._room_bytes:
                self._trim(size)
            self._room_bytes -= size
            if copy := self._kv.copies.read(prefix, some):
                self._write(epoch, prefix, copy)

    def _write(self, epoch: _Epoch, prefix: Prefix, copy: Copy) -> None:
        path, tenant = self._path(epoch, prefix, copy.shards), _entry(epoch, prefix).tenant
        unfinished = with_tenant(epoch.folder / "page.unfinished", tenant)
        parts, used_s = [memoryview(self._header(copy.shards)), copy.data.data], _used_s(prefix)
        with open(unfinished, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.writelines([*parts, _crc(path, parts)])
        os.utime(unfinished, (used_s, used_s))
        unfinished.replace(path)
        with self._changed:
            entry = epoch.index.setdefault(_name(prefix), _Entry(tenant, used_s=used_s))
            entry.pieces |= {copy.shards}

    def _spend(self, size: int) -> bool:
        """Take bytes from the allowance, a token bucket that fills in a day."""
        path, now_s = self._root / ALLOWANCE, time.time()
        empty_s = path.stat().st_mtime if path.exists() else 0.0
        if not now_s - DAY_S <= empty_s <= now_s + DAY_S:  # it is full, or the clock was set back
            empty_s = now_s - DAY_S
        empty_s += DAY_S * size / self._bytes_max
        if empty_s > now_s:
            if now_s >= self._next_notice_s:
                self._next_notice_s = now_s + DAY_S
                log.warning(
                    "the disk cache has reached its daily write limit, so some prompts are not "
                    "saved; raise engine.prefix_cache_disk_mb to keep them"
                )
            return False
        if not path.exists():
            path.touch(0o600)
        os.utime(path, (empty_s, empty_s))
        return True

    def _disk_room_bytes(self) -> int:
        return free_bytes(self._root) - self._kept_free_bytes

    def _trim(self, wanted_bytes: int) -> None:
        """Delete the least recently used files of all models, until this much fits both the limit
        and the disk."""
        files = []
        for folder in _list(self._root):
            for path in _list(folder):
                with contextlib.suppress(FileNotFoundError):
                    found = path.stat()
                    files.append((found.st_mtime_ns, found.st_size, path))
        limit = min(self._bytes_max, sum(size for _, size, _ in files) + self._disk_room_bytes())
        total = room_bytes = max(wanted_bytes, limit // TRIM_PARTS) if wanted_bytes else 0
        for _used_ns, size, path in sorted(files, reverse=True):
            total += size
            if total > limit:
                self._forget(path)
                path.unlink(missing_ok=True)
        self._room_bytes = room_bytes


def delete_pages(root: Path) -> None:
    """Delete the pages of all models. Their epochs and the allowance stay."""
    for path in [path for folder in _list(root) for path in _list(folder)]:
        with contextlib.suppress(OSError):
            path.unlink()


def _list(folder: Path) -> list[Path]:
    try:
        return [*folder.iterdir()]
    except OSError:
        return []


def _name(prefix: Prefix) -> str:
    return f"{prefix.digest.hex()}-{prefix.format.bits}"


def _entry(epoch: _Epoch, prefix: Prefix) -> _Entry:
    return epoch.index.get(_name(prefix)) or _Entry(prefix.tenant)


def _stored(epoch: _Epoch, prefix: Prefix) -> ShardSet:
    return reduce(or_, _entry(epoch, prefix).pieces, 0)


def _used_s(prefix: Prefix) -> float:
    """Later pages count as a little older, so that a conversation is evicted from its end."""
    return time.time() // TOUCH_S * TOUCH_S - prefix.index / 1000


def _hash(data: bytes) -> str:
    return sha256(data).hexdigest()[:16]


def _crc(path: Path, parts: Iterable[memoryview]) -> bytes:
    crc = zlib.crc32(path.name.encode())
    for part in parts:
        crc = zlib.crc32(part, crc)
    return crc.to_bytes(CRC_BYTES, "little")
