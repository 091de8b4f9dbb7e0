"""Records which state of its source a model was imported from, so that `coeld run SOURCE` never
answers with other weights.

The store's file `sources/NAME` holds the model's hash and a stamp of the source. Without one, as
for a model of an earlier release or from another device, modification times decide.
"""

import glob
import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from coeld import state_files
from coeld.importing.sources.hub_reference import (
    SUFFIX,
    HubReference,
    is_hub_reference,
    parse_reference,
)
from coeld.importing.sources.resolve import ModelSource
from coeld.store.manifest import Manifest
from coeld.store.store import STAMPS, Store

MODEL_FILES: Final = (
    "*.safetensors*",
    "*config.json",
    "*_tokens*.json",
    "tokenizer*",
    "tokenizer-compat/*",
    "chat_template*",
)


def stamp_of(source: ModelSource) -> str:
    """Hash the sizes and times of a local source's files, or a hub revision. Raises OSError."""
    state: object
    if source.from_ollama:  # its files are named by their digests
        state = source.from_ollama.weights.name, source.from_ollama.defaults.given()
    elif isinstance(source.location, HubReference):
        state = source.location.revision
    else:
        state = [(p.name, p.stat().st_size, p.stat().st_mtime_ns) for p in _files(source.location)]
    return hashlib.sha256(ascii(state).encode()).hexdigest()


def record_stamp(store: Store, manifest: Manifest, stamp: str) -> None:
    """The caller holds the store's lock."""
    with suppress(OSError):  # the model is installed all the same
        (store.root / STAMPS).mkdir(exist_ok=True)
        content = f"{manifest.hash} {stamp}".encode()
        state_files.write(store.root / STAMPS / manifest.name, content, 0o644)


def is_imported_from(store: Store, manifest: Manifest, source: ModelSource) -> bool:
    """Whether the model came from this source as it is now. The hub is not asked, so its main
    branch matches any commit. Raises OSError."""
    wanted, recorded = source.location, _recorded_stamp(store, manifest)
    if isinstance(wanted, HubReference):
        if not is_hub_reference(manifest.source):
            return False
        found = parse_reference(manifest.source)
        is_revision = wanted.revision == "main" or found.revision.startswith(wanted.revision)
        return (
            found.repository.lower() == wanted.repository.lower()
            and SUFFIX.sub("", wanted.selector).lower() in found.selector.lower()
            and (is_revision or recorded in (None, stamp_of(source)))
        )
    if recorded:
        return recorded == stamp_of(source)
    title = source.title or (wanted.resolve() if wanted.is_dir() else wanted).name
    installed_ns = store.installed_ns(manifest.name)
    is_newer = any(path.stat().st_mtime_ns > installed_ns for path in _files(wanted))
    return SUFFIX.sub("", title) == SUFFIX.sub("", manifest.source) and not is_newer


def _recorded_stamp(store: Store, manifest: Manifest) -> str | None:
    with suppress(ValueError):
        model_hash, stamp = state_files.read_words(store.root / STAMPS / manifest.name)
        return stamp if model_hash == manifest.hash else None
    return None


def _files(path: Path) -> list[Path]:
    """Return the files of a folder's model, or all parts of a GGUF file."""
    if path.is_dir():
        found = {file for pattern in MODEL_FILES for file in path.glob(pattern)}
    else:
        stem = glob.escape(SUFFIX.sub("", path.name))
        found = {path, *path.parent.glob(f"{stem}-?????-of-?????.gguf")}
    return sorted(filter(Path.is_file, found))
