"""A daemon that lives as long as one command.

The child reads its configuration from standard input and stops when that closes, so it ends even
if the command is killed. It has its own session: Ctrl-C in a chat stops only the answer.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from coeld.common.errors import CoeldError, StartError
from coeld.common.host.child import environment
from coeld.common.host.places import places
from coeld.common.settings.api import Api
from coeld.common.settings.config import Config
from coeld.common.settings.network import Network, Swarm

STOP_S: Final = 10.0
"""To hand its experts over to the swarm and stop; then it is killed."""


@contextmanager
def temporary_daemon(config: Config, private: bool) -> Iterator[tuple[Path, Callable[[], None]]]:
    """Its socket, and a function that raises StartError if it has ended.

    A `private` daemon shares no state, port or swarm with the one that is already running.
    """
    with tempfile.TemporaryDirectory(prefix="coeld-") as scratch, tempfile.TemporaryFile() as log:
        config = _isolated(config, scratch) if private else config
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
        try:
            with process.stdin:
                process.stdin.write(msgspec.json.encode((config, scratch)) + b"\n")
                yield places(config).socket, lambda: _check(process, log)
        finally:
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)
            process.kill()
            process.wait()


def _isolated(config: Config, folder: str) -> Config:
    return replace(
        config,
        device=replace(config.device, state_dir=folder, disk_mb=0),
        api=Api(socket=f"{folder}/coeld.sock"),
        network=Network(mqtt_port=0),
        swarm=Swarm(name=Path(folder).name, discovery="off"),
    )


def _check(process: subprocess.Popen[bytes], log: IO[bytes]) -> None:
    if process.poll() is not None:
        log.seek(0)
        last = log.read().decode(errors="replace").strip().rpartition("\n")[2]
        raise StartError(f"the daemon ended (`coeld up` shows its whole log): {last}")


def _stop_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)
    os.kill(os.getpid(), signal.SIGTERM)


def _main() -> None:
    from coeld.agent.process import up

    config, scratch = msgspec.json.decode(sys.stdin.buffer.readline(), type=tuple[Config, str])
    threading.Thread(target=_stop_with_parent, name="parent", daemon=True).start()
    try:
        up(config)
    except CoeldError as exc:
        sys.exit(str(exc))
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    _main()
