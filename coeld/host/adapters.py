"""Reads the settings of network adapters that affect latency, read without privileges and without
ethtool.

Source: the kernel's include/uapi/linux/ethtool.h and wireless.h.
"""

import array
import fcntl
import socket
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coeld.host.small_files import ROOT, number, text

SIOCETHTOOL: Final = 0x8946
SIOCGIWPOWER: Final = 0x8B2D
GET_DRIVER_INFO: Final = 0x03
DRIVER_NAME: Final = slice(1, 9)
"""These 32-bit fields of the driver information hold the name."""
RX_USECS: Final = 0x0E, 1
"""Gives the command ETHTOOL_GCOALESCE, and the index of this 32-bit field in its answer."""
EEE_ACTIVE: Final = 0x44, 4
"""Gives the command ETHTOOL_GEEE, and the index of this 32-bit field in its answer."""
SCATTER_GATHER: Final = 0x18, 1
"""Gives the command ETHTOOL_GSG, and the index of this 32-bit field in its answer."""
POWER_DISABLED_AT: Final = 21
"""`u.power.disabled` lies at this offset in struct iwreq."""
RX_USECS_UNITS: Final = {"r8152": 1000}
"""Gives the units of `rx-usecs` in a microsecond, for drivers that count differently."""


@dataclass(frozen=True, slots=True)
class Adapter:
    """Describes a network adapter. 0 and False may also mean that the driver does not report it."""

    name: str
    wireless: bool = False
    mbit_per_s: int = 0
    coalesce_us: int = 0
    """The interrupt for a received packet may be delayed this long."""
    eee: bool = False
    """Energy-Efficient Ethernet is in use on the link."""
    power_save: bool = False
    driver: str = ""
    """Names the driver of a wired adapter, as `ethtool -i` does."""
    scatter_gather: bool = False


def connected_adapters(root: Path = ROOT) -> list[Adapter]:
    """Returns the hardware adapters that have a link."""
    folders = sorted(device.parent for device in (root / "sys/class/net").glob("*/device"))
    return [_adapter(folder) for folder in folders if text(folder / "operstate") == "up"]


def _adapter(folder: Path) -> Adapter:
    name = folder.name
    if (folder / "phy80211").exists():
        answer = _ioctl(SIOCGIWPOWER, name)
        return Adapter(name, True, power_save=bool(answer) and not answer[POWER_DISABLED_AT])
    speed = max(0, number(folder / "speed"))
    driver = _ethtool(name, GET_DRIVER_INFO)[DRIVER_NAME].tobytes().partition(b"\0")[0].decode()
    coalesce_us = _field(name, *RX_USECS) // RX_USECS_UNITS.get(driver, 1)
    eee, gathers = _field(name, *EEE_ACTIVE) > 0, _field(name, *SCATTER_GATHER) > 0
    return Adapter(name, False, speed, coalesce_us, eee, driver=driver, scatter_gather=gathers)


def _field(name: str, command: int, index: int) -> int:
    return _ethtool(name, command)[index]


def _ethtool(name: str, command: int) -> "array.array[int]":
    answer = array.array("I", [command] + [0] * 63)
    _ioctl(SIOCETHTOOL, name, answer.buffer_info()[0])
    return answer


def _ioctl(request: int, name: str, address: int = 0) -> bytes:
    """Returns the struct ifreq from the kernel, or b"" if the call fails."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            return fcntl.ioctl(sock, request, struct.pack("16sP16x", name.encode(), address))
    except OSError:
        return b""
