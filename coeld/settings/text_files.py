"""Reads text files that people wrote in any editor, or refuses them with a helpful error."""

import codecs
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from coeld.errors import ConfigError

UNITS: Final = {
    "": 1, "b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12,
    "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30, "tib": 1 << 40,
}  # fmt: skip
FENCE: Final = re.compile(r"^[ \t]*(```|~~~)", re.MULTILINE)
COMMENT: Final = re.compile(r"//|/\*|#")


def size_bytes(text: str) -> int:
    """Parses a size such as "900MB", "1.5 GiB" or "800000000". Raises ValueError."""
    found = re.fullmatch(r"([0-9]{1,30}(?:\.[0-9]+)?)\s*([a-z]*)", text.strip().lower())
    if found is None or found[2] not in UNITS:
        raise ValueError(f"{text!r} is not a size; write 900MB, 1.5GiB or 800000000")
    return int(float(found[1]) * UNITS[found[2]])


def decoded(data: bytes, errors: str = "strict", whole: bool = True) -> str:
    """Decodes UTF-8, UTF-16 or UTF-32. Without a byte-order mark, the last two must begin with a
    Latin character. Unless `whole`, the last character may be cut. Raises a ValueError whose text
    continues "cannot be read: "."""
    try:
        return codecs.getincrementaldecoder(json.detect_encoding(data))(errors).decode(data, whole)
    except UnicodeDecodeError as exc:
        line = exc.object.count(b"\n", 0, exc.start) + 1
        raise ValueError(f"line {line} is not UTF-8; save it as UTF-8") from exc


def with_line_feeds(text: str) -> str:
    """Turns CRLF and CR into LF, so that a result does not depend on the editor."""
    return re.sub(r"\r\n?", "\n", text)


def foreign_syntax(text: str, offset: int) -> tuple[int, str] | None:
    """`text` is invalid JSON, and its parser has stopped at `offset` or just after it. If the cause
    is a Markdown code fence or a comment, returns its offset and what to do."""
    if found := FENCE.search(text):
        return found.start(1), "this is a Markdown code fence; keep only the JSON inside it"
    if found := COMMENT.search(text, max(0, offset - 1), offset + 2):
        return found.start(), "JSON allows no comments; delete this one"
    return None


def read_text(path: Path, bytes_max: int = -1) -> str:
    """Returns a file's text, or only its first `bytes_max` bytes. Raises ConfigError."""
    with _opened(path) as file:
        data = file.read(bytes_max)
        return decoded(data, whole=len(data) != bytes_max)


def read_whole_text(path: Path, bytes_max: int) -> str:
    """Returns a file's text. Raises ConfigError, also if it has more than `bytes_max` bytes."""
    with _opened(path) as file:
        data = file.read(bytes_max + 1)
        if len(data) > bytes_max:
            raise ValueError(f"it is larger than the limit of {bytes_max / (1 << 20):g} MiB")
        return decoded(data)


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    """Turns errors in reading and decoding into ConfigError."""
    try:
        with path.open("rb") as file:
            yield file
    except (OSError, ValueError) as exc:
        reason = exc.strerror if isinstance(exc, OSError) else exc
        raise ConfigError(f"{path} cannot be read: {reason}.") from exc
