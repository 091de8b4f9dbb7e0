"""Records what each thread is computing, in memory that the agent reads if this process dies.

See coeld.wire.deaths. Writing takes no system call, and the record survives even SIGKILL.
"""

import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from coeld.wire.deaths import BATCH_BYTES, LOG_BYTES


class WorkLog:
    """Any thread may use it."""

    def __init__(self) -> None:
        self.memory = mmap.mmap(-1, LOG_BYTES)
        self._free = [*range(0, LOG_BYTES, BATCH_BYTES)]

    def share(self, fd: int) -> None:
        """Write to this memory file of the agent from now on."""
        self.memory = mmap.mmap(fd, LOG_BYTES)
        os.close(fd)

    @contextmanager
    def computing(self, work: bytes) -> Iterator[None]:
        """`work` is from `pack_work`."""
        try:
            at = self._free.pop()
        except IndexError:  # a death in this thread then counts against the device
            at = None
        if at is None:
            yield
            return
        self.memory[at : at + len(work)] = work
        try:
            yield
        finally:
            self.memory[at : at + len(work)] = bytes(len(work))
            self._free.append(at)


WORK_LOG: Final = WorkLog()
