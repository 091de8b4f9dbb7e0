"""Presents a GGUF file or a Hugging Face folder to the importer as one kind of object.

The files are untrusted: sizes are checked against the file, values must be finite, and nothing
pickled is loaded. Nothing is memory-mapped, so a file that is truncated while it is read causes an
error, not a bus error. `coeld.importing.families` interprets the configuration.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal, TypeVar

import numpy as np
from numpy.typing import NDArray

from coeld.errors import BadModelFile, ModelError
from coeld.importing.formats.files import LOCAL, Files
from coeld.importing.formats.vocabulary import Vocabulary
from coeld.importing.own_template import OwnTemplate

T = TypeVar("T")

Kind = Literal["gguf", "huggingface"]


@dataclass(frozen=True, slots=True)
class Tensor:
    """Locates a tensor in its file."""

    path: Path
    shape: tuple[int, ...]
    """The order is numpy's, with the last dimension contiguous. Every dimension is at least 1."""
    offset: int
    bytes: int
    decode: Callable[[NDArray[np.uint8]], NDArray[np.float32]]
    """Converts rows of bytes to floats."""
    type: str = ""
    """Names the ggml type of a GGUF tensor, such as "Q4_K"."""


class Checkpoint(ABC):
    """Holds the tensors of one file or several, with configuration and tokenizer."""

    kind: Kind
    config: Mapping[str, Any]
    """Holds GGUF's metadata, or the parsed config.json. It is untrusted: read it with `expect`."""
    source: str
    """Names the source for people: by its file or folder, or as "hf:ORG/NAME@COMMIT"."""
    licence: str
    """Is the licence that the source states, or "unknown"."""

    def __init__(self, files: Files = LOCAL) -> None:
        self._access = files
        self._consumed: dict[str, set[tuple[int, int]]] = {}
        """Records for each tensor the (offset, length) of the reads since the import began."""
        self._discarded: dict[str, int] = {}
        """This many leading bytes of these tensors will not be read again."""
        self.tensors: dict[str, Tensor] = {}
        self.bytes = 0
        """Gives the size of all files with tensors."""
        self.open_projector: Callable[[], Checkpoint | None] = lambda: None
        """Opens the mmproj file beside a GGUF file on the hub."""
        self.files: list[Path] = []
        """Lists all files that an import depends on."""
        self.neighbours: frozenset[str] = frozenset()
        """Names the files of its folder or repository. Those of subfolders contain a slash."""
        self.own_template: OwnTemplate | None = None
        """If set, the source's chat template is not read."""

    @abstractmethod
    def vocabulary(self, rows: int) -> Vocabulary | None:
        """Returns the tokenizer, or None if the source has none and the model can only be
        benchmarked.

        Every token id must be below the embedding's `rows`. Raises BadModelFile, UnsupportedModel.
        """

    def fingerprint(self) -> str:
        """Identifies everything that an import depends on, and marks the import's start. Names the
        journal of an interrupted import."""
        self._consumed.clear()
        self._discarded.clear()
        contents = "".join(f"{p.name}\0{self._access.identity(p)}\n" for p in sorted(self.files))
        return sha256(os.fsencode(contents)).hexdigest()

    def release(self, kept: Collection[str] = ()) -> None:
        """Lets the source free the tensors that were read in full, which are in the store now,
        except the `kept` ones."""
        read = {name: sum(size for _, size in reads) for name, reads in self._consumed.items()}
        left = [
            (tensor, self._discarded.get(name, 0))
            for name, tensor in self.tensors.items()
            if read.get(name, 0) < tensor.bytes or name in kept
        ]
        self._access.retain([(t.path, t.offset + done, t.bytes - done) for t, done in left])

    def discard_rows(self, name: str, stop: int) -> None:
        """Lets `release` free the rows before `stop`, of a tensor too large to be on disk twice."""
        tensor = self.tensors[name]
        self._discarded[name] = stop * tensor.bytes // tensor.shape[0]

    def verify(self) -> None:
        """Finishes the source before the manifest is saved. Downloads were verified before
        reading."""
        self._access.finish()

    def _add(self, path: Path, tensors: Mapping[str, Tensor]) -> None:
        """Registers a file and its tensors."""
        if twice := sorted(tensors.keys() & self.tensors.keys()):
            other = self.tensors[twice[0]].path.name
            raise unusable(path, "model", f"tensor {twice[0]!r} occurs twice, also in {other}")
        self.tensors |= tensors
        self.bytes += self._access.size(path)
        self.files.append(path)

    def read(self, name: str, start: int = 0, stop: int | None = None) -> NDArray[np.float32]:
        """Reads rows start..stop of the first dimension into a new float32 array.

        Reads no more from disk than those rows, so that one expert of (E, N, K) can be read alone.
        Raises BadModelFile, naming the tensor, when it does not exist, the file got shorter, or a
        value is not finite; ModelError when the file cannot be read.
        """
        data = self.read_bytes(name, start, stop)
        tensor = self.tensors[name]
        return finite(tensor.decode(data), name, tensor.path).reshape(-1, *tensor.shape[1:])

    def read_bytes(self, name: str, start: int = 0, stop: int | None = None) -> NDArray[np.uint8]:
        """Reads rows as they are encoded in the file, shaped (stop - start, bytes per row)."""
        if name not in self.tensors:
            raise BadModelFile(f"{self.source} has no tensor {name}: it is not a complete model.")
        tensor = self.tensors[name]
        count, *rest = tensor.shape
        rows = (count if stop is None else min(stop, count)) - start
        data = np.empty(rows * tensor.bytes // count, np.uint8)
        offset = tensor.offset + start * tensor.bytes // count
        self._consumed.setdefault(name, set()).add((offset, len(data)))
        try:
            got = self._access.read_into(tensor.path, offset, data.data)
        except OSError as exc:
            raise ModelError(f"cannot read {tensor.path}: {exc.strerror}.") from exc
        if got != len(data):
            raise BadModelFile(f"{tensor.path} became shorter while tensor {name} was read.")
        return data.reshape(rows, tensor.bytes // count) if rest else data[None]


def finite(values: NDArray[np.float32], name: str, source: object) -> NDArray[np.float32]:
    """Returns the values unchanged. Raises BadModelFile if one is infinite or NaN."""
    if not np.isfinite(values).all():
        raise BadModelFile(
            f"tensor {name} of {source} holds infinities or NaN: the file is damaged. Get it again."
        )
    return values


def unusable(source: object, kind: str, what: str) -> BadModelFile:
    return BadModelFile(
        f"{source} is not a usable {kind}: {what}. It is damaged, incomplete or something else; "
        "get it again. If somebody cut it into pieces, join all of them with cat."
    )


def expect(
    checkpoint: Checkpoint,
    key: str,
    kind: type[T],
    check: Callable[[T], bool],
    default: T | None = None,
) -> T:
    """Returns a configuration value of exactly the type `kind` that passes `check`.

    An absent or null key means `default`; without one, the key is required. Raises BadModelFile.
    """
    value = checkpoint.config.get(key)
    if value is None:
        value = default
    if type(value) is not kind or not check(value):
        raise impossible(checkpoint.source, key, value)
    return value


def impossible(source: str, key: str, value: object, why: str = "cannot be") -> BadModelFile:
    """Returns the error for an invalid value in a configuration."""
    shown = "nothing" if value is None else repr(str(value)[:80])
    return BadModelFile(
        f"{source} gives {key} as {shown}, which {why}. The file is damaged or made by a broken "
        "tool; get it again."
    )
