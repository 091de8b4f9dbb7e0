"""Samples this machine's resources, for the swarm and for `coeld status`.

The default memory budget is what the engine has or could still get, less a reserve. A configured
budget applies as far as the memory exists. The speeds are those of the engine's calibration. A
slowdown is reported as the `Pace`, whether other programs, the clock or real passes show it.
coeld.swarm.perception decides which changes are published.
"""

import contextlib
import logging
import os
import time
from collections import Counter, deque
from dataclasses import asdict
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from coeld.host.battery import read_battery, spares
from coeld.host.cpu.clock import Heat, HeatSensor
from coeld.host.cpu.contention import ContentionSensor
from coeld.host.disk import blocked_for_service
from coeld.host.gpu import GpuSensor
from coeld.host.memory import RESERVE_BYTES, anonymous_bytes, default_budget_bytes, read_memory
from coeld.host.resident import ResidentMemory
from coeld.host.small_files import ROOT
from coeld.sizing.context import CACHE_SHARE
from coeld.sizing.facts import GpuOffer, Pace, Resources
from coeld.sizing.readings import Readings
from coeld.store.store import free_bytes
from coeld.wire.status_host import (
    REMEDIES,
    BatteryStatus,
    DiskStatus,
    Gpu,
    HeatStatus,
    MemoryStatus,
    SensorsStatus,
    Throttling,
    throttle_causes,
)

SMOOTHING: Final = 0.3
"""The newest sample has this weight in the exponential means of load and memory."""
RECENT_SAMPLES: Final = 30
"""Throttling shows only under load, so an episode lasts until this many samples show none."""

log = logging.getLogger(__name__)
log.addHandler(logging.NullHandler())  # `coeld doctor` has no log, and prints the same advice


class Speeds(NamedTuple):
    """Holds the engine's measured speeds. 0 means unknown."""

    kernel_mb_per_s: int = 0
    """Gives the rate at which decode reads weights."""
    row_mb_per_s: int = 0
    """Counts weight bytes × rows per microsecond."""
    cut_us: int = 0
    clock_mhz: int = 0
    """The processor was allowed this clock during the measurement."""
    gpu: GpuOffer | None = None
    threads: int = 0
    work_factor: float = 1.0
    """Real work runs at this part of its usual speed."""
    hardware: str = ""


UNKNOWN: Final = Speeds()


class HeatHistory:
    """Remembers and logs the episodes of heat and under-voltage."""

    def __init__(self) -> None:
        self._recent: deque[Heat] = deque(maxlen=RECENT_SAMPLES)
        self._episodes: Counter[str] = Counter()
        self._last_at_s: dict[str, float] = {}
        self._peak_celsius: int | None = None

    def add(self, heat: Heat) -> None:
        for cause in throttle_causes(heat.complaints):
            if not any(cause in throttle_causes(each.complaints) for each in self._recent):
                self._episodes[cause] += 1
                at = "" if heat.celsius is None else f" at {heat.celsius} °C"
                log.warning("this device is throttled%s (%s). %s", at, cause, REMEDIES[cause])
            self._last_at_s[cause] = time.monotonic()
        self._recent.append(heat)
        if heat.celsius is not None:
            self._peak_celsius = max(heat.celsius, self._peak_celsius or heat.celsius)

    @property
    def firmware_pace(self) -> float:
        return min(heat.firmware_pace for heat in self._recent)

    def pace(self, measured_mhz: int) -> float:
        """Return the share of its speed at `measured_mhz` that the processor delivers."""
        heat = self._recent[-1]
        if not (measured_mhz and heat.clock_mhz and heat.clock_full_mhz):
            return self.firmware_pace
        allowed_mhz = min(heat.clock_mhz, heat.clock_full_mhz * self.firmware_pace)
        return min(1.0, allowed_mhz / measured_mhz)

    def status(self) -> HeatStatus:
        heat, now = self._recent[-1], time.monotonic()
        is_clock_hidden = heat.complaints and heat.clock_mhz == heat.clock_full_mhz
        return HeatStatus(
            celsius=heat.celsius,
            where=heat.where,
            limit_celsius=heat.limit_celsius,
            clock_mhz=0 if is_clock_hidden else heat.clock_mhz,
            clock_full_mhz=heat.clock_full_mhz,
            complaints=heat.complaints,
            eased=self.firmware_pace < 1 or bool(heat.complaints and not is_clock_hidden),
            peak_celsius=self._peak_celsius,
            throttled=[
                Throttling(cause, episodes, round(now - self._last_at_s[cause]))
                for cause, episodes in self._episodes.items()
            ],
        )


