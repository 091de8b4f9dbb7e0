"""Damages files as memory cards and power cuts do."""

import itertools
import re
import shutil
from pathlib import Path
from random import Random

from coeld import state_files
from coeld.errors import BadModelFile
from coeld.host.places import SOCKET_RECORD
from coeld.store.manifest import parse_manifest

KINDS = "emptied", "zeroed", "cut", "flipped"


def overwrite(path: Path, data: bytes) -> None:
    """Changes the bytes, and keeps the mode and attributes. Other hard links keep the old bytes."""
    new = path.with_name("being-damaged")
    new.write_bytes(data)
    shutil.copystat(path, new)
    new.replace(path)


def damage(path: Path, kind: str, rng: Random) -> None:
    data = bytearray(path.read_bytes())
    at = rng.randrange(len(data))
    data[at] ^= 1 << rng.randrange(8)
    outcomes = {"emptied": b"", "zeroed": bytes(len(data)), "cut": data[:at], "flipped": data}
    overwrite(path, outcomes[kind])


def files_in(*folders: Path) -> list[Path]:
    """Leaves out locks and the record of the socket, which each start writes anew."""
    found = (p for folder in folders for p in sorted(folder.rglob("*")) if p.name != SOCKET_RECORD)
    return [path for path in found if path.is_file() and path.stat().st_size]


def without_checksum(path: Path) -> None:
    """Makes the file what an earlier release wrote, copied without its extended attributes."""
    content = state_files.read(path)
    state_files.spare_of(path).unlink()
    with state_files.replacing(path, path.parent.parent) as file:
        file.write(content)


def flip_a_number(path: Path, higher: bool = True) -> None:
    """Flips one bit of a manifest's shape. It stays valid, with a higher or lower hash."""
    data = path.read_bytes()
    before = parse_manifest(data).hash
    digits = re.compile(rb"\d").finditer(data, data.index(b'"shape": {'))
    for digit, bit in itertools.product(digits, (1, 2, 4)):
        flipped = bytearray(data)
        flipped[digit.start()] ^= bit
        try:
            after = parse_manifest(bytes(flipped)).hash
        except BadModelFile:
            continue
        if after != before and (after > before) == higher:
            return overwrite(path, flipped)
    raise AssertionError("no such bit")
