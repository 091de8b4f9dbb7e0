"""Stores embedding models, each in a folder of its own, apart from the chat models' blobs.

    encoders/<name>/manifest.json   the model exists if, and only if, this is here; written last
    encoders/<name>/<sha256>        the ONNX graph, its external weights, the tokenizer
    declined                        the hashes of those that `coeld model rm` has removed here

An encoder runs whole on one device, so nothing that places, transfers or evicts the parts of a chat
model has to know of it, and older releases leave it alone.
"""

import hashlib
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Literal

import msgspec

from coeld import state_files
from coeld.errors import BadChecksum, BadModelFile, BadRequest, ModelError, UnknownModel
from coeld.ids import ModelHash
from coeld.store.checksums import is_sound, keep_crc32
from coeld.store.integrity import manifest_files
from coeld.store.shape import BlobRef, Count, Record
from coeld.store.store import NAME_PATTERN, Store, check_name
from coeld.wire.demand import Release, Replaced

MANIFEST: Final = "manifest.json"
DECLINED: Final = "declined"
COPY_BYTES: Final = 1 << 20

Pooling = Literal["mean", "cls", "max", "mean_sqrt_len_tokens", "lasttoken"]
"""The names are those of sentence-transformers."""


class EncoderManifest(Record, frozen=True, kw_only=True):
    """Describes one imported embedding model or reranker."""

    format: Literal[1] = 1
    name: str
    source: str
    licence: str
    version: Count = 1
    family: str
    layers: Count
    dimensions: Count
    vocab: Count
    tokens_max: Count
    """Limits the tokens of one text, special tokens included."""
    pooling: Pooling | Literal["rank"]
    """A reranker has "rank": its one dimension is the logit of a query and a document."""
    normalized: bool
    prompt: str
    """This text is put before every input."""
    memory_bytes: Count
    """Gives an upper estimate for the open model while it reads a text of `tokens_max`."""
    graph: BlobRef
    """Maps `tokens` int64 (n,) to `embedding` float32 (dimensions,), pooling included."""
    weights: BlobRef
    tokenizer: BlobRef
    replaces: Replaced = ()
    """Lists the versions that it is an update of, newest first."""

    def files(self) -> tuple[BlobRef, ...]:
        return self.graph, self.weights, self.tokenizer

    @property
    def kind(self) -> str:
        return "reranker" if self.pooling == "rank" else "embedding"

    @property
    def bytes(self) -> int:
        return sum(ref.bytes for ref in self.files())

    @property
    def hash(self) -> str:
        """Hashes everything that an embedding depends on. The graph names its weights by hash."""
        parts = self.graph.sha256, self.tokenizer.sha256, self.tokens_max, self.prompt
        return hashlib.sha256(msgspec.json.encode(parts)).hexdigest()

    @property
    def release(self) -> Release:
        return Release(self.version, ModelHash(self.hash))

    def to_json(self) -> str:
        fields = msgspec.to_builtins(self)
        if not self.replaces:
            del fields["replaces"]  # older releases refuse keys that they do not know
        return msgspec.json.format(msgspec.json.encode(fields), indent=1).decode()


def parse_encoder_manifest(data: bytes) -> EncoderManifest:
    """Raises BadModelFile."""
    try:
        return msgspec.json.decode(data, type=EncoderManifest)
    except (msgspec.DecodeError, ValueError) as exc:
        raise BadModelFile(f"it is damaged, or from a newer version of coeld ({exc}).") from exc