class Sensors:
    """Samples this machine, and smooths the values that fluctuate."""

    def __init__(
        self,
        budget_mb: int,
        battery_least_percent: int,
        store_dir: Path,
        root: Path = ROOT,
        hours: str = "",
        kv_cache_mb: int = 0,
    ) -> None:
        self._root = root
        self._budget_bytes = budget_mb * 1_000_000
        self._battery_least_percent = battery_least_percent
        self._store_dir, self._hours = store_dir, hours
        self.disk_mb_per_s = 0
        """Gives the read speed of the store, or 0 if it is unknown."""
        self.offload_bytes = 0
        """Is published as `Resources.offload_bytes`."""
        self._cache_bytes = kv_cache_mb * 1_000_000
        self._heat, self._gpus = HeatSensor(root), GpuSensor(root)
        self._first_gpu = next(iter(self._gpus.read()), Gpu(""))
        """This is read only once, since reading may wake a sleeping GPU."""
        self._load_percent = psutil.cpu_percent()
        self._room_bytes = float(read_memory(root).available_bytes)
        self._sparing = False
        self._contention = ContentionSensor(root)
        self._history = HeatHistory()
        self.resident = ResidentMemory(os.getpid(), root)
        self._shown: tuple[MemoryStatus, HeatStatus, BatteryStatus | None] | None = None
        self._disk_free_bytes, self._is_store_blocked = 0, False
        self.read_disk()

    def read_disk(self) -> None:
        """Renews the figures of the store's disk. No other method waits for a disk."""
        with contextlib.suppress(OSError):  # the store's users report the error
            self._is_store_blocked = blocked_for_service(self._store_dir)
            self._disk_free_bytes = free_bytes(self._store_dir)

    def sample(
        self, speeds: Speeds = UNKNOWN, engine_pid: int | None = None, worker_bytes: int = 0
    ) -> Resources:
        """Takes one measurement. The memory of `engine_pid` counts as available to coeld, and so do
        the `worker_bytes` of its workers."""
        memory = read_memory(self._root)
        heat = self._heat.read()
        battery = read_battery(self._root)
        held = worker_bytes + (anonymous_bytes(engine_pid, self._root) if engine_pid else 0)
        self._room_bytes += SMOOTHING * (memory.available_bytes + held - self._room_bytes)
        self._load_percent += SMOOTHING * (psutil.cpu_percent() - self._load_percent)
        self._sparing = spares(battery, self._battery_least_percent, self._sparing)
        self._history.add(heat)
        cache_bytes = self._cache_bytes or int(memory.total_bytes * CACHE_SHARE)
        fresh = Resources(
            memory_budget_bytes=self._budget(),
            memory_available_bytes=memory.available_bytes,
            spare_bytes=min(int(self._room_bytes) - self._budget(), cache_bytes + RESERVE_BYTES),
            cache_bytes=cache_bytes,
            cpu_load_percent=min(100, max(0, round(self._load_percent))),
            kernel_mb_per_s=speeds.kernel_mb_per_s,
            row_mb_per_s=speeds.row_mb_per_s,
            cut_us=speeds.cut_us,
            hardware=speeds.hardware,
            gpu_name=self._first_gpu.name,
            gpu_memory_bytes=self._first_gpu.memory_total_bytes or 0,
            gpu=speeds.gpu,
            sparing=self._sparing or not within(self._hours, time.localtime()),
            disk_mb_per_s=self.disk_mb_per_s,
            offload_bytes=self.offload_bytes,
            disk_free_bytes=self._disk_free_bytes,
            celsius=min(200, max(0, heat.celsius or 0)),
            pace=self._pace(speeds, engine_pid),
            readings=Readings(
                memory_pressure_percent=memory.pressure_percent if memory.pressure_known else None,
                resident_mb=round(self.resident.bytes / 1e6) or None,
            ),
        )
        self._shown = (
            MemoryStatus(**asdict(memory), budget_bytes=fresh.memory_budget_bytes),
            self._history.status(),
            BatteryStatus(battery.percent, battery.discharging, self._sparing) if battery else None,
        )
        return fresh

    def status(self) -> SensorsStatus:
        """Returns the last sample, the disk and the graphics processors."""
        if not self._shown:
            self.sample()
        assert self._shown
        disk = DiskStatus(self._disk_free_bytes, self.disk_mb_per_s, self._is_store_blocked)
        return SensorsStatus(*self._shown, disk, list(self._gpus.read()))

    def _pace(self, speeds: Speeds, engine_pid: int | None) -> Pace:
        """The clock and real passes may show the same slowdown, so only the lowest counts."""
        own, share = min(self._history.pace(speeds.clock_mhz), speeds.work_factor), 1.0
        if engine_pid and speeds.threads:
            with contextlib.suppress(OSError):  # it has just ended
                cpus = os.sched_getaffinity(engine_pid)
                share = self._contention.share(engine_pid, cpus, speeds.threads)
        return Pace(max(1, round(100 * min(share, own))), busy=share < own)

    def _budget(self) -> int:
        return int(
            min(self._budget_bytes or default_budget_bytes(self._room_bytes), self._room_bytes)
        )


def within(hours: str, now: time.struct_time) -> bool:
    """Returns whether `now` lies within `hours`, written as in `device.hours`. "" means always."""
    if not hours:
        return True
    begin, end = hours.split("-")
    clock = time.strftime("%H:%M", now)
    return begin <= clock < end if begin < end else clock >= begin or clock < end
