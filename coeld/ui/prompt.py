"""Reads messages of one or more lines for `coeld chat`, and keeps a history between runs.

Lines that are pasted together are one message. readline detects that by bracketed paste. Without it
(libedit, or no line editor), lines that arrive at once belong together.
"""

import contextlib
import io
import json
import locale
import os
import select
import sys
from pathlib import Path
from types import ModuleType
from typing import Final

from coeld.errors import BadRequest
from coeld.ui.question import INPUT_BYTES_MAX

HISTORY_MAX: Final = 1000
"""This many messages are kept for the next run."""
PASTED_S: Final = 0.05
"""A line that follows within this time was pasted, not typed."""


class LineReader:
    """Reads messages, with a history if the input is a terminal."""

    def __init__(self) -> None:
        self.by_hand = sys.stdin.isatty()
        self._history = usual_history()
        self._readline = self._prepare() if self.by_hand else None
        if not self.by_hand and isinstance(sys.stdin, io.TextIOWrapper):
            sys.stdin.reconfigure(encoding="utf-8-sig", errors=sys.stdin.errors, newline=None)

    def read(self) -> str:
        """Returns the next message. Raises EOFError at the end, KeyboardInterrupt at Ctrl-C."""
        lines = [input("> ") if self.by_hand else self._read_piped()]
        with contextlib.suppress(EOFError):
            while self.by_hand and select.select([sys.stdin], [], [], PASTED_S)[0]:
                lines.append(input("  "))
        text = "\n".join(lines)
        if self._readline and text.strip():
            _remember(self._readline, text)
            self._save(text)
        return text

    def _read_piped(self) -> str:
        """Raises EOFError and BadRequest."""
        print("> ", end="", flush=True)  # a program may wait for the prompt before it writes
        if not (line := sys.stdin.readline(INPUT_BYTES_MAX + 1)):
            raise EOFError
        if len(line) > INPUT_BYTES_MAX:
            raise BadRequest(
                f"a line of standard input is larger than {INPUT_BYTES_MAX >> 20} MiB, which is "
                "the limit of a request."
            )
        return line.removesuffix("\n")

    def _prepare(self) -> ModuleType | None:
        _edit_as_utf8()
        try:
            import readline
        except ImportError:
            return None
        readline.parse_and_bind("set enable-bracketed-paste on")  # Python turns it off
        readline.set_auto_history(False)
        for text in self._load_history():
            _remember(readline, text)
        return readline

    def _load_history(self) -> list[str]:
        """Returns the newest messages, oldest first, and drops the others from the file."""
        try:
            lines = self._history.read_text("utf-8").splitlines(keepends=True)
            if len(lines) > HISTORY_MAX:
                lines = lines[-HISTORY_MAX:]
                self._history.write_text("".join(lines), "utf-8")
            return [str(json.loads(line)) for line in lines]
        except (OSError, ValueError):
            return []

    def _save(self, text: str) -> None:
        """Appends a message to the history, which only this user can read. Write errors are
        ignored."""
        with contextlib.suppress(OSError):
            self._history.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._history.touch(mode=0o600)
            with self._history.open("a", encoding="utf-8") as history:
                history.write(json.dumps(text) + "\n")


def _edit_as_utf8() -> None:
    """In the C locale, and in one that is not installed, Python reads UTF-8, but readline would
    edit single bytes. It takes its locale from the environment when it is imported."""
    if sys.flags.utf8_mode and locale.setlocale(locale.LC_CTYPE) in ("C", "POSIX"):
        with contextlib.suppress(locale.Error):
            os.environ["LC_ALL"] = locale.setlocale(locale.LC_CTYPE, "C.UTF-8")


def _remember(readline: ModuleType, text: str) -> None:
    """Skips a message that has a NUL, or that the locale's encoding cannot hold."""
    with contextlib.suppress(ValueError):
        readline.add_history(text)


def usual_history() -> Path:
    """Returns the history file in the user's state directory, or /dev/null without a home."""
    try:
        state = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    except RuntimeError:
        return Path(os.devnull)
    return Path(state, "coeld/chat_history")
