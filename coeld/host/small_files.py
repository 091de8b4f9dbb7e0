"""Reads the kernel's one-line files in /proc and /sys, and writes small files of coeld's own, such
as measurements that are cached together with the conditions they depend on.

All sensors take a root directory, so that tests can hand them recorded trees; a file that is not
there, or holds something else than expected, reads as nothing. What is read in every sample
has its path as a string: pathlib interns each part of a path, and that churn makes Python's table
of interned strings grow by a megabyte.
"""

import contextlib
import glob
import json
import os
from pathlib import Path
from typing import Any, Final

from coeld import state_files

ROOT: Final = Path("/")
FILE_BYTES_MAX: Final = 64 * 1024
"""At most this much is read of a file: several times the longest one used in /proc and /sys."""


def text(path: Path | str) -> str:
    """Returns a small file's text without the end of its line; "" if it is missing or
    unreadable."""
    try:
        file = os.open(path, os.O_RDONLY)  # a file object costs more than the read itself
        try:
            data = b""
            while more := os.read(file, FILE_BYTES_MAX - len(data)):
                data += more
        finally:
            os.close(file)
    except OSError:  # also EAGAIN, from a powered-off Jetson sensor
        return ""
    return data.decode(errors="replace").strip("\0\n ")


def number(path: Path | str, unknown: int = 0) -> int:
    """Returns the integer in a file, or `unknown` if the file is missing or holds something
    else."""
    try:
        return int(text(path))
    except ValueError:
        return unknown


def exists(path: Path | str) -> bool:
    return os.access(path, os.F_OK)


def matching(folder: Path | str, pattern: str) -> list[str]:
    return sorted(glob.glob(f"{glob.escape(str(folder))}/{pattern}"))


def read_cached(path: Path, depends_on: dict[str, Any]) -> Any:
    """Returns the value cached under the same conditions, unvalidated, or None if there is none."""
    try:
        value = json.loads(state_files.read(path))
        return value["value"] if value["depends_on"] == depends_on else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def write_cached(path: Path, depends_on: dict[str, Any], value: Any) -> None:
    """Caches a value with the conditions it depends on. A failed write only costs another
    measurement at the next start."""
    with contextlib.suppress(OSError):
        state_files.write_cache(
            path, json.dumps({"depends_on": depends_on, "value": value}).encode()
        )
