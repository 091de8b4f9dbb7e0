"""Measures and controls this process's memory through the C library and the kernel."""

import ctypes
import mmap
from typing import Final

from coeld.host.small_files import text

M_ARENA_MAX: Final = -8
MLOCK_ONFAULT: Final = 1
_mlock2 = getattr(ctypes.CDLL(None), "mlock2", None)


def resident_bytes() -> int:
    return int(text("/proc/self/statm").split()[1]) * mmap.PAGESIZE


def give_memory_back() -> None:
    """Return freed heap to the system (glibc only)."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def keep_out_of_swap(address: int, size: int) -> None:
    """Lock these pages in memory from their first use until they are unmapped. Does nothing where
    that would exceed RLIMIT_MEMLOCK."""
    if _mlock2 is not None:
        _mlock2(ctypes.c_void_p(address), ctypes.c_size_t(size), MLOCK_ONFAULT)


def use_one_heap() -> None:
    """Makes all threads share one malloc arena (glibc only). Their own arenas would keep the memory
    that a prompt once needed."""
    if (option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        option(M_ARENA_MAX, 1)
