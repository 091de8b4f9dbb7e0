"""Tells the owner how long an install will write to the disk, if that takes longer than the
download. A file is stored whole and then rewritten, which takes a microSD card most of an hour for
a large model."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from coeld.units import duration_text, size_text

MEASURED_BYTES_MIN: Final = 500_000_000
"""Even a slow card writes less than this within a minute, so its speed is not measured."""
NOTICE_S_MIN: Final = 60.0
PIECE_BYTES: Final = 8 << 20
PROBE_PIECES: Final = 8
PROBE_S: Final = 1.0
DOWNLOAD_SAMPLE_S: Final = 5.0
"""The download's rate is measured for this long."""


def write_bytes_per_s(folder: Path) -> float:
    """Measures synchronous sequential writes, for about PROBE_S at most. Raises OSError."""
    piece, written = os.urandom(PIECE_BYTES), 0  # a file system may compress other data
    with TemporaryFile(dir=folder) as file:
        began_s = time.monotonic()
        while written < PROBE_PIECES * PIECE_BYTES and time.monotonic() < began_s + PROBE_S:
            written += file.write(piece)
            file.flush()
            os.fdatasync(file.fileno())
        return written / (time.monotonic() - began_s)


class DiskTime:
    """Calls `notify` at most once. Call `expect`, and then `progress` with each report."""

    def __init__(
        self,
        folder: Path,
        notify: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folder, self._notify, self._clock = folder, notify, clock
        self._download_bytes = 0
        self._notice, self._disk_s = "", 0.0
        self._first_report: tuple[int, float] | None = None

    def expect(self, download_bytes: int, import_bytes: int) -> None:
        """Measures the disk. The sizes are those that remain to be written."""
        if (total_bytes := download_bytes + import_bytes) < MEASURED_BYTES_MIN:
            return
        try:
            rate = write_bytes_per_s(self._folder)
        except OSError:  # the import reports a failing disk
            return
        self._download_bytes, self._disk_s = download_bytes, total_bytes / rate
        if self._disk_s >= NOTICE_S_MIN:
            self._notice = (
                f"the disk will take about {duration_text(self._disk_s)} to write "
                f"{size_text(total_bytes)} at {size_text(round(rate))}/s"
            )
            if download_bytes:
                self._notice += ", which is longer than the download (it writes the model twice)"
            else:
                self._finish(download_s=0)

    def progress(self, done: int, total: int, what: str) -> None:
        if not self._notice or what != "downloading":
            return
        self._first_report = self._first_report or (done, self._clock())
        received, elapsed_s = done - self._first_report[0], self._clock() - self._first_report[1]
        if received > 0 and (elapsed_s >= DOWNLOAD_SAMPLE_S or done == total):
            self._finish(elapsed_s * self._download_bytes / received)

    def _finish(self, download_s: float) -> None:
        if self._disk_s > download_s:
            self._notify(self._notice)
        self._notice = ""
