"""Reads the total and available memory, and the memory pressure.

What exceeds a control group's limit is killed, so the limit counts as the machine's size. Pressure
is the kernel's own figure (pressure stall information): the share of time in which all tasks that
could run waited for memory. Source: kernel.org, Documentation/accounting/psi.rst.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coeld.host.cgroups import enclosing_groups, memory_limit
from coeld.host.small_files import ROOT, text

RESERVE_BYTES: Final = 1_000_000_000
"""This much memory is left for KV caches, buffers and other programs."""
RESERVE_PERCENT: Final = 25
"""On small devices the reserve is limited to this share of the memory."""


def default_budget_bytes(room_bytes: float) -> int:
    """Returns the default budget for weights of a device that can get `room_bytes` of memory."""
    return int(max(room_bytes - RESERVE_BYTES, room_bytes * (100 - RESERVE_PERCENT) / 100))


@dataclass(frozen=True, slots=True)
class MemoryReading:
    """Holds one reading of the memory, with the cgroup's limit applied."""

    total_bytes: int
    available_bytes: int
    """A new process could still take this much."""
    pressure_percent: int
    """Gives the last minute's "full" pressure of the machine or cgroup, whichever is worse; else
    0."""
    pressure_known: bool
    """Is False if the kernel has no PSI, as on Raspberry Pi OS without `psi=1`."""


def read_memory(root: Path = ROOT) -> MemoryReading:
    meminfo = text(f"{root}/proc/meminfo")
    total, available = _field_bytes(meminfo, "MemTotal"), _field_bytes(meminfo, "MemAvailable")
    available = min(total, available + _zfs_cache_bytes(root))
    limit, used = memory_limit(root)
    if limit:
        total = min(total, limit)
        available = min(available, max(limit - used, 0))
    pressure = _pressure_percent(root)
    return MemoryReading(total, available, pressure or 0, pressure is not None)


def anonymous_bytes(pid: int, root: Path = ROOT) -> int:
    """Returns a process's anonymous memory, swap included, or 0 if there is no such process."""
    status = text(f"{root}/proc/{pid}/status")
    return _field_bytes(status, "RssAnon") + _field_bytes(status, "VmSwap")


def _field_bytes(lines: str, name: str) -> int:
    """Returns the bytes of a line like "MemTotal:  123 kB", or 0 if there is none."""
    found = re.search(rf"^{name}:\s*(\d+) kB$", lines, re.MULTILINE)
    return int(found[1]) * 1024 if found else 0


def _zfs_cache_bytes(root: Path) -> int:
    """Returns how far ZFS's cache can shrink. Unlike the page cache, it is not in MemAvailable."""
    stats = text(f"{root}/proc/spl/kstat/zfs/arcstats")
    sizes = dict(re.findall(r"^(size|c_min) +\d+ +(\d+)$", stats, re.MULTILINE))
    return max(0, int(sizes["size"]) - int(sizes["c_min"])) if len(sizes) == 2 else 0


def _pressure_percent(root: Path) -> int | None:
    """Returns the largest avg60 of the lines "full", as whole percent."""
    own = [
        f"{ring}/memory.pressure"
        for ring, version in enclosing_groups("memory", root)
        if version == 2
    ]
    lines = "\n".join(map(text, (f"{root}/proc/pressure/memory", *own[:1])))
    found = re.findall(r"^full .*avg60=(\d+\.?\d*)", lines, re.MULTILINE)
    return min(100, round(max(map(float, found)))) if found else None
