"""Resolves what a user typed as a model to a local path or a hub reference, without any network.

In order: an existing path, the catalogue, a model that Ollama has here, a hub repository.
Ollama's name for a chat model of the catalogue means its own copy, if it has one here. So does
NAME:TYPE, which Ollama's names look like.
"""

import os
import re
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path

from coeld.errors import ModelError, UnknownModel
from coeld.importing.sources import ollama
from coeld.importing.sources.catalogue import QUANT, CatalogueEntry, catalogue, lookup
from coeld.importing.sources.hub_reference import (
    REFERENCE,
    HubReference,
    is_hub_reference,
    parse_reference,
)


@dataclass(frozen=True, slots=True)
class ModelSource:
    """Says where a model comes from."""

    location: Path | HubReference
    label: str
    """The installed model is named after this by default."""
    entry: CatalogueEntry | None = None
    title: str = ""
    """Names the source in the manifest, where the file's own name is meaningless."""
    from_ollama: ollama.OllamaModel | None = None


def resolve(text: str) -> ModelSource:
    """Raises ModelError."""
    if os.path.lexists(text):
        path = Path(os.path.normpath(Path(text).absolute()))
        return (
            _from_ollama(path) if ollama.is_manifest(path) else ModelSource(Path(text), path.name)
        )
    text = text.strip()
    entry, name = lookup(text), ollama.canonical(text)
    has_type = QUANT.fullmatch(text.upper().rpartition(":")[2])
    may_be_ollamas = entry is None or has_type or (entry.kind == "chat" and name in entry.aliases)
    if may_be_ollamas and (manifest := ollama.manifests().get(name)):
        return _from_ollama(manifest)
    if entry:
        return from_catalogue(entry)
    if is_hub_reference(text) or _is_repository(text):
        reference = parse_reference(text)
        return ModelSource(reference, reference.label)
    raise _unknown(text)


def from_catalogue(entry: CatalogueEntry) -> ModelSource:
    return ModelSource(parse_reference(entry.source), entry.name, entry)


def _from_ollama(manifest: Path) -> ModelSource:
    name = ollama.name_of(manifest)
    try:
        model = ollama.read_model(manifest)
        return ModelSource(model.weights, name, title=ollama.PREFIX + name, from_ollama=model)
    except OSError as exc:
        raise ModelError(
            f"cannot read {exc.filename} ({exc.strerror}): run this as a user who can read it."
        ) from exc


def _no_such_type(entry: CatalogueEntry, tag: str) -> UnknownModel:
    if not entry.quant:
        return UnknownModel(
            f"{entry.name} is installed from safetensors, so it has no type {tag!r}. Leave that "
            "out and choose its precision with --bits, or name a GGUF file: hf:ORG/NAME-GGUF:TYPE."
        )
    return UnknownModel(
        f"{tag!r} is not the type of a GGUF file. {entry.name} is known to exist in "
        f"{', '.join((entry.quant, *entry.smaller))}: write {entry.name}:TYPE."
    )


def _is_repository(text: str) -> bool:
    """Returns whether `text` is ORG/NAME, and not a mistyped path to a file."""
    is_file = text.partition(":")[0].lower().endswith((".gguf", ".safetensors"))
    return bool(REFERENCE.fullmatch(text)) and not is_file


def _unknown(text: str) -> ModelError:
    model, _, tag = text.rpartition(":")
    if (entry := lookup(model)) and entry.name == model.lower():
        return _no_such_type(entry, tag)
    if re.match(r"ollama:|(https://)?ollama\.com/|[\w.-]+:[\w.-]+$", text):
        return UnknownModel(
            f"Ollama has no model {text!r} on this machine (found: "
            f"{', '.join(sorted(ollama.manifests())) or 'none'}). Set OLLAMA_MODELS to its folder, "
            "or use a name from `coeld model list` or hf:ORG/NAME-GGUF:Q4_K_M."
        )
    if "://" in text:
        return ModelError(
            f"{text!r} is not a Hugging Face URL: download the file and name its path."
        )
    if "/" in text or text.lower().endswith(".gguf"):
        return ModelError(
            f"cannot open {text}: no such file or folder, or no permission. Check the path; for a "
            "model on the hub write hf:ORG/NAME[:QUANT]."
        )
    near = _similar_names(text)
    hint = f"similar: {', '.join(near)}" if near else "`coeld model list` shows it"
    return UnknownModel(
        f"no model {text!r} in the catalogue ({hint}). Other sources: hf:ORG/NAME[:QUANT], "
        "./file.gguf, a folder, or a model that Ollama has here."
    )


def _similar_names(text: str) -> list[str]:
    """Compares without punctuation, and with only as much of each name as was typed."""
    typed = re.sub(r"\W", "", text.lower())
    names = {entry.name: re.sub(r"\W", "", entry.name) for entry in catalogue()}
    starts = [plain[: len(typed) + 1] for plain in names.values()]
    parts = [typed] if any(typed in plain for plain in names.values()) else []
    parts = parts or get_close_matches(typed, starts, cutoff=0.7)
    return [name for name, plain in names.items() if any(part in plain for part in parts)]
