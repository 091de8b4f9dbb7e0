"""Writes and reads state files and manifests: atomically, with a checksum and a spare copy.

A file's last line is its checksum: 64 bits of the content's sha256, written as spaces and tabs.
JSON parsers ignore whitespace, so releases without checksums still read these files, and one rename
replaces content and checksum together. `NAME.spare` is an identical copy, which is written second.

`choose` is the one place that decides which copy wins:

    the file is                    the winner is
    intact                         the file
    valid, without a checksum      the file: an editor or an earlier release has written it
    damaged or invalid             the spare copy, and a repair keeps the file as `NAME.rejected`
    missing, and in RESTORED       the spare copy
    missing, and in ACCESS         neither: the owner decides, who may have deleted it on purpose
"""

import contextlib
import errno
import hashlib
import itertools
import logging
import os
import re
import stat
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Final, NamedTuple

import msgspec

from coeld.errors import BadModelFile

SPARE_SUFFIX: Final = ".spare"
REJECTED_SUFFIX: Final = ".rejected"
OUTDATED_SUFFIX: Final = ".outdated"
ACCESS: Final = ("swarm.json", "keys.json")
"""These files grant access."""
RESTORED: Final = (
    "access.json", "aliases.json", "declined", "deletions.json", "first-install", "identity.json",
    "members.json", "order", "paused-until", "used-tokens",
)  # fmt: skip
"""These files cannot be computed again. Caches can, and the store looks after lost manifests."""
FILE_BYTES_MAX: Final = 64 << 20
"""This is several times the manifest of the largest known model."""
_LINE_BYTES: Final = 66
_DIGITS: Final = bytes.maketrans(b"01", b" \t")
_HALF_A_CHECKSUM: Final = re.compile(rb"[ \t]{32}")
"""Recognizes a checksum line even if one of its own bytes is damaged."""
_COMPANION: Final = re.compile(r"\.(rejected|outdated|replaced|unconfirmed)(-\d+)?")
"""Matches the suffixes of what this and earlier releases keep beside a file."""

Parser = Callable[[bytes], object]
"""Raises ValueError, msgspec.DecodeError or BadModelFile for invalid content."""

log = logging.getLogger(__name__)


class Choice(NamedTuple):
    """Holds the content of the copy that wins."""

    content: bytes
    has_checksum: bool = True
    is_spare: bool = False
    before_edit: bytes = b""
    """This is the spare copy's content, if a file without a checksum has won over it."""
    error: str = ""
    """This says why the content is invalid, if there is no other copy."""


class LostFile(OSError):
    """A file that grants access is missing, and its spare copy is intact."""

    def __init__(self, path: Path) -> None:
        super().__init__(errno.ENODATA, "it is missing, but has a spare copy", str(path))
        self.advice = (
            "Only its spare copy is left. Restore it with `coeld doctor --fix`; or, if you deleted "
            f"it on purpose, also delete {spare_of(path)}."
        )


class DamagedFile(OSError):
    """Neither a file nor its spare copy is intact."""

    def __init__(self, path: Path) -> None:
        super().__init__(errno.EBADMSG, "it is damaged and has no intact spare copy", str(path))


def choose(path: Path, parse: Parser | None = None) -> Choice:
    """Returns the copy that wins, and changes nothing. Raises FileNotFoundError, LostFile,
    DamagedFile, or another OSError."""
    try:
        data = _bytes(path)
    except FileNotFoundError:
        if path.name not in ACCESS + RESTORED or not is_lost(path):
            raise
        if path.name in ACCESS:
            raise LostFile(path) from None
        data = b""
    if (content := _verified(data)) is not None:
        return Choice(content)
    spare = _spare_bytes(path)
    content = _verified(spare)
    truncated = content is not None and spare.startswith(data)
    if not truncated and _is_plain(path, data):
        error = _parse_error(data, parse)
        if not error or content is None:
            return Choice(data, has_checksum=False, before_edit=content or b"", error=error)
    if content is None:
        raise DamagedFile(path)
    return Choice(content, is_spare=True)


def read(path: Path, parse: Parser | None = None) -> bytes:
    """Returns the content of the copy that wins. Raises as `choose` does."""
    return choose(path, parse).content


def read_edit(path: Path) -> bytes:
    """Returns the bytes of a file that an editor or an earlier release has written, in whatever
    encoding, or nothing if it is intact, missing or damaged. Raises OSError.

    A file that still ends with a checksum, a wrong one, is an edit only if it is newer than its
    spare copy: damage on the disk does not change a file's time."""
    try:
        data, spare = _bytes(path), _spare_bytes(path)
    except (FileNotFoundError, NotADirectoryError):
        return b""
    if _verified(data) is not None or spare.startswith(data) or b"\0" * 4 in data:
        return b""
    if _HALF_A_CHECKSUM.search(data[-_LINE_BYTES:]):
        is_newer = bool(spare) and path.stat().st_mtime_ns > spare_of(path).stat().st_mtime_ns
        return data if is_newer else b""
    return data


