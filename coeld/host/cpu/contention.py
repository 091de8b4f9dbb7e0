"""Measures how much of the processor other programs leave to the engine.

Their use of the engine's CPUs is the user time in /proc/stat, less that of this daemon's processes.
System time does not count, since kernel threads (zram, kswapd, Wi-Fi) spend it on coeld's behalf.
While the engine is idle, that gives an estimate. While it works, the scheduler's statistics show
how long its threads have waited for a CPU; waiting for a peer or a disk is not in them. Source:
kernel.org, filesystems/proc.rst and scheduler/sched-stats.rst.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from coeld.host.small_files import ROOT, text

CONTENDED_BELOW: Final = 0.9
"""Above this estimated share, the engine's threads can only have waited for coeld itself."""
INTERVAL_TICKS_MIN: Final = 50
"""A shorter interval, in hundredths of a second, is too coarse and is added to the next."""
RUNNABLE_NS_MIN: Final = 500_000_000
"""The engine has worked if its threads wanted a CPU for this long."""


class RunnableTime(NamedTuple):
    running_ns: int = 0
    waiting_ns: int = 0

    @property
    def share(self) -> float:
        return self.running_ns / sum(self) if self.waiting_ns else 1.0


ThreadTimes = dict[str, RunnableTime]


class CpuTicks(NamedTuple):
    total: int
    busy: int
    own: int


def thread_times(pid: int, root: Path = ROOT) -> ThreadTimes:
    """Return the times of a process by thread id, or none if the kernel does not keep them."""
    rows = _schedstats(pid, root)
    return {thread: RunnableTime(*map(int, row[:2])) for thread, row in rows.items() if row}


def runnable_between(earlier: ThreadTimes, later: ThreadTimes) -> RunnableTime:
    """Add up the threads that still exist. A thread's waiting counts in proportion to its work:
    one that only wakes up, as all do after SIGCONT, waits for those that compute."""
    threads = []
    for thread, now in later.items():
        if now != (then := earlier.get(thread, RunnableTime())):
            threads.append(RunnableTime(*(max(0, a - b) for a, b in zip(now, then, strict=True))))
    busiest_ns = max([1, *(each.running_ns for each in threads)])
    waiting_ns = sum(each.waiting_ns * each.running_ns for each in threads) // busiest_ns
    return RunnableTime(sum(each.running_ns for each in threads), waiting_ns)


class ContentionSensor:
    def __init__(self, root: Path = ROOT) -> None:
        self._root = root
        self._last: tuple[int, CpuTicks, ThreadTimes] | None = None
        self._parents: dict[int, int] = {}
        self._forks = ""
        """`_parents` was read at this line of /proc/stat, which counts the processes created."""
        self._share = self._at_work = 1.0
        """The second is kept while the load lasts: full CPUs do not show how many want them."""

    def share(self, engine_pid: int, cpus: Collection[int], threads: int) -> float:
        """Return the part of their time that the engine's threads can get, from 0 to 1."""
        now = engine_pid, self._ticks(engine_pid, cpus), thread_times(engine_pid, self._root)
        if self._last is None or self._last[0] != engine_pid or now[1].total < self._last[1].total:
            self._last = now
        ticks = CpuTicks(*(new - old for new, old in zip(now[1], self._last[1], strict=True)))
        if ticks.total < INTERVAL_TICKS_MIN * len(cpus):
            return self._share
        runnable, self._last = runnable_between(self._last[2], now[2]), now
        others = max(0, ticks.busy - ticks.own)
        fair_share = 1 / (min(1, threads / len(cpus)) + others / ticks.total)
        if fair_share >= CONTENDED_BELOW:
            self._at_work = 1.0
        elif sum(runnable) >= RUNNABLE_NS_MIN:
            self._at_work = runnable.share
        self._share = min(self._at_work, fair_share)
        return self._share

    def _ticks(self, engine_pid: int, cpus: Collection[int]) -> CpuTicks:
        """Programs at a low priority count too: it holds only within one scheduling group."""
        names = tuple(f"cpu{cpu} " for cpu in cpus)
        total, busy, forks = 0, 0, ""
        for line in text(self._root / "proc/stat").splitlines():
            if line.startswith(names):
                user, nice, *rest = map(int, line.split()[1:9])
                total += user + nice + sum(rest)
                busy += user + nice
            elif line.startswith("processes "):
                forks = line
        if not forks or forks != self._forks:
            self._forks = forks
            self._update_parents()
        return CpuTicks(total, busy, self._own_ticks({os.getpid(), engine_pid}))

    def _own_ticks(self, pids: set[int]) -> int:
        """Add up these processes and their descendants, also those that have ended."""
        counted: dict[int, int] = {}
        while pids := pids - counted.keys():
            pid = pids.pop()
            counted[pid] = sum(map(int, self._stat(pid)[11:15:2]))  # utime and cutime
            pids.update(child for child, parent in self._parents.items() if parent == pid)
        return sum(counted.values())

    def _update_parents(self) -> None:
        """Read the parent of each new process. Some kernels, such as JetPack 6's, do not list a
        process's children."""
        known, self._parents = self._parents, {}
        with suppress(OSError), os.scandir(f"{self._root}/proc") as entries:
            for pid in (int(entry.name) for entry in entries if entry.name.isdecimal()):
                if pid in known:
                    self._parents[pid] = known[pid]
                elif fields := self._stat(pid):
                    self._parents[pid] = int(fields[1])

    def _stat(self, pid: int) -> list[str]:
        """Return the fields that follow a process's name, or none if it has ended."""
        return text(f"{self._root}/proc/{pid}/stat").rpartition(")")[2].split()


def _schedstats(pid: int, root: Path) -> dict[str, list[str]]:
    try:
        with os.scandir(f"{root}/proc/{pid}/task") as threads:
            return {thread.name: text(f"{thread.path}/schedstat").split() for thread in threads}
    except OSError:  # it has ended
        return {}
