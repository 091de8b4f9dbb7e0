"""A lab's virtual clock and the hardware of its devices, in memory that all its processes share.

The structs mirror native/clock.h.
"""

import ctypes
import mmap
import time
from ctypes import c_double, c_int64
from dataclasses import dataclass
from pathlib import Path
from typing import Final

DEVICES_MAX: Final = 64
EPOCHS: Final = 8
SLICE_S: Final = 0.1
"""Real seconds within which a sleep notices a new dilation factor."""


@dataclass(frozen=True, slots=True)
class Disk:
    """Serves one request at a time, reads and writes alike."""

    mb_per_s: float
    latency_s: float = 0.0


DISKS: Final = {"nvme": Disk(800, 0.0001), "sd": Disk(80, 0.0005)}
"""Estimates for a Raspberry Pi 5: an SSD on one PCIe 3 lane, and a microSD card."""


@dataclass(frozen=True, slots=True)
class Machine:
    """The hardware of a dilated device: one core and a disk."""

    speed: float = 1.0
    """Relative to a core of the host."""
    disk: Disk = DISKS["nvme"]

    def __post_init__(self) -> None:
        if not (self.speed > 0 and self.disk.mb_per_s > 0):
            raise ValueError(f"{self}: the speeds of core and disk must be positive")


class _Epoch(ctypes.Structure):
    _fields_ = (
        ("real_ns", c_int64),
        ("virtual_ns", c_int64),
        ("factor", c_double),
        ("core", c_int64),
    )


class _Device(ctypes.Structure):
    _fields_ = (
        ("speed", c_double),
        ("disk_ns_per_byte", c_double),
        ("disk_latency_ns", c_int64),
        ("late_ns", c_int64),
        ("cpu_ns", c_int64 * 2),
        ("disk_bytes", c_int64),
        ("private", c_int64 * 5),
    )


class _Clock(ctypes.Structure):
    _fields_ = (
        ("epoch", c_int64),
        ("realtime_offset_ns", c_int64),
        ("timer_factor", c_double),
        ("port_bps", c_double),
        ("epochs", _Epoch * EPOCHS),
        ("devices", _Device * DEVICES_MAX),
    )


class Clock:
    """Runs `factor` times slower than time.monotonic(), with which it starts."""

    def __init__(self, path: Path) -> None:
        """Maps the clock in that file."""
        with path.open("r+b") as file:
            file.truncate(ctypes.sizeof(_Clock))
            self.shared = _Clock.from_buffer(mmap.mmap(file.fileno(), 0))

    def start(self, timer_factor: float, port_bps: float) -> None:
        self.shared.epochs[0] = _Epoch(0, 0, 1.0, -1)
        self.shared.realtime_offset_ns = time.time_ns() - time.monotonic_ns()
        self.shared.timer_factor, self.shared.port_bps = timer_factor, port_bps

    @property
    def factor(self) -> float:
        return self._epoch().factor

    def now(self) -> float:
        """Virtual seconds."""
        return self._virtual_ns(time.monotonic_ns()) / 1e9

    def sleep(self, seconds: float) -> None:
        """For virtual seconds."""
        end_s = self.now() + seconds
        while (left_s := end_s - self.now()) > 0:
            time.sleep(min(SLICE_S, left_s * self.factor))

    def set_factor(self, factor: float, core: int = -1) -> None:
        """`core`: the host core that all devices share from now on; -1: any."""
        real_ns, following = time.monotonic_ns(), self.shared.epoch + 1
        epoch = _Epoch(real_ns, self._virtual_ns(real_ns), factor, core)
        self.shared.epochs[following % EPOCHS] = epoch
        self.shared.epoch = following

    def equip(self, index: int, machine: Machine) -> None:
        device = self.shared.devices[index]
        device.speed = machine.speed
        device.disk_ns_per_byte = 1e3 / machine.disk.mb_per_s
        device.disk_latency_ns = round(machine.disk.latency_s * 1e9)

    def late_s(self) -> float:
        """Virtual seconds that threads have lost so far because the host could not keep up."""
        return sum(device.late_ns for device in self.shared.devices) / 1e9

    def disk_bytes(self) -> list[int]:
        """What each device has read and written so far, in transfers of 64 KiB or more."""
        return [device.disk_bytes for device in self.shared.devices]

    def _epoch(self) -> _Epoch:
        return self.shared.epochs[self.shared.epoch % EPOCHS]

    def _virtual_ns(self, real_ns: int) -> int:
        epoch = self._epoch()
        return epoch.virtual_ns + int((real_ns - epoch.real_ns) / epoch.factor)