class Encoders:
    """Manages the embedding models of a store. Reading needs no lock."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._root = store.root / "encoders"

    def names(self) -> list[str]:
        """Returns the sorted names. Their manifests may still be damaged."""
        found = (path.parent.name for path in self._root.glob(f"*/{MANIFEST}"))
        return sorted(filter(NAME_PATTERN.fullmatch, found))

    def manifest(self, name: str) -> EncoderManifest:
        """Raises UnknownModel, BadModelFile, ModelError."""
        path = self.manifest_path(name)
        try:
            manifest = parse_encoder_manifest(manifest_files.read(path, parse_encoder_manifest))
            if manifest.name != name:
                raise BadModelFile(f"it is the manifest of {manifest.name!r}.")
        except FileNotFoundError:
            raise self._unknown(name) from None
        except OSError as exc:
            raise ModelError(f"cannot read {path}: {exc.strerror}.") from exc
        except BadModelFile as exc:
            raise BadModelFile(f"{path} cannot be used: {exc} {_repair(name)}") from exc
        return manifest

    def manifest_path(self, name: str) -> Path:
        return self._folder(name) / MANIFEST

    def installed_ns(self, name: str) -> int:
        return self.manifest_path(name).stat().st_mtime_ns

    def files(self, name: str) -> Store:
        """Returns a view of the store in which this model's files are the blobs."""
        return self._store.view(blobs=self._folder(name))

    def find_file(self, sha256: str) -> Path | None:
        return next(self._root.glob(f"*/{sha256}"), None)

    def abandoned_folders(self) -> list[Path]:
        """Returns the folders that an import or a transfer has left without a manifest."""
        return [path for path in self._root.glob("*/") if not any(path.glob(f"{MANIFEST}*"))]

    def lost_manifests(self) -> list[Path]:
        return state_files.lost_files(self._root, f"*/{MANIFEST}")

    def path(self, manifest: EncoderManifest, ref: BlobRef) -> Path:
        return self._folder(manifest.name) / ref.sha256

    def verify(self, manifest: EncoderManifest) -> None:
        """Read all its files. Raises BadChecksum."""
        for path, problem in self.remove_damaged(manifest).items():
            raise BadChecksum(
                f"cannot use {path}: {problem}. Add the model again to repair it, or remove it: "
                f"coeld model rm {manifest.name}"
            )

    def remove_damaged(self, manifest: EncoderManifest) -> dict[Path, str]:
        """Read all its files, and return why each bad one cannot be used. Altered files are
        deleted if the store can be changed, so that the model is listed as damaged."""
        problems = {}
        for ref in manifest.files():
            path = self.path(manifest, ref)
            try:
                if not is_sound(path, ref.sha256):
                    problems[path] = "it is damaged"
                    with suppress(ModelError, OSError), self._store.lock():
                        path.unlink()
            except OSError as exc:
                problems[path] = exc.strerror or str(exc)
        return problems

    def stage(self, pieces: Iterable[bytes | memoryview]) -> BlobRef:
        """Write a file for `save`; the caller holds the lock. Raises DiskFull, OSError."""
        path, digest = self._store.partial / "encoder.tmp", hashlib.sha256()
        with path.open("wb") as file:
            for piece in pieces:
                self._store.require_free(len(piece))
                digest.update(piece)
                file.write(piece)
            file.flush()
            keep_crc32(path)
            os.fsync(file.fileno())
            ref = BlobRef(digest.hexdigest(), file.tell(), {})
        path.replace(self._staged(ref))
        return ref

    def save(self, manifest: EncoderManifest) -> None:
        """Install a model whose files are staged, in place of one of that name. Raises OSError."""
        self._folder(manifest.name).mkdir(parents=True, exist_ok=True)
        for ref in manifest.files():
            self._staged(ref).replace(self.path(manifest, ref))
        self.save_manifest(manifest)

    def save_manifest(self, manifest: EncoderManifest) -> None:
        """Install a model whose files are in its folder, and delete those of other versions; the
        caller holds the store's lock. Raises OSError."""
        folder = self._folder(manifest.name)
        folder.mkdir(parents=True, exist_ok=True)
        state_files.flush_directory(folder)
        manifest_files.write(folder / MANIFEST, manifest.to_json().encode())
        current = {self.path(manifest, ref) for ref in manifest.files()}
        for path in set(folder.iterdir()) - current - set(folder.glob(f"{MANIFEST}*")):
            path.unlink()

    def copy(self, manifest: EncoderManifest, name: str) -> None:
        """Install the same files under another name; the caller holds the store's lock. Raises
        OSError."""
        for ref in manifest.files():
            source, staged = self.path(manifest, ref), self._staged(ref)
            try:
                staged.hardlink_to(source)
            except PermissionError:  # FAT and exFAT have no hard links
                with source.open("rb") as file:
                    self.stage(iter(partial(file.read, COPY_BYTES), b""))
        self.save(msgspec.structs.replace(manifest, name=name))

    def remove(self, name: str) -> None:
        """Deletes a model. An engine that has it open keeps it. Raises UnknownModel, ModelError."""
        if name not in self.names():
            raise self._unknown(name)
        with self._store.lock():
            # The next change of the store clears what a crash leaves under this name.
            shutil.rmtree(self._folder(name).rename(self._store.partial / f"{name}.tmp"))

    def decline(self, name: str) -> None:
        """Notes that the daemon is not to copy this model back once it is removed. A damaged model,
        or one on a full disk, is removed without that."""
        with suppress(ModelError, OSError), self._store.lock():
            hashes = sorted({*self.declined(), self.manifest(name).hash})
            state_files.write(self._store.root / DECLINED, "\n".join(hashes).encode(), 0o644)

    def declined(self) -> list[str]:
        return state_files.read_words(self._store.root / DECLINED)

    def _folder(self, name: str) -> Path:
        return self._root / check_name(name)

    def _staged(self, ref: BlobRef) -> Path:
        return self._store.partial / f"{ref.sha256}.tmp"

    def _unknown(self, name: str) -> UnknownModel:
        return UnknownModel(
            f"no embedding model {name!r} is installed in {self._store.root} (installed: "
            f"{', '.join(self.names()) or 'none'}). `coeld model list` shows what can be added."
        )


def not_for_chat(name: str) -> BadRequest:
    return BadRequest(
        f"{name} is an embedding model or a reranker: it generates no text. Use it with "
        "/v1/embeddings or /v1/rerank, and see `coeld model list` for chat models.",
        "model",
    )


def _repair(name: str) -> str:
    return f"Remove the model and add it again: coeld model rm {name}"
