"""The `sensors`, `storage` and `pause` sections of /status. See coeld.wire.status.

The readings in coeld.host explain the fields that they share.
"""

from msgspec import Struct


class MemoryStatus(Struct, kw_only=True):
    total_bytes: int
    available_bytes: int
    pressure_percent: int
    pressure_known: bool = True
    budget_bytes: int


class HeatStatus(Struct, kw_only=True):
    celsius: int | None
    where: str
    limit_celsius: int | None
    clock_mhz: int
    clock_full_mhz: int
    complaints: tuple[str, ...]
    eased: bool = False
    """The device offers a lower speed, because it is hot or short of power."""


class BatteryStatus(Struct):
    percent: int
    discharging: bool
    spared: bool
    """The charge is low, so the device takes only what no other can."""


class DiskStatus(Struct):
    free_bytes: int
    read_mb_per_s: int
    blocked: bool = False
    """The service's sandbox forbids writing to the store."""


class Gpu(Struct, frozen=True):
    """Describes one GPU. None means unknown."""

    name: str
    load_percent: int | None = None
    memory_total_bytes: int | None = None
    memory_free_bytes: int | None = None
    celsius: int | None = None
    clock_mhz: int | None = None


class SensorsStatus(Struct):
    memory: MemoryStatus
    heat: HeatStatus
    battery: BatteryStatus | None
    disk: DiskStatus
    gpus: list[Gpu]


class DamageStatus(Struct):
    """Describes a damaged file that this device cannot restore alone."""

    path: str
    advice: str
    model: str


class StorageStatus(Struct):
    read_only: str = ""
    """This folder is on a read-only disk."""
    damaged: list[DamageStatus] = []


class PauseStatus(Struct):
    paused: bool = False
    left_s: int | None = None
