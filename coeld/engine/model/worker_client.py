"""Starts worker processes (coeld.engine.worker) for the engine, calls them, and ends them."""

import contextlib
import fcntl
import math
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import msgspec

from coeld.engine.model.progress import PROGRESS
from coeld.engine.model.worker_messages import WorkerMessage, framed, read_frame
from coeld.errors import Unavailable, WorkerError
from coeld.host.memory import anonymous_bytes
from coeld.host.processes import cpu_time_s, environment
from coeld.sizing.facts import WORKER_BYTES
from coeld.wire.health import DISK_STALL_S, PAUSE_S_MAX
from coeld.wire.ipc.failure import Failure

Result = TypeVar("Result")

POLL_S: Final = 0.05
"""A call that waits checks this often whether it should give up."""
EXIT_S: Final = 0.3
"""A killed process that is stuck in a driver may take longer; a thread then waits for it."""
IDLE_S: Final = 30.0
"""A start takes a board seconds, so an unused worker stays this long."""

_REPLY: Final = msgspec.msgpack.Decoder(tuple[Failure | None, msgspec.Raw])


class CallStopped(WorkerError):
    """The caller has given up a call, through `should_stop`."""


class WorkerProcess:
    """Calls one worker, for one thread at a time. After a WorkerError it can only be closed."""

    def __init__(self, setup: WorkerMessage, fds: Sequence[int] = ()) -> None:
        """Starts the worker, which inherits `fds`, and does not wait for it. Raises WorkerError."""
        self.deadline_s = PAUSE_S_MAX
        """One call may take this long."""
        self.should_stop: Callable[[], bool] = lambda: False
        """A call is given up as soon as this returns true."""
        try:
            with contextlib.ExitStack() as always, contextlib.ExitStack() as resources:
                self._socket, theirs = socket.socketpair()
                resources.enter_context(self._socket)
                socket_fd = always.enter_context(theirs).fileno()
                reader, writer = os.pipe()
                always.callback(os.close, reader)
                resources.callback(os.close, writer)
                self.process = subprocess.Popen(
                    [sys.executable, "-m", "coeld.engine.worker", str(socket_fd)],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    pass_fds=(socket_fd, reader, *fds),
                    env=environment() | {"OPENBLAS_NUM_THREADS": "1"},
                )
                resources.callback(_kill, self.process)
                _kill_at_hangup(self.process.pid, reader)
                self._close = weakref.finalize(self, resources.pop_all().close)
        except OSError as exc:
            raise WorkerError(f"its process cannot be started: {exc}") from exc
        self._socket.settimeout(DISK_STALL_S)
        self._poll, self._is_set_up = select.poll(), False
        self._poll.register(self._socket, select.POLLIN)
        self._send(setup)

    def call(self, request: WorkerMessage, result: type[Result]) -> Result:
        """Raises WorkerError, or the CoeldError that the request has raised in the worker."""
        if not self._is_set_up:
            self.receive()
        self._send(request)
        return msgspec.msgpack.decode(self.receive(), type=result)

    def readable(self) -> bool:
        """Return whether the worker has replied or ended."""
        return bool(self._poll.poll(0))

    @PROGRESS.waiting()
    def receive(self) -> msgspec.Raw:
        """Wait for the next reply; the first answers the setup. Raises as `call` does."""
        self._wait()
        try:
            failure, result = _REPLY.decode(read_frame(self._read))
        except (EOFError, OSError):
            raise WorkerError(
                f"its process has ended (exit status {_kill(self.process)})"
            ) from None
        if failure:
            raise failure.to_error()
        self._is_set_up = True
        return result

    def close(self) -> None:
        self._close()

    def _send(self, message: WorkerMessage) -> None:
        try:
            self._socket.sendall(framed(message))
        except OSError:  # `receive` raises the reason
            self.process.kill()

    def _read(self, size: int) -> bytes:
        pieces = []
        while size and (piece := self._socket.recv(min(size, 1 << 20))):
            pieces.append(piece)
            size -= len(piece)
        return b"".join(pieces)

    def _wait(self) -> None:
        """A worker that uses no processor time has hung, unless it waits for a slow disk."""
        began_s, used_s, idle_s = time.monotonic(), 0.0, 0.0
        while not self._poll.poll(1000 * POLL_S):
            before_s, used_s = used_s, cpu_time_s(self.process.pid)
            idle_s = idle_s + POLL_S if used_s == before_s else 0.0
            if self.should_stop():
                raise CallStopped
            if (waited_s := time.monotonic() - began_s) > self.deadline_s or idle_s > DISK_STALL_S:
                raise WorkerError(f"it has not answered for {waited_s:.0f} s")


