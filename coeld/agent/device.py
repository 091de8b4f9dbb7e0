"""Holds what a daemon keeps across changes of swarm or identity, and measures its resources."""

import asyncio
import contextlib
import socket
from dataclasses import replace
from typing import Final

from coeld.agent.engine_link.engine_client import EngineClient
from coeld.host.disk import read_mb_per_s
from coeld.host.disk_threads import Refresher
from coeld.host.pause import Pause
from coeld.host.places import Places
from coeld.host.sensors import Sensors
from coeld.settings.config import Config
from coeld.store.store import Store, free_bytes
from coeld.swarm.events import ResourcesSampled

MEASURE_WAIT_S: Final = 2.0
"""A sample waits this long for the disk's speed, which the first layout should know."""


class LocalDevice:
    """Lives as long as the daemon."""

    def __init__(self, config: Config, where: Places) -> None:
        self.config, self.where = config, where
        self.name = (config.device.name or socket.gethostname())[:64]
        self.stop, self.restart = asyncio.Event(), asyncio.Event()
        """`stop` ends the daemon; `restart` restarts its parts with another swarm or identity."""
        self.pause = Pause(where.state_dir)
        self.sensors = Sensors(
            config.memory.budget_mb,
            config.device.battery_percent,
            where.store_dir,
            hours=config.device.hours,
            kv_cache_mb=config.engine.kv_cache_mb,
        )
        self.disk_space = Refresher(self.sensors.read_disk)
        self.resident_memory = Refresher(self.sensors.resident.measure)
        self.disk_speed = Refresher(self._measure_disk, wait_s=MEASURE_WAIT_S)
        self.dropped_messages = 0
        """Counts the messages that found the node's inbox full."""

    def resources(self, engine: EngineClient) -> ResourcesSampled:
        sample = self.sensors.sample(engine.speeds, engine.pid, engine.worker_bytes)
        away = self.pause.is_active or self.stop.is_set() or self.restart.is_set()
        return ResourcesSampled(replace(sample, sparing=sample.sparing or away))

    def _measure_disk(self) -> None:
        store, sensors = Store(self.where.store_dir), self.sensors
        if self.config.memory.offload:
            with contextlib.suppress(OSError):  # the store's users report the error
                free = free_bytes(store.root) - self.config.device.disk_reserve_bytes
                room = store.used_bytes() + max(0, free)
                sensors.offload_bytes = min(room, self.config.device.disk_mb * 1_000_000 or room)
        sensors.disk_mb_per_s = read_mb_per_s(store.root)
