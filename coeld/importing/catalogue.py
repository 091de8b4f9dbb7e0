"""The models coeld knows by name: one small file each, in the repository's folder `models/`.

An entry says where the bytes come from, never the weights themselves.
(`coeld/catalogue` is a link to that folder, so that it is installed with the package.)
"""

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec import convert

from coeld.errors import UnknownModel

FOLDER: Final = Path(__file__).parents[1] / "catalogue"


@dataclass(frozen=True, slots=True)
class Entry:
    """A known model."""

    name: str
    description: str
    licence: str
    installed_bytes: int
    """About what the store needs for it."""
    source: str
    """A hub reference, as `coeld model add` takes it."""
    download_bytes: int


def catalogue() -> list[Entry]:
    """All known models, sorted by name. A malformed entry is a programming mistake."""
    paths = sorted(FOLDER.glob("*.toml"), key=lambda path: path.stem)
    return [convert({**tomllib.loads(p.read_text()), "name": p.stem}, Entry) for p in paths]


def find(name: str) -> Entry:
    """Raises UnknownModel, listing the known ones."""
    known = {entry.name: entry for entry in catalogue()}
    if name not in known:
        raise UnknownModel(
            f"no model {name!r} in the catalogue (it has: {', '.join(known)}). To install a GGUF "
            "file of your own: coeld model add ./file.gguf --name NAME"
        )
    return known[name]
