"""Reads files asynchronously and without threads, by Linux AIO.

Reader threads would compete for the cores with the kernels', which spin between operators. Where
the kernel has no AIO, or the file system no direct I/O, reads complete as they are submitted.
"""

import ctypes
import errno
import mmap
import os
import threading
import weakref
from collections.abc import Sequence
from functools import cache
from itertools import chain
from typing import Any, Final

from coeld.engine.model.native import library
from coeld.engine.model.progress import PROGRESS
from coeld.host.heap import keep_out_of_swap
from coeld.wire.health import DISK_STALL_S

REQUESTS_MAX: Final = 512
"""One queue has at most this many requests in flight."""
EVENT_FIELDS: Final = 4
"""A struct io_event has these int64 fields: tag, request, result, unused."""


class Extents:
    """Lists offsets in a file and sizes, in whole blocks."""

    def __init__(self, pairs: Sequence[tuple[int, int]]) -> None:
        self.pairs, self.bytes = pairs, sum(size for _offset, size in pairs)
        self.array = (ctypes.c_int64 * (2 * len(pairs)))(*chain(*pairs))


class ReadQueue:
    """Submits reads and waits for them, in one thread at a time."""

    def __init__(self) -> None:
        self._context = max(0, _native().coeld_aio_setup(REQUESTS_MAX))
        self._events = (ctypes.c_int64 * (EVENT_FIELDS * REQUESTS_MAX))()
        self._finished: list[tuple[int, int]] = []
        self.in_flight = 0
        if self._context:
            weakref.finalize(self, _destroy, self._context).atexit = False

    def submit(self, tag: int, file: int, buffer: mmap.mmap, extents: Extents) -> int:
        """Returns the number of requests. The file may then be closed. Raises OSError."""
        count = len(extents.pairs)
        self.in_flight += count
        if not self._context:
            return self._read_now(tag, file, memoryview(buffer), extents)
        where = address_of(buffer), extents.array
        if (taken := _native().coeld_aio_read(self._context, tag, file, *where, count)) != count:
            raise os_error(taken if taken < 0 else -errno.EAGAIN)
        return count

    @PROGRESS.waiting(DISK_STALL_S)
    def wait(self, timeout_s: float) -> list[tuple[int, int]]:
        """Return the tag and the result, bytes or -errno, of at least one request. Raises
        OSError."""
        found, self._finished = self._finished, []
        while not found:
            room = self._events, REQUESTS_MAX, int(1000 * timeout_s)
            if (count := _native().coeld_aio_wait(self._context, *room)) == 0:
                raise TimeoutError(f"it has completed no read for {timeout_s:g} s")
            if count < 0 and count != -errno.EINTR:
                raise os_error(count)
            events = self._events[: max(0, count) * EVENT_FIELDS]
            found = [*zip(events[::EVENT_FIELDS], events[2::EVENT_FIELDS], strict=True)]
        self.in_flight -= len(found)
        return found

    @PROGRESS.waiting(DISK_STALL_S)
    def read_blocks(
        self, blocks: Sequence[tuple[int, int]], size: int, buffer: mmap.mmap, timeout_s: float
    ) -> list[int]:
        """Read blocks (file, offset) of one size to consecutive memory, while nothing else is in
        flight. Return the bytes or -errno of each. Raises OSError."""
        assert not self.in_flight
        assert len(blocks) <= min(REQUESTS_MAX, len(buffer) // size)
        places = (ctypes.c_int64 * (2 * len(blocks)))(*chain(*blocks))
        what = places, len(blocks), address_of(buffer), size, self._events
        if error := _native().coeld_aio_read_blocks(self._context, *what, int(1000 * timeout_s)):
            raise os_error(error)
        return self._events[: len(blocks)]

    @PROGRESS.waiting(DISK_STALL_S)
    def _read_now(self, tag: int, file: int, memory: memoryview, extents: Extents) -> int:
        for offset, size in extents.pairs:
            self._finished.append((tag, os.preadv(file, [memory[:size]], offset)))
            memory = memory[size:]
        return len(extents.pairs)


def os_error(result: int) -> OSError:
    return OSError(-result, os.strerror(-result))


def new_buffer(size: int) -> mmap.mmap:
    """Allocate a buffer for direct I/O: aligned, and physically contiguous where possible. Raises
    OSError."""
    buffer = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if result := _native().coeld_make_contiguous(address_of(buffer), size):
        raise os_error(result)
    keep_out_of_swap(address_of(buffer), size)
    return buffer


def release_stock() -> None:
    """Free the contiguous pages that are kept for the next buffers: up to 8 MB."""
    _native().coeld_release_stock()


def address_of(buffer: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def _destroy(context: int) -> None:
    """It waits for the reads in flight, which a failed disk may never complete."""
    destroy = _native().coeld_aio_destroy
    threading.Thread(target=destroy, args=(context,), name="offload.close", daemon=True).start()


@cache
def _native() -> Any:
    native: Any = ctypes.CDLL(library())
    number, pointer = ctypes.c_int64, ctypes.c_void_p
    for function, arguments in (
        (native.coeld_aio_setup, [number]),
        (native.coeld_aio_destroy, [number]),
        (native.coeld_make_contiguous, [number, number]),
        (native.coeld_aio_read, [*[number] * 4, pointer, number]),
        (native.coeld_aio_read_blocks, [number, pointer, *[number] * 3, pointer, number]),
        (native.coeld_aio_wait, [number, pointer, number, number]),
    ):
        function.restype, function.argtypes = number, arguments
    return native
