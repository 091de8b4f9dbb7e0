"""Starts and stops a child process that shares a socket pair with this one.

The child inherits one end as a file descriptor and must exit when the other end closes, so it does
not outlive its parent and leaves no path behind. It runs at a lower priority: a parent that stays
responsive while all cores compute is not mistaken for a dead one.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from coeld.errors import FrameError
from coeld.host.json_lines import LINE_BYTES_MAX, decode_line
from coeld.host.processes import environment

NICENESS: Final = 5
"""This is added to the parent's niceness."""
END_S: Final = 1.5
"""A child has this long to exit after its socket closes, and then gets SIGKILL."""


@dataclass(frozen=True, slots=True)
class Child:
    """Holds a running process and the streams from it (`reader`) and to it (`writer`)."""

    process: asyncio.subprocess.Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def stop(self) -> int:
        """Closes the socket, kills the process if it still runs after END_S, and returns its
        status."""
        self.writer.close()
        # In a cancelled task, `asyncio.timeout` raises CancelledError before Python 3.11.3.
        killing = asyncio.get_running_loop().call_later(END_S, self.kill)
        status = await self.process.wait()
        killing.cancel()
        return status

    def kill(self) -> None:
        """Kills the process at once. `reader` reaches its end when the process has gone."""
        with contextlib.suppress(ProcessLookupError):
            self.process.kill()


async def read_message(reader: asyncio.StreamReader) -> dict[str, Any] | None:
    """Return a child's next message, or None when it has gone. Raises FrameError."""
    try:
        line = await reader.readline()
    except ConnectionError:
        return None
    except ValueError as exc:
        raise FrameError(f"a line longer than {LINE_BYTES_MAX} bytes") from exc
    return decode_line(line) if line.endswith(b"\n") else None


async def start(command: Callable[[int], list[str]], line_bytes_max: int, *more_fds: int) -> Child:
    """Starts the command line that `command` builds from the inherited file descriptor."""
    ours, theirs = socket.socketpair()
    with theirs, contextlib.ExitStack() as unless_started:
        unless_started.enter_context(ours)
        process = await asyncio.create_subprocess_exec(
            *command(theirs.fileno()),
            pass_fds=(theirs.fileno(), *more_fds),
            stdin=asyncio.subprocess.DEVNULL,
            env=environment(),
        )
        unless_started.pop_all()
    with contextlib.suppress(OSError):  # it has ended already, or a sandbox forbids it
        nice = os.getpriority(os.PRIO_PROCESS, 0) + NICENESS
        os.setpriority(os.PRIO_PROCESS, process.pid, min(nice, 19))
    reader, writer = await asyncio.open_connection(sock=ours, limit=line_bytes_max)
    return Child(process, reader, writer)
