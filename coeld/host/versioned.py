"""Reads versioned JSON files of the state directory. A file without a version has version 1."""

from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import Struct

from coeld import state_files
from coeld.errors import StartError

Value = TypeVar("Value")


class _Head(Struct):
    version: int = 1


def read_versioned(path: Path, kind: type[Value], known: int) -> Value:
    """Decodes a file. Raises StartError if its version is newer than `known`, since such a file
    must not be replaced as damaged. Also raises OSError, UnicodeDecodeError and
    msgspec.DecodeError."""

    def parse(data: bytes) -> Value:
        if (version := msgspec.json.decode(data, type=_Head).version) > known:
            raise StartError(
                f"{path} was written by a newer coeld: it has version {version}, and this one "
                f"reads up to {known}. Install the newer coeld again."
            )
        return msgspec.json.decode(data, type=kind)

    return parse(state_files.read(path, parse))
