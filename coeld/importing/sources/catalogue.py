"""Reads the catalogue of known models: one small file each, in the repository's folder `models/`.

An entry says where the bytes come from, never the weights themselves.
"""

import re
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Final, Literal

from msgspec import convert

from coeld.importing.sources.hub_reference import HubReference, has_type, parse_reference
from coeld.store.catalogue_files import entry_name_for, entry_tables

QUANT: Final = re.compile(r"(UD-|QA[DT]-)?([IT]?Q\d|MXFP4|NVFP4|B?F16|F32)\w{0,12}", re.ASCII)
"""Matches the type in a GGUF file's name, such as Q4_K_M, UD-IQ2_M or QAD-Q4_0."""


@dataclass(frozen=True, slots=True)
class PublishedFile:
    """Describes a GGUF file that is known to exist."""

    download_bytes: int
    sha256: str = ""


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
    """Is the size of its weight files, or 0 for a type that the catalogue does not list."""
    projector_bytes: int = 0
    """The mmproj file beside its GGUF file has this size; 0 if there is none or it is unknown."""
    tested: bool = False
    """True if coeld has run this model with its trained weights, not only with generated ones."""
    sha256: str = ""
    """Its GGUF file must have this hash, if it is known."""
    files: dict[str, str] = field(default_factory=dict)
    """Maps the files of a safetensors model to their sha256. If it has any, an import reads no
    other file of the repository except the model card."""
    smaller: dict[str, PublishedFile] = field(default_factory=dict)
    """Lists files with fewer bits by their type, for devices that cannot hold the default one."""
    types_source: str = ""
    """Other types come from this repository and commit, and have no draft head."""
    variant_of: str = ""
    """Names the entry of which this is another type. Only `with_quant` sets it."""
    shape: str = ""
    """Names the file in coeld/planning/shapes with a chat model's dimensions."""
    context_max: int = 0
    """Is the model's context length, if it differs from that of its shape."""
    bits: int = 8
    """Safetensors are installed with this many bits per weight of an expert or an encoder."""
    kind: Literal["chat", "embedding", "reranker"] = "chat"
    vision_bytes: int = 0
    """Its vision encoder takes this much disk besides `installed_bytes`; 0 if that is unknown."""
    draft_head_bytes: int = 0
    """The files of `source` include a draft head of this size, besides `installed_bytes`."""
    table_bytes: int = 0
    """Its n-gram table takes this much disk besides `installed_bytes`, and no memory."""
    memory_bytes: int = 0
    """An embedding model or reranker needs this much on the one device that runs it."""
    aliases: tuple[str, ...] = ()
    """Lists Ollama's names for the same model, in lower case."""
    notes: tuple[str, ...] = ()
    """These sentences are shown before it is downloaded."""
    never_reasons: bool = False
    """The model does not reason, even if its chat template has the markers for it."""
    sampling: dict[str, float] = field(default_factory=dict)
    """Holds the maker's recommendation for general tasks, which replaces that of the files."""
    sampling_without_reasoning: dict[str, float] = field(default_factory=dict)
    """Replaces `sampling` in an answer without reasoning, if the maker has a set for that."""

    @property
    def quant(self) -> str:
        """Returns the type of its GGUF file, or "" if it is installed from safetensors."""
        return parse_reference(self.source).selector

    @property
    def total_download_bytes(self) -> int:
        return self.download_bytes + self.projector_bytes

    @property
    def typed_name(self) -> str:
        """Returns what people type to install it."""
        return f"{self.variant_of}:{self.quant}" if self.variant_of else self.name

    def with_quant(self, quant: str) -> "CatalogueEntry":
        """Returns the entry for another GGUF file of this model, which is installed as NAME-TYPE.
        If the catalogue does not list the type, only the hub knows whether that file exists."""
        if quant not in self.smaller and f"UD-{quant}" in self.smaller:
            quant = f"UD-{quant}"
        if quant == self.quant:
            return self
        file = self.smaller.get(quant, PublishedFile(0))
        return replace(
            self,
            name=f"{self.name}-{quant.lower()}",
            source=f"{self.types_source or self.source.rpartition(':')[0]}:{quant}",
            download_bytes=file.download_bytes,
            installed_bytes=self.installed_bytes * file.download_bytes // self.download_bytes,
            sha256=file.sha256,
            draft_head_bytes=0 if self.types_source else self.draft_head_bytes,
            variant_of=self.name,
        )


@cache
def catalogue() -> tuple[CatalogueEntry, ...]:
    """Returns all known models, sorted by name. A malformed entry is a programming mistake."""
    tables = entry_tables().items()
    return tuple(convert({**table, "name": name}, CatalogueEntry) for name, table in tables)


def entry_for(source: str) -> CatalogueEntry | None:
    """Return the entry for a manifest's source: hf:ORG/NAME@COMMIT:FILE, or ollama:NAME."""
    return _named(entry_name_for(source))


def pinned_folder(reference: HubReference) -> CatalogueEntry | None:
    """Returns the entry of a safetensors model, if `reference` names the commit that it pins."""
    source = f"hf:{reference.repository}@{reference.revision}".lower()
    return next((entry for entry in catalogue() if entry.source.lower() == source), None)


def pinned_entry(reference: HubReference, path: str) -> CatalogueEntry | None:
    """Returns the entry of a GGUF file, if `reference` names the commit that the catalogue pins."""
    commit = f"hf:{reference.repository}@{reference.revision}:".lower()
    files = listed_files(entry) if (entry := entry_for(commit)) else []
    pinned = (file for file in files if file.source.lower().startswith(commit))
    return next((file for file in pinned if has_type(path, file.quant)), None)


def lookup(name: str) -> CatalogueEntry | None:
    """Finds an entry by its name, an alias, or its shape's name in `coeld plan`, in any case. For
    an entry with a GGUF file, `:TYPE` may follow."""
    name = name.lower().removesuffix(":latest")
    if entry := _named(name):
        return entry
    model, _, quant = name.rpartition(":")
    entry = _named(model) if QUANT.fullmatch(quant.upper()) else None
    return entry.with_quant(quant.upper()) if entry and entry.quant else None


def default_of(entry: CatalogueEntry) -> CatalogueEntry:
    """Returns the entry of the same model's default file."""
    return _named(entry.variant_of or entry.name) or entry


def listed_files(entry: CatalogueEntry) -> list[CatalogueEntry]:
    """Returns the files of the same model that are known to exist, largest first."""
    default = default_of(entry)
    files = [default, *map(default.with_quant, default.smaller)]
    return sorted(files, key=lambda file: -file.download_bytes)


def _named(name: str) -> CatalogueEntry | None:
    by_name = [entry for entry in catalogue() if name in (entry.name, *entry.aliases)]
    by_shape = [entry for entry in catalogue() if entry.shape and entry.shape.lower() == name]
    return next(iter(by_name or by_shape), None)
