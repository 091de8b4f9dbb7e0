"""How the agent starts the engine: its command and the options on its command line."""

import json
import sys
from collections.abc import Sequence
from typing import Final

import msgspec

from coeld.ids import NodeId
from coeld.settings.engine import EngineSettings

ENGINE_COMMAND: Final = (sys.executable, "-m", "coeld.engine")


class EngineOptions(EngineSettings, frozen=True, kw_only=True):
    """Extends the engine's settings with what only the agent knows."""

    store_dir: str
    node: NodeId
    swarm: str
    host: str
    port: int
    """The data path listens here; 0 picks a free port."""
    budget_mb: int = 0
    disk_reserve_bytes: int = 0
    """Weights and caches leave this much free on their disks."""
    calibration: str
    """This file keeps the measured speeds; the prefix cache lies beside it."""
    credentials: str = ""
    """This file holds the device's certificate and key. Without one, nothing is encrypted."""
    accounts_socket: str = ""
    """If this is set, peers must belong to an account that may use the unix socket at this path."""
    work_log_fd: int | None = None
    """The engine inherits this memory file; see coeld.engine.model.work_log."""

    def arguments(self, fd: int) -> list[str]:
        """Return the command line; `fd` is the engine's end of the socket pair."""
        return [str(fd), json.dumps(msgspec.to_builtins(self))]

    @staticmethod
    def parse(arguments: Sequence[str]) -> "tuple[int, EngineOptions]":
        """Invert `arguments`."""
        return int(arguments[0]), msgspec.convert(json.loads(arguments[1]), EngineOptions)
