"""The `sensors`, `storage` and `pause` sections of /status. See coeld.wire.status.

The readings in coeld.host explain the fields that they share.
"""

from typing import Final

from msgspec import Struct

UNDER_VOLTAGE: Final = "under-voltage"
TOO_HOT: Final = "too hot"
REMEDIES: Final = {
    UNDER_VOLTAGE: "The power supply is too weak, which slows the device down and can damage "
    "files: use the supply and the cable made for this device.",
    TOO_HOT: "Heat throttles the CPU: add a fan, or let more air into the case.",
}


def throttle_causes(complaints: tuple[str, ...]) -> list[str]:
    """Return keys of REMEDIES. A Pi's other flags mean heat, unless its voltage is low."""
    return [cause for cause in REMEDIES if cause in complaints] or [TOO_HOT] * bool(complaints)


class MemoryStatus(Struct, kw_only=True):
    total_bytes: int
    available_bytes: int
    pressure_percent: int
    pressure_known: bool = True
    budget_bytes: int


class Throttling(Struct, frozen=True):
    """Describes how one cause has slowed this device down since the daemon started."""

    cause: str
    episodes: int
    last_s_ago: int


class HeatStatus(Struct, kw_only=True):
    celsius: int | None
    where: str
    limit_celsius: int | None
    clock_mhz: int
    """It is 0 if unknown, as while a Pi's firmware throttles."""
    clock_full_mhz: int
    complaints: tuple[str, ...]
    eased: bool = False
    """The device offers a lower speed, because it is hot or short of power."""
    peak_celsius: int | None = None
    """Gives the highest temperature since the daemon started."""
    throttled: list[Throttling] = []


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
    full: str = ""
    """This folder's disk has less free space than the reserve."""
    reserve_bytes: int = 0
    """This is `device.disk_free_mb`."""
    rejected_edit: str = ""
    """This says why an edit of `aliases.json` is not applied, and what to do."""


class PauseStatus(Struct):
    paused: bool = False
    left_s: int | None = None
