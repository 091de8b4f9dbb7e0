"""Chooses the CPUs that are worth computing on, from the topology in /sys.

Every operator waits for its slowest thread, so little cores are left out: Arm's, and Intel's
low-power cores. Whether Intel's efficiency cores and hyperthreads help depends on the machine: they
are offered as alternatives.
Source: kernel.org, Documentation/ABI/stable/sysfs-devices-system-cpu, scheduler/sched-capacity.rst
and tools/perf/Documentation/intel-hybrid.txt.
"""

import os
import re
from collections import Counter
from pathlib import Path
from typing import Final, NamedTuple

from coeld.host.cgroups import usable_cores
from coeld.host.small_files import ROOT, matching, number, text

CPU: Final = "sys/devices/system/cpu"
LITTLE: Final = 0.55
"""A core is little below this share of the fastest one's capacity. An RK3588's A55 has 0.4 to
0.52."""


class ThreadPlan(NamedTuple):
    """Assigns a number of threads to CPUs. Linux gives each its own core before using
    hyperthreads."""

    threads: int
    cpus: frozenset[int]


def thread_plans(root: Path = ROOT) -> list[ThreadPlan]:
    """Returns the plans worth comparing, fewest threads first: one per performance core, one per
    core, one per hyperthread. None exceeds this process's affinity or CPU quota."""
    cpus = _without_little(os.sched_getaffinity(0), root)
    efficiency_cpus = _cpu_list(root / "sys/devices/cpu_atom/cpus")
    fast = (cpus - efficiency_cpus) or cpus
    limit = usable_cores(root)
    candidates = [(_cores(fast, root), fast), (_cores(cpus, root), cpus), (len(cpus), cpus)]
    plans: dict[int, ThreadPlan] = {}
    for count, allowed in candidates:
        threads = min(count, limit)
        plans.setdefault(threads, ThreadPlan(threads, allowed))
    return list(plans.values())


def plan_for(threads: int, root: Path = ROOT) -> ThreadPlan:
    """Returns the plan for a given number of threads. It has little cores only if threads would
    otherwise share a CPU."""
    allowed = os.sched_getaffinity(0)
    cpus = _without_little(allowed, root)
    return ThreadPlan(threads, cpus if threads <= len(cpus) else frozenset(allowed))


def offline_cpus(root: Path = ROOT) -> list[int]:
    """Return the CPUs that are present but switched off, unless hyperthreading is what is off."""
    if text(root / CPU / "smt/control") in ("off", "forceoff"):
        return []
    return sorted(_cpu_list(root / CPU / "present") - _cpu_list(root / CPU / "online"))


def little_cpus(root: Path = ROOT) -> frozenset[int]:
    """Return the machine's little cores, whatever this process's affinity is."""
    cpus = {int(path.parent.name[3:]) for path in (root / CPU).glob("cpu[0-9]*/cpu_capacity")}
    return frozenset(cpus - _without_little(cpus, root))


def largest_cache_bytes(root: Path = ROOT) -> int:
    """Return the size of the largest level of cache, or 0 if it is unknown. A processor may have
    several caches of that level, such as one for each chiplet, and these add up."""
    caches = {
        (number(f"{folder}/level"), text(f"{folder}/shared_cpu_list")): 1024 * int(size[1])
        for folder in matching(root, f"{CPU}/cpu[0-9]*/cache/index[0-9]*")
        if (size := re.fullmatch(r"(\d+)K", text(f"{folder}/size")))
    }
    levels = Counter[int]()
    for (level, _cpus), size_bytes in caches.items():
        levels[level] += size_bytes
    return max(levels.values(), default=0)


def _without_little(cpus: set[int], root: Path) -> frozenset[int]:
    cpus = (cpus - _low_power(root)) or cpus
    capacities = {cpu: number(root / CPU / f"cpu{cpu}/cpu_capacity") for cpu in cpus}
    least = LITTLE * max(capacities.values(), default=0)
    return frozenset(cpu for cpu in cpus if capacities[cpu] >= least)


def _low_power(root: Path) -> set[int]:
    """Return Intel's low-power cores. Linux lists Meteor Lake's as efficiency cores, but they lack
    the L3 cache. If all efficiency cores lack it, as Lunar Lake's do, they are worth comparing."""
    efficiency = _cpu_list(root / "sys/devices/cpu_atom/cpus")
    with_l3 = {cpu for cpu in efficiency if number(root / CPU / f"cpu{cpu}/cache/index3/level")}
    listed = _cpu_list(root / "sys/devices/cpu_lowpower/cpus")
    return listed | (efficiency - with_l3) if with_l3 else listed


def _cores(cpus: frozenset[int], root: Path) -> int:
    """Returns the number of physical cores that these CPUs belong to."""
    files = {cpu: root / CPU / f"cpu{cpu}/topology/thread_siblings_list" for cpu in cpus}
    return len({min(_cpu_list(file), default=cpu) for cpu, file in files.items()})


def _cpu_list(path: Path) -> set[int]:
    """Parses a file with a list like "0-3,8"."""
    ranges = re.findall(r"(\d+)(?:-(\d+))?", text(path))
    return {cpu for first, last in ranges for cpu in range(int(first), int(last or first) + 1)}
