"""Writes and reads state files and manifests: atomically, with a checksum and a spare copy.

A file's last line is its checksum: 64 bits of the content's sha256, written as spaces and tabs.
JSON parsers ignore whitespace, so releases without checksums still read these files, and one rename
replaces content and checksum together. `NAME.spare` is an identical copy, which is written second.

A file without that line comes from an earlier release or from an editor, and is accepted unless it
is visibly damaged. A missing file was deleted on purpose, so its spare copy is ignored.
"""

import contextlib
import errno
import hashlib
import os
import re
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

import msgspec

SPARE_SUFFIX: Final = ".spare"
FILE_BYTES_MAX: Final = 64 << 20
"""This is several times the manifest of the largest known model."""
_LINE_BYTES: Final = 66
_DIGITS: Final = bytes.maketrans(b"01", b" \t")
_HALF_A_CHECKSUM: Final = re.compile(rb"[ \t]{32}")
"""Recognizes a checksum line even if one of its own bytes is damaged."""


class DamagedFile(OSError):
    """Neither a file nor its spare copy is intact."""

    def __init__(self, path: Path) -> None:
        super().__init__(errno.EBADMSG, "it is damaged and has no intact spare copy", str(path))


def write(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replaces a text file. After a power cut it has the old content or the new. Raises OSError."""
    data = with_checksum(content)
    _replace(path, data, mode)
    try:
        _replace(spare_of(path), data, mode)
    except OSError:  # the change has been made, and an outdated spare copy could undo it
        with contextlib.suppress(OSError):
            spare_of(path).unlink()


def read(path: Path) -> bytes:
    """Returns a file's content, from the spare copy if necessary, and changes nothing. Raises
    FileNotFoundError, DamagedFile, or another OSError."""
    return read_checked(path)[0]


def read_checked(path: Path) -> tuple[bytes, bool]:
    """Works like `read`, and also returns whether the content had a checksum."""
    data = _bytes(path)
    if (content := _verified(data)) is not None:
        return content, True
    spare = _spare_bytes(path)
    content = _verified(spare)
    truncated = content is not None and spare.startswith(data)
    if not truncated and _is_plain(path, data):
        return data, False
    if content is None:
        raise DamagedFile(path)
    return content, True


def read_words(path: Path) -> list[str]:
    """Returns the words of a file, or none if it is missing or cannot be read."""
    try:
        return read(path).decode().split()
    except OSError:
        return []


def remove(path: Path) -> None:
    """Deletes a file and its spare copy, if they exist. Raises OSError."""
    spare_of(path).unlink(missing_ok=True)
    path.unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):
        flush_directory(path.parent)


def is_intact(path: Path) -> bool:
    """Returns whether a file has a valid checksum and an identical spare copy. Raises OSError."""
    data = _bytes(path)
    return _verified(data) is not None and data == _spare_bytes(path)


def repair(path: Path) -> bool:
    """Rewrites a file and its spare copy from what `read` returns, and returns whether the file was
    damaged. The caller excludes other writers. Raises as `read` and `write` do."""
    (content, had_checksum), before = read_checked(path), path.stat()
    damaged = had_checksum and _bytes(path) != with_checksum(content)
    write(path, content, stat.S_IMODE(before.st_mode))
    if os.geteuid() == 0 != before.st_uid:  # `sudo coeld doctor --fix` on the service's files
        for copy in path, spare_of(path):
            os.chown(copy, before.st_uid, before.st_gid, follow_symlinks=False)
    return damaged


def spare_of(path: Path) -> Path:
    return path.with_name(path.name + SPARE_SUFFIX)


def with_checksum(content: bytes) -> bytes:
    return content + _checksum_line(content)


def _verified(data: bytes) -> bytes | None:
    """Returns the content before the checksum, or None if that is wrong or missing."""
    content = data[:-_LINE_BYTES]
    return content if data[-_LINE_BYTES:] == _checksum_line(content) else None


@contextlib.contextmanager
def replacing(path: Path, folder: Path) -> Iterator[IO[bytes]]:
    """Yields a temporary file in `folder`, which is flushed and renamed to `path` if all goes
    well."""
    file = tempfile.NamedTemporaryFile(suffix=".tmp", dir=folder, delete=False)  # noqa: SIM115
    try:
        with file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        Path(file.name).replace(path)
    except BaseException:
        Path(file.name).unlink(missing_ok=True)
        raise


def flush_directory(path: Path) -> None:
    """Syncs a directory, so that a rename or removal survives a power cut."""
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def _checksum_line(content: bytes) -> bytes:
    checksum = int.from_bytes(hashlib.sha256(content).digest()[:8])
    return f"\n{checksum:064b}\n".encode().translate(_DIGITS)


def _is_plain(path: Path, data: bytes) -> bool:
    """Returns whether `data` is well-formed text that was written without a checksum."""
    if not data or b"\0" in data or _HALF_A_CHECKSUM.search(data[-_LINE_BYTES:]):
        return False
    try:
        data.decode()
        if path.suffix == ".json":
            msgspec.json.decode(data, type=msgspec.Raw)
    except (UnicodeDecodeError, msgspec.DecodeError, RecursionError):
        return False
    return True


def _bytes(path: Path) -> bytes:
    """Reads a file. One that is too long or lies on a bad sector counts as empty."""
    try:
        return path.read_bytes() if path.stat().st_size <= FILE_BYTES_MAX else b""
    except OSError as exc:
        if exc.errno != errno.EIO:
            raise
        return b""


def _spare_bytes(path: Path) -> bytes:
    try:
        return _bytes(spare_of(path))
    except OSError:
        return b""


def _replace(path: Path, data: bytes, mode: int) -> None:
    """If a full disk has no room for a second file, the old one's blocks are overwritten."""
    try:
        with replacing(path, path.parent) as new:
            new.write(data)
            os.fchmod(new.fileno(), mode)
        flush_directory(path.parent)
    except OSError as exc:
        full = exc.errno in (errno.ENOSPC, errno.EDQUOT)
        if not (full and path.exists() and len(data) <= 512 * path.stat().st_blocks):
            raise
        with path.open("r+b") as file:
            file.write(data)
            file.truncate()
            file.flush()
            os.fsync(file.fileno())
