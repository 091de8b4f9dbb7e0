"""Measures and controls this process's memory through the C library and the kernel."""

import ctypes
import mmap
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from coeld.host.small_files import text

M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3
M_MMAP_MAX: Final = -4
M_ARENA_MAX: Final = -8
REUSED_BYTES: Final = 32 << 20
"""Buffers up to this size come from the heap. It is the most that glibc allows."""
MAPPED_BYTES: Final = 128 << 10
"""This is glibc's own first threshold."""
MAPPINGS_MAX: Final = 32768
"""Buffers may take half of the mappings that Linux allows a process by default."""
MLOCK_ONFAULT: Final = 1
_mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
_mlock2 = getattr(ctypes.CDLL(None), "mlock2", None)


class _HeapCounts(ctypes.Structure):
    """This is glibc's struct mallinfo2."""

    _fields_ = (
        ("before", ctypes.c_size_t * 4),
        ("mapped_bytes", ctypes.c_size_t),
        ("between", ctypes.c_size_t * 2),
        ("used_bytes", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    )


_mallinfo2 = getattr(ctypes.CDLL(None), "mallinfo2", None)
if _mallinfo2 is not None:
    _mallinfo2.restype = _HeapCounts


class ThreadBuffer(threading.local):
    """Gives each thread one buffer, until that thread ends. Faulting in the pages of a new buffer
    takes longer than filling them."""

    _buffer = bytearray()

    def take(self, size_bytes: int) -> memoryview:
        """Return writable memory, which this thread's next call may return again."""
        if len(self._buffer) < size_bytes:
            self._buffer = bytearray(size_bytes)
        return memoryview(self._buffer)[:size_bytes]


def allocated_bytes() -> int:
    """Return how much all threads have taken from malloc and not freed, or 0 without glibc."""
    if _mallinfo2 is None:
        return 0
    counts = _mallinfo2()
    return int(counts.used_bytes + counts.mapped_bytes)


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
    """Make all threads share one malloc arena (glibc only). Call it before any thread starts.

    Otherwise each thread keeps what it once needed: `give_memory_back` cannot shrink its arena.
    """
    if _mallopt is not None:
        _mallopt(M_ARENA_MAX, 1)


def keep_freed_buffers() -> None:
    """Keep large buffers in the heap until `give_memory_back` (glibc only).

    Otherwise a prefill's buffers are unmapped after each operator, and the next faults them in.
    """
    if _mallopt is not None:
        _mallopt(M_MMAP_THRESHOLD, REUSED_BYTES)
        _mallopt(M_TRIM_THRESHOLD, 2 * REUSED_BYTES)


@contextmanager
def mapping_large_buffers() -> Iterator[None]:
    """Suspend `keep_freed_buffers`, while large temporary buffers alternate with lasting ones.

    Otherwise each leaves a hole in the heap, and later buffers make all those holes resident.
    """
    if _mallopt is not None:
        _mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES)
        _mallopt(M_MMAP_MAX, MAPPINGS_MAX)
    try:
        yield
    finally:
        keep_freed_buffers()
