"""Remembers this device's count of relapses, so that a board that reboots is still tested first.

The file is a cache: without it, the count starts at 0. A card that is moved to another board has a
new identity, and so a new count.
"""

import asyncio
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
        self._record, self._changed = NO_RELAPSES, asyncio.Event()

    def read(self) -> RelapseRecord:
        try:
            return msgspec.convert(read_cached(self._path, self._owner), RelapseRecord)
        except msgspec.ValidationError:
            return NO_RELAPSES

    def save(self, record: RelapseRecord) -> None:
        self._record = record
        self._changed.set()

    async def run(self) -> None:
        while await self._changed.wait():
            self._changed.clear()
            value = msgspec.to_builtins(self._record)
            await in_state_thread(write_cached, self._path, self._owner, value)
