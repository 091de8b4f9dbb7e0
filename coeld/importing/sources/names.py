"""Maps what people type for a model to the name of an installed one, in commands and requests."""

import re
from collections.abc import Container, Mapping
from typing import Final
from unicodedata import combining, normalize

from coeld.errors import ModelError
from coeld.importing.sources.catalogue import lookup
from coeld.importing.sources.hub_reference import parse_reference
from coeld.store.store import check_name

LATEST: Final = ":latest"
"""Ollama appends this to names without a tag."""


def model_name(requested: str) -> str:
    """Returns the store's name for a model. As in Ollama, case and the default tag do not matter;
    another tag follows a hyphen, as in a model that was imported from Ollama."""
    return requested.lower().removesuffix(LATEST).replace(":", "-")


def alias_name(requested: str) -> str:
    """Return the key of an alias, which unlike a model may have a namespace: USER/NAME:TAG."""
    return model_name(requested).replace("/", "--")


def parse_alias(text: str) -> tuple[str, str]:
    """Return a new alias's key and, if it is written differently, its label. Raises ModelError."""
    name, label = check_name(alias_name(text)), text.lower().removesuffix(LATEST)
    is_ollama_name = re.fullmatch(r"([^/:]+/)*[^/:]+(:[^/:]+)?", label)
    return name, label if is_ollama_name and label != name else ""


def installed_name(source: str) -> str:
    """Returns the name that a catalogue or hub model has once installed, or "" for anything
    else."""
    if entry := lookup(source):
        return entry.name
    try:
        return name_after(parse_reference(source).label)
    except ModelError:
        return ""


def find_name(requested: str, names: Container[str], aliases: Mapping[str, str] = {}) -> str:
    """Return the one of `names` that is meant, by its name, an alias or its source; "" if none."""
    plain = model_name(requested)
    candidates = plain, aliases.get(alias_name(requested)), installed_name(requested)
    return next((name for name in candidates if name and name in names), "")


def name_after(source: str) -> str:
    """Derives a model's name from the last part of a file, folder or hf:ORG/NAME@REVISION. Raises
    ModelError if letters would be lost."""
    last = source.rstrip("/").rpartition("/")[2].partition("@")[0]
    stem = normalize("NFKD", last.lower().removesuffix(".gguf"))
    plain = "".join(c for c in stem if not combining(c))
    name = re.sub(r"[^a-z0-9._-]", "-", plain).lstrip("-._")[:64]
    if not name or any(c.isalnum() and not c.isascii() for c in plain):
        raise ModelError(
            f"{last!r} has letters that the name of a model cannot have. Choose one with --name, "
            "for example --name my-model."
        )
    return name
