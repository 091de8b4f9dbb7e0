"""A command in a terminal of its own, as a person has it."""

import contextlib
import fcntl
import os
import pty
import select
import struct
import subprocess
import sys
import termios

import psutil

from lab.waiting import until

WAIT_S = 20.0


class Terminal:
    """`coeld WORDS…` in it."""

    def __init__(self, *words: str, columns: int = 80, lines: int = 24, **environment: str) -> None:
        self.master, slave = pty.openpty()
        self.seen = ""
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))
        self.process = subprocess.Popen(
            [sys.executable, "-m", "coeld", *words],
            stdin=slave, stdout=slave, stderr=slave, start_new_session=True,
            env=os.environ | {"TERM": "xterm"} | environment,
            preexec_fn=lambda: os.close(os.open(os.ttyname(0), os.O_RDWR)),  # it controls
        )  # fmt: skip
        os.close(slave)

    def interrupt(self) -> None:
        """Ctrl-C at a prompt. Python's readline misses one that comes while it handles a key."""
        process = psutil.Process(self.process.pid)
        until(lambda: process.status() == psutil.STATUS_SLEEPING, "it does not wait for a key")
        self.type("\x03")

    def until(self, text: str) -> str:
        """What came up to `text`, which has to come."""

        def has_come() -> bool:
            while text not in self.seen and select.select([self.master], [], [], 0)[0]:
                self.seen += os.read(self.master, 65536).decode(errors="replace")
            return text in self.seen

        until(has_come, lambda: f"no {text!r} in {self.seen!r}")
        found, _, self.seen = self.seen.partition(text)
        return found

    def type(self, text: str) -> None:
        os.write(self.master, text.encode())

    def ends(self) -> int:
        """Its exit status; `seen` has all that was left to read."""
        with contextlib.suppress(OSError):  # nobody holds the other end any more
            while data := os.read(self.master, 65536):
                self.seen += data.decode(errors="replace")
        os.close(self.master)
        return self.process.wait(WAIT_S)
