"""Locates this daemon's files, and the socket that a client should use.

A path in the configuration wins. Otherwise systemd's directories (StateDirectory=,
RuntimeDirectory=) or the user's own are used, so that `coeld up` needs no privileges.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from socket import AF_UNIX, socket
from typing import Final

from coeld.settings.config import Config
from coeld.store.store import default_store, home

SERVICE_SOCKET: Final = Path("/run/coeld/coeld.sock")
"""coeld.socket listens here."""
SOCKET_RECORD: Final = "socket-path"
"""This file of the state directory names the socket of its running daemon."""


@dataclass(frozen=True, slots=True)
class Places:
    """Holds the daemon's paths, with every default filled in."""

    state_dir: Path
    store_dir: Path
    socket: Path


def places(config: Config) -> Places:
    """Resolve the empty paths of `config`. Raises StartError."""
    state_dir = (
        _path(config.device.state_dir)
        or _of_systemd("STATE_DIRECTORY")
        or Path(os.environ.get("XDG_STATE_HOME") or home() / ".local/state") / "coeld"
    )
    user_runtime = os.environ.get("XDG_RUNTIME_DIR")
    socket_dir = _of_systemd("RUNTIME_DIRECTORY") or (
        Path(user_runtime) / "coeld" if user_runtime else state_dir
    )
    path = _path(config.api.socket) or socket_dir / "coeld.sock"
    store_dir = _path(config.device.store_dir) or default_store()
    return Places(state_dir.absolute(), store_dir.absolute(), path.absolute())


def _path(text: str) -> Path | None:
    return Path(os.path.expandvars(text)).expanduser() if text else None


def _of_systemd(variable: str) -> Path | None:
    """Returns the first of the directories that systemd lists in `variable`."""
    first = os.environ.get(variable, "").partition(":")[0]
    return Path(first) if first else None


@contextmanager
def socket_recorded(where: Places) -> Iterator[None]:
    """Lets commands find the socket from another environment than the daemon's, such as cron's."""
    record = where.state_dir / SOCKET_RECORD
    with suppress(OSError):  # a daemon also runs on a full or read-only disk
        record.touch(0o600)
        record.write_bytes(bytes(where.socket))
    try:
        yield
    finally:
        with suppress(OSError):
            record.unlink()


def client_socket(config: Config) -> Path:
    """Returns the configured socket. Without one, prefers the default, then that of the state
    directory's daemon, then the service's. The service's folder is tested, because it stays when
    systemd gives the service up."""
    where = places(config)
    own = where.socket
    if config.api.socket:
        return own
    with suppress(OSError):
        recorded = Path(os.fsdecode((where.state_dir / SOCKET_RECORD).read_bytes()))
        if recorded != own and not _listens(own) and _listens(recorded):
            return recorded
    # After `su`, XDG_RUNTIME_DIR may be another user's, for which Path.exists raises.
    is_service = not os.access(own, os.F_OK) and SERVICE_SOCKET.parent.exists()
    return SERVICE_SOCKET if is_service else own


def _listens(path: Path) -> bool:
    with socket(AF_UNIX) as probe, suppress(OSError):
        probe.setblocking(False)
        probe.connect(bytes(path))
        return True
    return False
