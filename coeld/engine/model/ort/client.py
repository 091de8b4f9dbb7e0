"""Calls the GPU's worker, with arrays in the memory that both processes share."""

import contextlib
import mmap
import os
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.ort.messages import SHARED_BYTES, Array, GpuReply, GpuRequest, GpuSetup
from coeld.engine.model.ort.providers import Provider
from coeld.engine.model.worker_client import WorkerProcess
from coeld.errors import GpuError
from coeld.host.memfd import memfd_create
from coeld.store.shape import ALIGN


class Client(WorkerProcess):
    """Adds the shared memory to a worker."""

    def __init__(self, provider: Provider, deadline_s: float) -> None:
        self.provider, self._used_bytes = provider, 0
        try:
            self._start()
        except OSError as exc:
            raise GpuError(f"its process cannot be started: {exc}") from exc
        self.deadline_s = deadline_s

    def _start(self) -> None:
        memory_fd = memfd_create("coeld-gpu")
        try:
            os.ftruncate(memory_fd, SHARED_BYTES)
            self.memory = mmap.mmap(memory_fd, SHARED_BYTES)
            super().__init__(GpuSetup(self.provider, memory_fd), [memory_fd])
        finally:
            os.close(memory_fd)

    def allocate(self, dtype: str, shape: tuple[int, ...]) -> Array:
        """Reserve shared memory for the next call, valid until the allocations for the one after
        it."""
        array, size = Array(self._used_bytes, dtype, shape), prod(shape) * np.dtype(dtype).itemsize
        self._used_bytes += -(-size // ALIGN) * ALIGN
        if self._used_bytes > SHARED_BYTES:
            raise GpuError(f"one run needs more than {SHARED_BYTES >> 20} MiB of buffers")
        return array

    def put(self, values: NDArray[Any]) -> Array:
        array = self.allocate(values.dtype.name, values.shape)
        array.view(self.memory)[...] = values
        return array

    def run(self, request: GpuRequest) -> GpuReply:
        self._used_bytes = 0
        return self.call(request, GpuReply)

    def release_buffers(self) -> None:
        """Give the pages of the shared memory back to the system."""
        with contextlib.suppress(OSError):
            self.memory.madvise(mmap.MADV_REMOVE)

    def close(self) -> None:
        """The shared memory is unmapped with the last array that views it."""
        super().close()
        self.release_buffers()
