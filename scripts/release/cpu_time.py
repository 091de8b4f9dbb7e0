"""Measures the processor time of a thread and of everything that it starts."""

import ctypes
import os
import struct

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
SOFTWARE, TASK_CLOCK, INHERIT, EXCLUDE_KERNEL, CLOEXEC = 1, 1, 1 << 1, 1 << 5, 1 << 3
ATTRIBUTES = struct.Struct("IIQ24xQ16x")
"""This is the first version of perf_event_attr: type, size, event and flags."""


class CpuTime:
    """Uses the kernel's task clock, because `os.times` misses daemons that still run, and engines
    whose agent was killed. Where perf events are not allowed, it has only `os.times`."""

    def __init__(self) -> None:
        event = ATTRIBUTES.pack(SOFTWARE, ATTRIBUTES.size, TASK_CLOCK, INHERIT | EXCLUDE_KERNEL)
        call = PERF_EVENT_OPEN.get(os.uname().machine, -1)
        self._counter = ctypes.CDLL(None).syscall(call, event, 0, -1, -1, CLOEXEC)
        self._before_s = sum(os.times()[:4])

    def seconds(self) -> float:
        if self._counter < 0:
            return sum(os.times()[:4]) - self._before_s
        return struct.unpack("Q", os.read(self._counter, 8))[0] / 1e9
