"""Measures the resident memory of a process and all its descendants.

The largest process counts whole, and the others with the pages that they alone map. Shared pages
thus count once, apart from a few libraries that only the smaller processes share. The kernel's
proportional size (PSS) would do that too, but it walks the page tables of all weights, and it
shrinks when another program maps the same files.
"""

import mmap
import re
from pathlib import Path
from typing import Final

import psutil

from coeld.host.small_files import ROOT, matching, text

CHANGE_BYTES: Final = 1_000_000
"""A measurement stands until the size of a process has changed by more than this."""
CHECKS_MAX: Final = 5
"""New processes are looked for after at most this many checks."""


class ResidentMemory:
    """`is_outdated` never waits. `measure` needs a thread: it waits for the lock on each process's
    mappings, which a page fault may hold while it reads the disk."""

    def __init__(self, pid: int, root: Path = ROOT) -> None:
        self._pid, self._proc = pid, f"{root}/proc"
        self.bytes = 0
        """This is 0 until it has been measured."""
        self._sizes = {pid: 0}
        self._checks = 0

    def is_outdated(self) -> bool:
        self._checks += 1
        sizes = {pid: self._resident_bytes(pid) for pid in self._sizes}
        return self._checks >= CHECKS_MAX or self._has_changed(sizes)

    def measure(self) -> None:
        sizes = {pid: self._resident_bytes(pid) for pid in self._family(self._pid)}
        if self._has_changed(sizes):
            *others, largest = sorted(sizes, key=sizes.__getitem__)
            self.bytes = sizes[largest] + sum(map(self._private_bytes, others))
            self._sizes = sizes
        self._checks = 0

    def _has_changed(self, sizes: dict[int, int]) -> bool:
        changes = (abs(size - self._sizes[pid]) for pid, size in sizes.items())
        return sizes.keys() != self._sizes.keys() or max(changes) > CHANGE_BYTES

    def _family(self, pid: int) -> list[int]:
        if lists := matching(f"{self._proc}/{pid}/task", "*/children"):
            children = [int(child) for each in lists for child in text(each).split()]
            return [pid, *(each for child in children for each in self._family(child))]
        try:  # the kernel has no such lists, so all processes must be scanned
            return [pid, *(each.pid for each in psutil.Process(pid).children(recursive=True))]
        except psutil.Error:
            return [pid]

    def _resident_bytes(self, pid: int) -> int:
        fields = text(f"{self._proc}/{pid}/statm").split()
        return int(fields[1]) * mmap.PAGESIZE if fields else 0

    def _private_bytes(self, pid: int) -> int:
        """If the details of a process are hidden, all its pages count."""
        rollup = text(f"{self._proc}/{pid}/smaps_rollup")
        sizes_kb = re.findall(r"^Private_(?:Clean|Dirty): +(\d+) kB$", rollup, re.MULTILINE)
        return 1024 * sum(map(int, sizes_kb)) if sizes_kb else self._resident_bytes(pid)
