"""Runs the GPU worker for the engine: its process, the shared memory, and calls with a deadline."""

import contextlib
import mmap
import os
import select
import socket
import subprocess
import sys
import threading
from math import prod
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.ort.messages import (
    MESSAGE_BYTES_MAX,
    SHARED_BYTES,
    Array,
    Drop,
    GpuReply,
    Run,
)
from coeld.engine.model.ort.providers import Provider
from coeld.engine.model.progress import PROGRESS
from coeld.errors import GpuError
from coeld.host.child import environment
from coeld.store.shape import ALIGN

DEADLINE_S: Final = 30.0
"""One reply may take this long. The first run of a graph compiles its shaders."""
EXIT_S: Final = 0.3
"""A killed process that is stuck in a driver may take longer; a thread then waits for it."""


class Client:
    """Calls the worker, for one thread at a time. After a GpuError it can only be closed."""

    def __init__(self, provider: Provider) -> None:
        """Starts the worker, whose first reply must be received before any call."""
        self.provider = provider
        self.deadline_s, self._used_bytes = DEADLINE_S, 0
        try:
            self._start()
        except OSError as exc:
            raise GpuError(f"its process cannot be started: {exc}") from exc

    def _start(self) -> None:
        with contextlib.ExitStack() as always, contextlib.ExitStack() as on_failure:
            memory_fd = os.memfd_create("coeld-gpu")
            always.callback(os.close, memory_fd)
            os.ftruncate(memory_fd, SHARED_BYTES)
            self.memory = on_failure.enter_context(mmap.mmap(memory_fd, SHARED_BYTES))
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            self._socket = on_failure.enter_context(ours)
            fds = always.enter_context(theirs).fileno(), memory_fd
            provider = msgspec.json.encode(self.provider)
            self.process = subprocess.Popen(
                [sys.executable, "-m", "coeld.engine.worker.gpu", *map(str, fds), provider],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=fds,
                env=environment() | {"OPENBLAS_NUM_THREADS": "1"},
            )
            on_failure.pop_all()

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

    def call(self, request: Run | Drop) -> GpuReply:
        self._used_bytes = 0
        with contextlib.suppress(OSError):  # `receive` raises the reason
            self._socket.send(msgspec.msgpack.encode(request))
        return self.receive()

    def readable(self) -> bool:
        """Return whether the worker has replied or ended."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(poll.poll(0))

    @PROGRESS.waiting()
    def receive(self) -> GpuReply:
        self._socket.settimeout(self.deadline_s)
        try:
            data = self._socket.recv(MESSAGE_BYTES_MAX)
        except TimeoutError:
            raise GpuError(f"it has not answered for {self.deadline_s:.0f} s") from None
        except OSError:
            data = b""
        if not data:
            raise GpuError(f"its process has ended (exit status {self._kill()})")
        reply = msgspec.msgpack.decode(data, type=GpuReply)
        if reply.error:
            raise GpuError(reply.error)
        return reply

    def release_buffers(self) -> None:
        """Give the pages of the shared memory back to the system."""
        with contextlib.suppress(OSError):
            self.memory.madvise(mmap.MADV_REMOVE)

    def close(self) -> None:
        """The shared memory is unmapped with the last array that views it."""
        self._kill()
        self._socket.close()
        self.release_buffers()

    def _kill(self) -> int | None:
        self.process.kill()
        try:
            return self.process.wait(EXIT_S)
        except subprocess.TimeoutExpired:
            threading.Thread(target=self.process.wait, name="gpu.reaper", daemon=True).start()
            return None
