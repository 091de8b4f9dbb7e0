"""Starts a daemon that lives as long as the commands that use it.

The child reads its configuration from standard input. When that has closed, it stops as soon as no
command holds a lease (coeld.ui.daemon_lease), so it ends even if they are killed. It has its own
session: Ctrl-C in a chat stops only the answer.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from coeld.errors import CoeldError, StartError
from coeld.host.places import places
from coeld.host.processes import environment
from coeld.settings.api import ApiSettings
from coeld.settings.config import Config
from coeld.settings.network import NetworkSettings, SwarmSettings
from coeld.ui.daemon_lease import lease_path

STOP_S: Final = 10.0
"""The daemon has this long to hand over its experts and stop before it is killed."""


@contextmanager
def temporary_daemon(config: Config, private: bool) -> Iterator[tuple[Path, Callable[[], None]]]:
    """Yields the daemon's socket, and a function that raises StartError if it has ended.

    A `private` daemon shares no state, port or swarm with the one that is already running.
    """
    with tempfile.TemporaryDirectory(prefix="coeld-") as scratch, tempfile.TemporaryFile() as log:
        config = _isolated(config, scratch) if private else config
        socket = places(config).socket
        with _new_lease(socket) as lease:
            process = subprocess.Popen(
                [sys.executable, "-m", __name__],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                bufsize=0,
                env=environment(),
                start_new_session=True,
            )
            assert process.stdin is not None
            with process.stdin:
                try:
                    process.stdin.write(msgspec.json.encode((config, scratch)) + b"\n")
                    yield socket, lambda: _check(process, log)
                finally:
                    _stop_unless_leased(process, lease)


@contextmanager
def starting_lock(config: Config) -> Iterator[None]:
    """Let one command at a time start a daemon for this state directory."""
    folder = places(config).state_dir
    with ExitStack() as stack:
        with suppress(OSError):  # the daemon will say what is wrong with the directory
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            handle = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, handle)
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield


def _new_lease(socket: Path) -> IO[bytes]:
    try:
        socket.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        lease = lease_path(socket).open("ab")
    except OSError as exc:
        raise StartError(
            f"cannot write to {socket.parent}: {exc.strerror}. Choose another api.socket."
        ) from exc
    fcntl.flock(lease, fcntl.LOCK_SH)
    return lease


def _stop_unless_leased(process: subprocess.Popen[bytes], lease: IO[bytes]) -> None:
    try:
        fcntl.flock(lease, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return  # it stops by itself after the last command
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_S)
    process.kill()
    process.wait()


def _isolated(config: Config, folder: str) -> Config:
    return replace(
        config,
        device=replace(config.device, state_dir=folder, disk_mb=0),
        model=replace(config.model, install=()),
        api=ApiSettings(socket=f"{folder}/coeld.sock"),
        network=NetworkSettings(mqtt_port=0),
        swarm=SwarmSettings(name=Path(folder).name, discovery="off"),
    )


def _check(process: subprocess.Popen[bytes], log: IO[bytes]) -> None:
    if process.poll() is not None:
        log.seek(0)
        last = log.read().decode(errors="replace").strip().rpartition("\n")[2]
        raise StartError(f"the daemon ended (`coeld up` shows its whole log): {last}")


def _stop_after_last_command(lease: int) -> None:
    os.read(sys.stdin.fileno(), 1)
    fcntl.flock(lease, fcntl.LOCK_EX)
    os.kill(os.getpid(), signal.SIGTERM)


def _main() -> None:
    from coeld.agent.process import up

    config, scratch = msgspec.json.decode(sys.stdin.buffer.readline(), type=tuple[Config, str])
    lease = os.open(lease_path(places(config).socket), os.O_RDWR)  # until the process ends
    threading.Thread(
        target=_stop_after_last_command, args=(lease,), name="parent", daemon=True
    ).start()
    try:
        up(config)
    except CoeldError as exc:
        sys.exit(str(exc))
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    _main()
