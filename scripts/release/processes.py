"""Runs a command with a time limit, and ends all that it has started if it is cut short."""

import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Event

CLEANUP_S = 60
"""An interrupted step has this long to stop its daemons, machines and containers."""
PIDFD_SEND_SIGNAL, PIDFD_OPEN = 424, 434
"""conda-forge's Python has no functions for these system calls."""


def run(command: str, log: Path, limit_s: float, stop: Event) -> int | None:
    """Return the exit status, or None if the limit or `stop` came first.

    Linux shares the processor among sessions. In one session, all steps together would get as much
    as a single daemon.
    """
    with log.open("ab") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        process = subprocess.Popen(["bash", "-c", command], start_new_session=True, **streams)
    end_s = time.monotonic() + limit_s
    while process.poll() is None:
        if stop.wait(0.05) or time.monotonic() > end_s:
            _end(process)
            return None
    return process.returncode


def _end(process: subprocess.Popen[bytes]) -> None:
    """Daemons have sessions of their own, so the process group does not reach them."""
    syscall = ctypes.CDLL(None).syscall
    handles = [fd for pid in _family(process.pid) if (fd := syscall(PIDFD_OPEN, pid, 0)) >= 0]
    os.killpg(process.pid, signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(CLEANUP_S)
    for handle in handles:
        syscall(PIDFD_SEND_SIGNAL, handle, int(signal.SIGKILL), None, 0)
        os.close(handle)
    process.wait()


def _family(pid: int) -> list[int]:
    """Return this process and its descendants."""
    parents, found = dict(_parents()), [pid]
    for member in found:
        found += [child for child, parent in parents.items() if parent == member]
    return found


def _parents() -> Iterator[tuple[int, int]]:
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            stat = (folder / "stat").read_bytes()
            yield int(folder.name), int(stat.rpartition(b")")[2].split()[1])
