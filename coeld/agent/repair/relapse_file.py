"""Remembers this device's count of relapses, so that a board that reboots is still tested first.

The file is a cache: without it, the count starts at 0. A card that is moved to another board has a
new identity, and so a new count. Its modification time is that of the last relapse.
"""

import asyncio
import contextlib
import os
import time
from pathlib import Path
from typing import Final

import msgspec

from coeld.host.disk_threads import in_state_thread
from coeld.host.small_files import read_cached, write_cached
from coeld.ids import NodeId
from coeld.wire.health import NO_RELAPSES, RelapseRecord

FILE: Final = "relapses.json"


class RelapseFile:
    """Writes in a thread while `run` runs."""

    def __init__(self, state_dir: Path, me: NodeId) -> None:
        self._path, self._owner = state_dir / FILE, {"node": me}
        self._latest, self._changed = (NO_RELAPSES, 0.0), asyncio.Event()

    def read(self) -> tuple[RelapseRecord, float]:
        """Return the record, and the time of its last relapse on the monotonic clock."""
        try:
            record = msgspec.convert(read_cached(self._path, self._owner), RelapseRecord)
            return record, time.monotonic() - max(0.0, time.time() - self._path.stat().st_mtime)
        except (msgspec.ValidationError, OSError):
            return NO_RELAPSES, 0.0

    def save(self, record: RelapseRecord, counted_at: float) -> None:
        self._latest = record, time.time() - (time.monotonic() - counted_at)
        self._changed.set()

    async def run(self) -> None:
        while await self._changed.wait():
            self._changed.clear()
            await in_state_thread(self._write, *self._latest)

    def _write(self, record: RelapseRecord, unix_s: float) -> None:
        write_cached(self._path, self._owner, msgspec.to_builtins(record))
        with contextlib.suppress(OSError):
            os.utime(self._path, (unix_s, unix_s))
