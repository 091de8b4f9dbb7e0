"""Reads a question from the command line and from standard input."""

import os
import select
import stat
import sys
import time
from typing import Final

from coeld.errors import BadRequest
from coeld.settings.text_files import decoded, with_line_feeds

NOTICE_S: Final = 2.0
"""If the input has not ended after this long, the user is told that the command waits for it."""
WAITING: Final = "coeld: reading standard input to its end (to skip it: < /dev/null)"
INPUT_BYTES_MAX: Final = 8 << 20
"""This is the limit of a request's body."""
SOCKET_S: Final = 0.5
"""A socket has this long to deliver its first byte. Node.js passes input through one, and leaves
it open when there is none."""
CHUNK_BYTES: Final = 1 << 16


def read_question(words: list[str], raw: bool = False) -> str | None:
    """Joins the words with any piped text, which goes where "-" stands, or after them. Unless
    `raw`, its line endings become LF, so that the answer does not depend on the editor.

    Returns None if there are neither words nor a pipe. Raises BadRequest.
    """
    if "-" not in words and not _is_piped_in():
        return " ".join(words) if words else None
    piped = _standard_input()
    if not raw:
        piped = with_line_feeds(piped)
    if not piped.strip() and {*words} - {"-"}:
        print("coeld: standard input is empty: only the question is sent", file=sys.stderr)
    if "-" in words:
        return " ".join(piped if word == "-" else word for word in words)
    return "\n\n".join(text for text in (" ".join(words), piped) if text.strip())


def _is_piped_in() -> bool:
    """Returns whether standard input is a pipe, a socket in use, or an unread file. A partly read
    file belongs to a shell loop such as `while read`."""
    try:
        mode = os.fstat(sys.stdin.fileno()).st_mode
        if stat.S_ISREG(mode):
            return sys.stdin.buffer.tell() == 0
    except (OSError, ValueError):
        return False
    if stat.S_ISSOCK(mode) and not _is_readable(SOCKET_S):
        print("coeld: nothing came on standard input (to wait for it, add -)", file=sys.stderr)
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _is_readable(within_s: float | None) -> bool:
    return bool(select.select([sys.stdin], [], [], within_s)[0])


def _standard_input() -> str:
    try:
        return decoded(_read_to_end())
    except (OSError, ValueError) as exc:
        raise BadRequest(f"standard input cannot be read: {exc}.") from exc


def _read_to_end() -> bytes:
    """Unlike `sys.stdin`, this also works if the parent has made the input non-blocking."""
    data = bytearray()
    notice_at_s: float | None = time.monotonic() + NOTICE_S
    while len(data) <= INPUT_BYTES_MAX:
        if notice_at_s is not None and not _is_readable(max(0.0, notice_at_s - time.monotonic())):
            print(WAITING, file=sys.stderr)
            notice_at_s = None
        _is_readable(None)
        if not (chunk := os.read(sys.stdin.fileno(), CHUNK_BYTES)):
            return bytes(data)
        data += chunk
    raise BadRequest(
        f"standard input is larger than {INPUT_BYTES_MAX >> 20} MiB, which is the limit of a "
        "request. Send a part of it, for example with `tail -n 200`."
    )