def write(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replaces a text file. After a power cut it has the old content or the new. What it replaces
    is kept if the writer may not have read it. Raises OSError."""
    with contextlib.suppress(OSError):  # a full disk must not prevent a revocation
        if path.name in ACCESS and is_lost(path):
            retire_spare(path)
        elif _verified(data := _bytes(path)) is None and (
            spare_of(path).exists() or not _is_plain(path, data)
        ):
            keep(path)
    _write_both(path, content, mode)


def write_cache(path: Path, content: bytes) -> None:
    """Replaces a file that can be computed again, and keeps nothing of it. Raises OSError."""
    _write_both(path, content, 0o600)


def read_words(path: Path) -> list[str]:
    """Returns the words of a file, or none if it is missing or cannot be read."""
    try:
        return read(path).decode().split()
    except OSError:
        return []


def remove_kept(path: Path) -> None:
    """Deletes the rejected and outdated copies of a file. Raises OSError."""
    for each in path.parent.glob(f"{path.name}.*"):
        if each.stem == path.name and _COMPANION.fullmatch(each.suffix):
            each.unlink(missing_ok=True)


def remove(path: Path) -> None:
    """Deletes a file and all its copies, if they exist. Raises OSError."""
    remove_kept(path)
    spare_of(path).unlink(missing_ok=True)
    path.unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):
        flush_directory(path.parent)


def is_intact(path: Path) -> bool:
    """Returns whether a file has a valid checksum and an identical spare copy. Raises OSError."""
    data = _bytes(path) if path.exists() else b""
    return _verified(data) is not None and data == _spare_bytes(path)


def is_lost(path: Path) -> bool:
    """Returns whether only an intact spare copy is left. `remove` never leaves one."""
    return not path.exists() and _verified(_spare_bytes(path)) is not None


def lost_files(folder: Path, pattern: str) -> list[Path]:
    spares = sorted(folder.glob(pattern + SPARE_SUFFIX))
    return [path for spare in spares if is_lost(path := spare.with_suffix(""))]


def read_spare(path: Path) -> bytes:
    """Returns the content of the spare copy, or nothing unless it is intact."""
    return _verified(_spare_bytes(path)) or b""


def repair(path: Path, chosen: Choice) -> None:
    """Rewrites both copies from the winner. The caller excludes other writers. Raises OSError."""
    before = (path if path.exists() else spare_of(path)).stat()
    if chosen.is_spare and path.exists():
        keep(path)
    _write_both(path, chosen.content, stat.S_IMODE(before.st_mode))
    _set_owner(before, path, spare_of(path))


def restore(path: Path) -> bool:
    """Restores a lost file from its spare copy, and returns whether it was lost. Raises OSError."""
    if lost := is_lost(path):
        repair(path, Choice(read_spare(path), is_spare=True))
    return lost


def keep(path: Path, suffix: str = REJECTED_SUFFIX) -> None:
    """Copies a file that is about to be replaced, and logs where to. Raises OSError."""
    if (data := _bytes(path)).strip(b"\0"):
        kept, before = _free_name(path, suffix, data), path.stat()
        _replace(kept, data, stat.S_IMODE(before.st_mode))
        _set_owner(before, kept)
        log.warning("%s is being replaced; its content is kept as %s", path, kept.name)


def retire_spare(path: Path) -> None:
    """Renames a spare copy, so that it never wins. Raises OSError."""
    kept = spare_of(path).replace(_free_name(path, OUTDATED_SUFFIX, _spare_bytes(path)))
    flush_directory(path.parent)
    log.warning("the spare copy of %s is outdated, and is kept as %s", path, kept.name)


def retire_outdated_spares(state_dir: Path) -> None:
    """A release without spare copies may have revoked keys or left the swarm, which they would
    undo. It shows by `identity.json`, which each start rewrites, so call this before that."""
    with contextlib.suppress(OSError):
        if choose(state_dir / "identity.json").before_edit:
            for path in (state_dir / name for name in ACCESS):
                if spare_of(path).exists() and not is_intact(path):
                    retire_spare(path)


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
        with contextlib.closing(file):  # `with file` counts it as open if the last write fails
            yield file
            file.flush()
            os.fsync(file.fileno())
        Path(file.name).replace(path)
    except BaseException:
        Path(file.name).unlink(missing_ok=True)
        raise


def set_mode(file: int, mode: int) -> None:
    """Sets a file's mode. exFAT and the like refuse that, which matters only for a secret."""
    try:
        os.fchmod(file, mode)
    except OSError as exc:
        if exc.errno not in (errno.EPERM, errno.EOPNOTSUPP) or not mode & stat.S_IROTH:
            raise


def flush_directory(path: Path) -> None:
    """Syncs a directory, so that a rename or removal survives a power cut."""
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def _write_both(path: Path, content: bytes, mode: int) -> None:
    data = with_checksum(content)
    _replace(path, data, mode)
    try:
        _replace(spare_of(path), data, mode)
    except OSError:  # the change has been made, and an outdated spare copy could undo it
        spare_of(path).unlink(missing_ok=True)


def _free_name(path: Path, suffix: str, data: bytes) -> Path:
    """Returns a name for a copy that replaces no other content."""
    numbers = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    names = (path.with_name(path.name + suffix + number) for number in numbers)
    return next(name for name in names if not name.exists() or _bytes(name) == data)


def _set_owner(like: os.stat_result, *paths: Path) -> None:
    if os.geteuid() == 0 != like.st_uid:  # `sudo coeld doctor --fix` on the service's files
        for path in paths:
            os.chown(path, like.st_uid, like.st_gid, follow_symlinks=False)


def _parse_error(data: bytes, parse: Parser | None) -> str:
    try:
        if parse:
            parse(data)
    except (ValueError, msgspec.DecodeError, BadModelFile) as exc:
        return str(exc)
    return ""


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
            set_mode(new.fileno(), mode)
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
