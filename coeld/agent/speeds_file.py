"""Remembers the speeds, links and workloads that real work has shown, across a power cut.

The file is a cache: without it, the device begins with its calibration and probes.
"""

import asyncio
from pathlib import Path
from typing import Final

import msgspec

from coeld.host.disk_threads import in_state_thread
from coeld.host.small_files import read_cached, write_cached
from coeld.ids import NodeId
from coeld.wire.delivery import LearnedSpeeds

FILE: Final = "speeds.json"
PAUSE_S: Final = 10.0
"""Two writes are at least this far apart, to spare the card."""


class SpeedsFile:
    """Writes in a thread while `run` runs."""

    def __init__(self, state_dir: Path, me: NodeId) -> None:
        self._path, self._owner = state_dir / FILE, {"node": me}
        self._latest, self._changed = LearnedSpeeds(), asyncio.Event()

    def read(self) -> LearnedSpeeds:
        try:
            return msgspec.convert(read_cached(self._path, self._owner), LearnedSpeeds)
        except msgspec.ValidationError:
            return LearnedSpeeds()

    def save(self, speeds: LearnedSpeeds) -> None:
        self._latest = speeds
        self._changed.set()

    async def run(self) -> None:
        while await self._changed.wait():
            self._changed.clear()
            value = msgspec.to_builtins(self._latest)
            await in_state_thread(write_cached, self._path, self._owner, value)
            await asyncio.sleep(PAUSE_S)