def _kill(process: subprocess.Popen[bytes]) -> int | None:
    process.kill()
    try:
        return process.wait(EXIT_S)
    except subprocess.TimeoutExpired:
        threading.Thread(target=process.wait, name="worker.reaper", daemon=True).start()
        return None


def _kill_at_hangup(pid: int, reader: int) -> None:
    """Have the kernel kill a process when this pipe's writer closes, as it does however the engine
    ends. PR_SET_PDEATHSIG would also fire when the thread that started the process ends."""
    fcntl.fcntl(reader, fcntl.F_SETOWN, pid)
    fcntl.fcntl(reader, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(reader, fcntl.F_SETFL, os.O_ASYNC)


class OnDemandWorker:
    """Starts a worker when a call needs one. Any thread may call; calls run one at a time."""

    def __init__(
        self, name: str, setup: Callable[[], WorkerMessage], idle_s: float = IDLE_S
    ) -> None:
        """Errors call it `name`. `end_idle_workers` ends it after `idle_s` without a call."""
        self._name, self._setup, self._idle_s = name, setup, idle_s
        self._worker: WorkerProcess | None = None
        self._lock, self._idle_from_s = threading.Lock(), math.inf
        with _REGISTERING:
            _ON_DEMAND.add(self)

    @property
    def pid(self) -> int | None:
        """Return the process's id, or None if the next call has to start one."""
        worker = self._worker
        return worker.process.pid if worker and worker.process.poll() is None else None

    @property
    def start_bytes(self) -> int:
        """Return the memory that the next call needs to start the process."""
        return 0 if self.pid else WORKER_BYTES

    def call(
        self, request: WorkerMessage, result: type[Result], deadline_s: float = PAUSE_S_MAX
    ) -> Result:
        """Raises Unavailable if the worker fails, or the CoeldError that the request has raised."""
        with self._lock:
            try:
                if self._worker is None or self.pid is None:
                    self._close()
                    self._worker = WorkerProcess(self._setup())
                self._worker.deadline_s = deadline_s
                return self._worker.call(request, result)
            except WorkerError as exc:
                self._close()
                raise Unavailable(
                    f"The {self._name} has failed: {exc}. Other requests go on. Ask again; if that "
                    "fails too, send less, and see whether `dmesg` shows a lack of memory."
                ) from exc
            except MemoryError:  # a part of the reply may be unread
                self._close()
                raise
            finally:
                self._idle_from_s = time.monotonic()

    def end(self, after_idle_s: float = 0.0) -> None:
        """End the process if no call runs, and none has for so long."""
        is_due = time.monotonic() - self._idle_from_s >= after_idle_s
        if is_due and self._lock.acquire(blocking=False):
            self._close()
            self._lock.release()

    def _close(self) -> None:
        if self._worker is not None:
            self._worker.close()
        self._worker = None


_ON_DEMAND: Final = weakref.WeakSet[OnDemandWorker]()
_REGISTERING: Final = threading.Lock()


def _on_demand() -> list[OnDemandWorker]:
    with _REGISTERING:
        return [*_ON_DEMAND]


def end_idle_workers() -> None:
    for worker in _on_demand():
        worker.end(worker._idle_s)


def worker_bytes() -> int:
    """Return the anonymous memory of the workers for images and texts."""
    return sum(anonymous_bytes(pid) for worker in _on_demand() if (pid := worker.pid))
