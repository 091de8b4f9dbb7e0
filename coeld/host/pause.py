"""Records whether the owner has paused this device (`coeld pause`).

It is remembered in the state directory: a restart or an upgrade ends no pause.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from coeld import state_files
from coeld.errors import CoeldError
from coeld.wire.status_host import PauseStatus

MINUTES_MAX: Final = 365 * 24 * 60
ENDLESS: Final = -1


class Pause:
    """Stores when this device's pause ends."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "paused-until"
        self._until_s = 0
        """Holds a Unix time, or ENDLESS."""
        with suppress(OSError, ValueError):
            self._until_s = int(state_files.read(self._path, int))

    @property
    def is_active(self) -> bool:
        return self._until_s == ENDLESS or time.time() < self._until_s

    def begin(self, minutes: int | None) -> None:
        """Pauses for `minutes`, or until `end` if that is None. Raises CoeldError."""
        self._keep(ENDLESS if minutes is None else round(time.time()) + 60 * minutes)

    def end(self) -> None:
        """Raises CoeldError."""
        if self._until_s:
            self._keep(0)

    def status(self) -> PauseStatus:
        left_s = round(self._until_s - time.time())
        return PauseStatus(paused=self.is_active, left_s=left_s if left_s > 0 else None)

    def _keep(self, until_s: int) -> None:
        try:
            state_files.write(self._path, b"%d" % until_s)
        except OSError as exc:
            raise CoeldError(
                f"{self._path} cannot be written: {exc.strerror}. Nothing has changed; make room "
                "on that disk and try again."
            ) from exc
        self._until_s = until_s
