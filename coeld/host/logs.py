"""Sets up the log, which the agent and its engine both write to stderr.

A line has the local time, its level and its message. Under journald, which adds the time itself, it
begins with its syslog priority instead, so that `journalctl -p warning` works.

A thread writes the lines, because stderr may be a file on a stalled disk, or a journal that waits
for one.
"""

import logging
import os
import queue
import sys
import threading
from typing import Final

PRIORITIES: Final = {"DEBUG": 7, "INFO": 6, "WARNING": 4, "ERROR": 3, "CRITICAL": 2}
QUIET_LIBRARIES: Final = "uvicorn", "asyncio"
WAIT_S: Final = 0.1
"""A caller waits this long for its line to be written, unless an earlier one is still waiting."""
FLUSH_S: Final = 1.0
"""A process that ends waits this long for the remaining lines."""
BACKLOG_MAX: Final = 1000
"""More lines than these are dropped, and counted."""


class LineFormatter(logging.Formatter):
    """Formats a record. Only those of libraries name their logger."""

    def __init__(self, journal: bool) -> None:
        super().__init__()
        self._journal = journal

    def format(self, record: logging.LogRecord) -> str:
        source = "" if record.name.startswith("coeld") else f"{record.name}: "
        text = f"{record.levelname} {source}{super().format(record)}"
        if not self._journal:
            return f"{self.formatTime(record, '%Y-%m-%d %H:%M:%S')} {text}"
        priority = PRIORITIES.get(record.levelname, PRIORITIES["INFO"])
        return "\n".join(f"<{priority}>{line}" for line in text.splitlines())


class ThreadedHandler(logging.Handler):
    """Passes records to another handler in a thread. Unless that stalls, a line has been written
    when the call that logs it returns, so that a crash loses none."""

    def __init__(self, target: logging.Handler) -> None:
        super().__init__()
        self._target = target
        self._backlog: queue.Queue[tuple[logging.LogRecord, int, threading.Event]]
        self._backlog = queue.Queue(BACKLOG_MAX)
        self._dropped = 0
        self._last_written = threading.Event()
        self._last_written.set()
        threading.Thread(target=self._write, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        written, was_idle = threading.Event(), self._last_written.is_set()
        try:
            record.msg, record.args = record.getMessage(), None  # the arguments may change later
            self._backlog.put_nowait((record, self._dropped, written))
        except queue.Full:
            self._dropped += 1
        except (TypeError, ValueError):
            self.handleError(record)
        else:
            self._dropped, self._last_written = 0, written
            written.wait(WAIT_S if was_idle else 0)

    def flush(self) -> None:
        self._last_written.wait(FLUSH_S)

    def _write(self) -> None:
        while True:
            record, dropped, written = self._backlog.get()
            if dropped:
                text = f"{dropped} lines are missing here, because the log could not be written"
                gap = logging.LogRecord(__name__, logging.WARNING, "", 0, text, None, None)
                self._target.handle(gap)
            self._target.handle(record)
            written.set()
            del record  # its traceback may hold large objects


def configure_logging() -> None:
    """Send this process's log to stderr, unless it has a handler already."""
    if not logging.getLogger().handlers:
        stderr = logging.StreamHandler()
        stderr.setFormatter(LineFormatter(_stderr_is_journal()))
        logging.basicConfig(level=logging.INFO, handlers=[ThreadedHandler(stderr)])
    for name in QUIET_LIBRARIES:
        logging.getLogger(name).setLevel(logging.WARNING)


def _stderr_is_journal() -> bool:
    """Compare stderr with JOURNAL_STREAM, which processes with another stderr inherit as well."""
    try:
        stream = os.fstat(sys.stderr.fileno())
    except (AttributeError, OSError, ValueError):  # it is closed, or no file
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"
