"""Reads the limits of the control groups around this process, in either version.

A container, or a systemd MemoryMax= or CPUQuota=, limits a daemon below what the machine has. Both
versions are read from the file system; a missing or odd file means "no limit". Source: kernel.org,
Documentation/admin-guide/cgroup-v2.rst, cgroup-v1/memory.rst and scheduler/sched-bwc.rst.
"""

import hashlib
import os
from functools import lru_cache
from pathlib import Path
from typing import Literal

from coeld.host.small_files import ROOT, number, text
from coeld.sizing.facts import UNSHARED, CoreShare

Controller = Literal["cpu", "memory"]


def enclosing_groups(controller: Controller, root: Path = ROOT) -> list[tuple[Path, int]]:
    """Returns the directory and version of each group in which the controller limits this process,
    innermost first."""
    return _enclosing_groups(controller, root, text(f"{root}/proc/self/cgroup"))


@lru_cache(maxsize=4)
def _enclosing_groups(controller: Controller, root: Path, groups: str) -> list[tuple[Path, int]]:
    """The result is cached, since a process hardly ever moves to other groups."""
    top = root / "sys/fs/cgroup"
    found = []
    for line in groups.splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers == "":
            base, version = top, 2
        elif controller in controllers.split(","):
            base, version = top / controller, 1
        else:
            continue
        inner = base / path.lstrip("/")
        around = [inner, *inner.parents]
        found += [
            (group_dir, version)
            for group_dir in around
            if group_dir == base or base in group_dir.parents
        ]
    return found


def cpu_cores(root: Path = ROOT) -> float:
    """Returns the CPU quota of this process in cores, or 0 if it has none."""
    limits = []
    for group_dir, version in enclosing_groups("cpu", root):
        if version == 2:
            quota, _, period = text(group_dir / "cpu.max").strip().partition(" ")
        else:
            quota, period = (
                text(group_dir / f"cpu.cfs_{name}_us").strip() for name in ("quota", "period")
            )
        if quota.isdigit() and period.isdigit() and int(quota) and int(period):
            limits.append(int(quota) / int(period))
    return min(limits, default=0.0)


def usable_cores(root: Path = ROOT) -> int:
    """Returns how many cores this process can keep busy, given its affinity and its quota."""
    allowed = len(os.sched_getaffinity(0))
    return max(1, min(allowed, round(cpu_cores(root) or allowed)))


def cpu_mask() -> int:
    """Returns this process's affinity as `NodeConfig.cpu_mask`."""
    return sum({1 << cpu % 48 for cpu in os.sched_getaffinity(0)})


def core_share(threads: int, root: Path = ROOT) -> CoreShare:
    """Returns the share of the machine's cores that `threads` can use within the quota, or UNSHARED
    if the machine cannot be identified. Several daemons on one machine share its cores, which
    placement takes into account (coeld.swarm.deployment.fleet)."""
    boot = text(root / "proc/sys/kernel/random/boot_id").strip()
    if not boot:
        return UNSHARED
    machine = int.from_bytes(hashlib.sha256(boot.encode()).digest()[:4], "big")
    cores = os.cpu_count() or 1
    used = min(threads, cores, cpu_cores(root) or threads)
    return CoreShare(machine, max(1, round(100 * used / cores)))


def memory_limit(root: Path = ROOT) -> tuple[int, int]:
    """Returns the limit and the used bytes of the tightest group, or (0, 0) without a limit.

    Page cache counts as used in version 1 and 2 alike, although the kernel would give it back;
    it is therefore subtracted, as in MemAvailable.
    """
    found = []
    names = {
        1: ("memory.usage_in_bytes", "memory.limit_in_bytes"),
        2: ("memory.current", "memory.max", "memory.high"),  # above "high" a process crawls
    }
    for group_dir, version in enclosing_groups("memory", root):
        used_file, *limit_files = names[version]
        for limit in (number(f"{group_dir}/{file}") for file in limit_files):
            if 0 < limit < 1 << 60:  # version 1 says "no limit" with a huge number
                used = number(f"{group_dir}/{used_file}") - _page_cache(f"{group_dir}/memory.stat")
                found.append((limit, max(used, 0)))
    return min(found, key=lambda group: group[0] - group[1], default=(0, 0))


def _page_cache(path: str) -> int:
    values = dict(line.split(" ", 1) for line in text(path).splitlines() if " " in line)
    lists = ("active_file", "inactive_file")
    sizes = (values.get(f"total_{name}", values.get(name, "")) for name in lists)
    return sum(int(size) for size in sizes if size.isdigit())
