"""Frames messages between two processes of one device, as one JSON object per line.

The standard library does the encoding, because msgspec refuses the lone surrogates that file names
and clients' texts may hold.
"""

import json
import socket
import threading
from contextlib import suppress
from typing import Any, Final

from coeld.errors import FrameError

LINE_BYTES_MAX: Final = 96 << 20
"""A prompt may take 1.5 times an API request and a stored response, which may be in UTF-16."""
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)


def encode_line(message: dict[str, Any]) -> bytes:
    return _ENCODER.encode(message).encode("utf-8", "surrogatepass") + b"\n"


def decode_line(line: bytes) -> dict[str, Any]:
    """Raises FrameError."""
    try:
        value = json.loads(line)
    except ValueError as exc:
        raise FrameError(f"not JSON: {line[:80]!r}") from exc
    if not isinstance(value, dict):
        raise FrameError(f"not an object: {line[:80]!r}")
    return value


class LineSocket:
    """This is a child's end of its socket pair. One thread reads, and any thread may write."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._file = sock.makefile("rb")
        self._lock = threading.Lock()

    def read(self) -> dict[str, Any] | None:
        """Return the agent's next message, or None when it has gone. Raises FrameError."""
        try:
            line = self._file.readline(LINE_BYTES_MAX + 1)
        except OSError:
            return None
        if len(line) > LINE_BYTES_MAX:
            raise FrameError("a line from the agent is too long")
        return decode_line(line) if line else None

    def write(self, message: dict[str, Any]) -> None:
        """Drop the message if the agent has gone, which the reading thread notices by itself."""
        line = encode_line(message)
        with suppress(OSError), self._lock:
            self._sock.sendall(line)

    def close(self) -> None:
        self._file.close()
        self._sock.close()
