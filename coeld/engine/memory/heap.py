"""The memory of this process as the C library and the kernel see it."""

import ctypes
import mmap
from pathlib import Path
from typing import Final

M_ARENA_MAX: Final = -8


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


def give_memory_back() -> None:
    """Return freed heap to the system (glibc only)."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def use_one_heap() -> None:
    """For all threads (glibc only): their own ones would keep what a prompt once needed."""
    if (option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        option(M_ARENA_MAX, 1)
