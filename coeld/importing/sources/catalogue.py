"""Reads the catalogue of known models: one small file each, in the repository's folder `models/`.

An entry says where the bytes come from, never the weights themselves.
(`coeld/catalogue` is a link to that folder, so that it is installed with the package.)
"""

import tomllib
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, Literal

from msgspec import convert

FOLDER: Final = Path(__file__).parents[2] / "catalogue"


@dataclass(frozen=True, slots=True)
class CatalogueEntry:
    """Describes a known model."""

    name: str
    description: str
    licence: str
    installed_bytes: int
    """Estimates the size of its weights once installed."""
    source: str
    """Is a hub reference, as `coeld model add` takes it."""
    download_bytes: int
    tested: bool = False
    """True if coeld has run this model with its trained weights, not only with generated ones."""
    sha256: str = ""
    """Identifies its GGUF file, if the hash is known, should the pinned commit disappear."""
    fallback_tag: str = ""
    """An unpinned entry installs this quantization if its repository lacks that of `source`."""
    shape: str = ""
    """Names the file in coeld/planning/shapes with a chat model's dimensions."""
    bits: int = 8
    trunk_bits: int = 8
    """`bits` and `trunk_bits` are the nominal widths of experts and of attention, as installed."""
    kind: Literal["chat", "embedding", "reranker"] = "chat"
    vision_bytes: int = 0
    """Its vision encoder takes this much disk besides `installed_bytes`; 0 if that is unknown."""
    table_bytes: int = 0
    """Its n-gram table takes this much disk besides `installed_bytes`, and no memory."""
    memory_bytes: int = 0
    """An embedding model or reranker needs this much on the one device that runs it."""
    aliases: tuple[str, ...] = ()
    """Lists Ollama's names for the same model, in lower case."""
    never_reasons: bool = False
    """The model does not reason, even if its chat template has the markers for it."""
    sampling: dict[str, float] = field(default_factory=dict)
    """Holds the author's recommendations, which GGUF files rarely include."""


@cache
def catalogue() -> tuple[CatalogueEntry, ...]:
    """Returns all known models, sorted by name. A malformed entry is a programming mistake."""
    paths = sorted(FOLDER.glob("*.toml"), key=lambda path: path.stem)
    return tuple(
        convert({**tomllib.loads(p.read_text()), "name": p.stem}, CatalogueEntry) for p in paths
    )


def entry_for(source: str) -> CatalogueEntry | None:
    """Return the entry for a manifest's source: hf:ORG/NAME@COMMIT:FILE, or ollama:NAME."""
    if source.startswith("ollama:"):
        return next((e for e in catalogue() if source.removeprefix("ollama:") in e.aliases), None)
    entries = {entry.source.partition("@")[0].lower(): entry for entry in catalogue()}
    return entries.get(source.partition("@")[0].lower())


def sampling_for(source: str) -> dict[str, float]:
    """Returns the catalogue's recommendations for a model from this source."""
    entry = entry_for(source)
    return entry.sampling if entry else {}


def lookup(name: str) -> CatalogueEntry | None:
    """Finds an entry by its name, an alias, or its shape's name in `coeld plan`, in any case."""
    name, entries = name.lower().removesuffix(":latest"), catalogue()
    by_name = [entry for entry in entries if name in (entry.name, *entry.aliases)]
    by_shape = [entry for entry in entries if entry.shape and entry.shape.lower() == name]
    return next(iter(by_name or by_shape), None)
