"""Reads the metadata and tensors of an untrusted GGUF file.

The header is walked here, with every length checked against the file before it is believed, because
the `gguf` package's reader trusts them (a damaged count makes it loop or raise anything) and takes
seconds to build an array object per token. The package's tables and dequantisation are used.
Nothing is memory-mapped: a file cut short while it is read is an error, not a bus error.

Format: https://github.com/ggml-org/ggml/blob/master/docs/gguf.md, versions 2 and 3, little-endian.
"""

import re
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import prod
from pathlib import Path
from typing import Any, Final, NoReturn

import gguf
import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.ggml_rows import SMALL_TYPES, block_size, decode_blocks
from coeld.errors import BadModelFile, UnsupportedModel
from coeld.importing.families import blueprint
from coeld.importing.formats.checkpoint import Checkpoint, Kind, Tensor, expect, unusable
from coeld.importing.formats.files import LOCAL, Files
from coeld.importing.formats.ggml_types import NAMES, Q2_0
from coeld.importing.formats.gguf_vocabulary import read_vocabulary
from coeld.importing.formats.ollama_gguf import translate_header
from coeld.importing.formats.vocabulary import Vocabulary

Type = gguf.GGMLQuantizationType
SUPPORTED_TYPES: Final = (Type.F32, Type.F16, *gguf.quants._type_traits)
"""Lists every type that the installed `gguf` package decodes."""
BLOCKS: Final[dict[str, tuple[int, int]]] = {
    **{kind.name: gguf.GGML_QUANT_SIZES[kind] for kind in SUPPORTED_TYPES},
    **{name: block_size(name) for name in SMALL_TYPES},
}
"""Gives the weights and bytes of a block, for every type that can be imported."""
ROTATED: Final = "prism.hadamard.version"
"""This key marks weights that need a Hadamard transform of their inputs, as in Bonsai 2."""
VERSIONS: Final = (2, 3)
# These limits on untrusted headers are far above what real ones have.
KEYS_MAX: Final = 10_000
TENSORS_MAX: Final = 100_000
DIMENSIONS_MAX: Final = 4
NAME_BYTES_MAX: Final = 1024
ALIGNMENTS: Final = {1 << bit for bit in range(21)}
ARRAY_MAX: Final = 4_000_000
PART_NAME: Final = re.compile(r"(.+)-([0-9]{5})-of-([0-9]{5})\.gguf")
"""Matches llama.cpp's names for the parts of a split file."""
TABLE: Final = "per_layer_token_embd.weight"
TABLE_FILE: Final = re.compile(r"(^|/|(?<!no)-)ple[-.][^/]*(?<=\.)gguf$", re.IGNORECASE)
"""Matches llama.cpp's names for a file with only the n-gram table: ple-NAME.gguf, NAME-ple.gguf."""
TABLE_KEYS: Final = ("general.name", ".ple.layer_multipliers", ".ple.head_vocab_sizes")
"""A table's file must agree with its model's on the keys that end like these."""

SCALARS: Final = dict(enumerate("BbHhIif?")) | dict(enumerate("Qqd", 10))
"""Maps metadata value types to struct codes."""
STRING: Final = 8
ARRAY: Final = 9


class GgufFile(Checkpoint):
    """Opens a GGUF file. `config` values are int, float, bool, str, or lists."""

    kind: Kind = "gguf"

    def __init__(
        self, path: Path, files: Files = LOCAL, tables: Callable[[], Iterable[Path]] | None = None
    ) -> None:
        """`path` names the file, or any of its parts. If the model lacks its n-gram table, `tables`
        lists the files that may hold it; by default, those in the same folder.

        Raises BadModelFile or UnsupportedModel; OSError when the file cannot be opened.
        """
        super().__init__(files)
        parts = [_Header(path, files)]
        if parts[0].metadata.get("split.count", 1) not in (0, 1):  # 0: llama-gguf-split merged it
            parts = _all_parts(parts[0], files)
        for part in parts:
            self._add(part.path, part.tensors)
        self.config, self.source = parts[0].metadata, parts[0].path.name
        translate_header(self)
        self.licence = expect(self, "general.license", str, lambda _: True, "unknown")
        if ROTATED in self.config and any(t.type in SMALL_TYPES for t in self.tensors.values()):
            raise UnsupportedModel(
                f"{self.source} has weights that need a Hadamard transform ({ROTATED}), which "
                "coeld does not compute: its answers would be nonsense. Use another model."
            )
        if self.config.get(f"{self.config.get('general.architecture')}.ple.layers"):
            if self.tensors.keys() == {TABLE}:
                raise BadModelFile(
                    f"{self.source} holds only an n-gram table. Name the model's other file: the "
                    "table is found beside it."
                )
            if TABLE not in self.tensors:
                found = _table_of(parts[0], tables() if tables else _tables_beside(path), files)
                self._add(found.path, found.tensors)
        for name, tensor in self.tensors.items():
            if tensor.type not in BLOCKS:
                if self.config.get("general.architecture") not in (None, "clip"):
                    with suppress(BadModelFile):
                        blueprint(self)  # another type does not help a model that is unsupported
                _refuse_type(name, tensor.path, tensor.type)

    def vocabulary(self, rows: int) -> Vocabulary | None:
        return read_vocabulary(self, rows, self.own_template)


def _all_parts(found: "_Header", files: Files) -> "list[_Header]":
    """Returns the headers of all parts of a split file, in order."""
    name, count = PART_NAME.fullmatch(found.path.name), found.metadata["split.count"]
    if name is None or type(count) is not int or int(name[3]) != count:
        found.bad(
            f"it is one of {str(count)[:20]} parts, but is not called NAME-00001-of-NNNNN.gguf"
        )
    parts = []
    for number in range(count):
        path = found.path.with_name(f"{name[1]}-{number + 1:05}-of-{count:05}.gguf")
        if not files.exists(path):
            raise BadModelFile(
                f"{path.name} is missing: {found.path.name} is one of {count} parts, and the "
                "model needs all of them, in one folder."
            )
        part = _Header(path, files)
        stated = tuple(part.metadata.get(key) for key in ("split.no", "split.count"))
        if stated != (number, count):
            part.bad(f"it is called part {number + 1} of {count}, and says {stated}")
        parts.append(part)
    return parts


def _tables_beside(path: Path) -> list[Path]:
    return [other for other in path.parent.iterdir() if TABLE_FILE.search(other.name)]


def _table_of(model: "_Header", candidates: Iterable[Path], files: Files) -> "_Header":
    """Returns the header of the model's table file. Of several quantizations, that is the one which
    is named like the model, or else the smallest. Raises BadModelFile."""
    twin = PART_NAME.sub(r"\1.gguf", model.path.name).replace("no-ple", "ple")
    keys = [key for key in model.metadata if key.endswith(TABLE_KEYS)]
    paths = sorted(candidates, key=lambda path: (path.name != twin, files.size(path), path))
    for path in paths:
        found = _Header(path, files)
        same = all(found.metadata.get(key) in (None, model.metadata[key]) for key in keys)
        if same and found.tensors.keys() == {TABLE}:
            return found
    others = f" Not of this model: {', '.join(path.name for path in paths)}." if paths else ""
    raise BadModelFile(
        f"{model.path.name} was converted without its n-gram table, which the model needs. Put the "
        f"table's file in the same folder, as ple-NAME.gguf or NAME-ple.gguf.{others}"
    )


class _Header:
    """Parses a file's header in one pass."""

    def __init__(self, path: Path, files: Files) -> None:
        self.path, self._bytes, self._at = path, files.size(path), 0
        self.metadata: dict[str, Any] = {}
        with files.open(path) as self._file:
            tensor_count, key_count = self._start()
            for _ in range(key_count):
                self._key()
            self.tensors = self._placed([self._tensor() for _ in range(tensor_count)])

    def bad(self, what: str) -> NoReturn:
        raise unusable(self.path, "GGUF file", what)

    def _start(self) -> tuple[int, int]:
        if self._bytes < 24 or self._take(4) != b"GGUF":
            self.bad("it lacks the GGUF magic bytes")
        version, tensors, keys = self._unpack("<IQQ")
        if version not in VERSIONS:
            raise UnsupportedModel(
                f"{self.path} is a GGUF file of version {version}. coeld reads 2 and 3, "
                "little-endian."
            )
        if tensors > TENSORS_MAX or keys > KEYS_MAX:
            self.bad(f"it claims {tensors} tensors and {keys} keys")
        return tensors, keys

    def _take(self, count: int) -> bytes:
        data = self._file.read(count) if count <= self._bytes - self._at else b""
        if len(data) != count:
            self.bad(f"it ends in the middle of its header, at byte {self._bytes}")
        self._at += count
        return data

    def _unpack(self, code: str) -> tuple[Any, ...]:
        return struct.unpack(code, self._take(struct.calcsize(code)))

    def _text(self, limit: int | None = None) -> str:
        return self._texts(1, limit)[0]

    def _texts(self, count: int, limit: int | None = None) -> list[str]:
        """A vocabulary has up to 800,000 texts, so each is read with the next one's length."""
        texts, data = [], self._take(8 * min(count, 1))
        try:
            for left in reversed(range(count)):
                length = int.from_bytes(data[-8:], "little")
                if limit is not None and length > limit:
                    self.bad(f"it has a name of {length} bytes")
                data = self._take(length + 8 if left else length)
                texts.append(data[:length].decode())
        except UnicodeDecodeError:
            self.bad("a text in it is not UTF-8")
        return texts

    def _key(self) -> None:
        name = self._text(NAME_BYTES_MAX)
        if name in self.metadata:
            self.bad(f"the key {name!r} occurs twice")
        (kind,) = self._unpack("<I")
        self.metadata[name] = self._array() if kind == ARRAY else self._values(kind, 1)[0]

    def _array(self) -> list[Any]:
        kind, count = self._unpack("<IQ")
        if count > min(ARRAY_MAX, self._bytes - self._at):
            self.bad(f"it claims an array of {count} values")
        return self._values(kind, count)

    def _values(self, kind: int, count: int) -> list[Any]:
        if kind == STRING:
            return self._texts(count)
        if kind not in SCALARS:
            self.bad(f"it has a value of the unknown type {kind}")
        return list(self._unpack(f"<{count}{SCALARS[kind]}"))

    def _tensor(self) -> tuple[str, tuple[int, ...], int, int]:
        name = self._text(NAME_BYTES_MAX)
        (dimensions,) = self._unpack("<I")
        if not 1 <= dimensions <= DIMENSIONS_MAX:
            self.bad(f"tensor {name!r} has {dimensions} dimensions")
        shape = self._unpack(f"<{dimensions}Q")[::-1]
        kind, offset = self._unpack("<IQ")
        return name, shape, kind, offset

    def _placed(self, found: list[tuple[str, tuple[int, ...], int, int]]) -> dict[str, Tensor]:
        alignment = self.metadata.get("general.alignment", 32)
        if type(alignment) is not int or alignment not in ALIGNMENTS:
            self.bad(f"its alignment is {alignment!r}")
        data = -(-self._at // alignment) * alignment
        free_from, tensors = data, dict[str, Tensor]()
        found = sorted(found, key=lambda tensor: tensor[3])
        older = _has_older_q2_0(found, self._bytes - data, alignment)
        names = NAMES | {Q2_0: "Q2_0_G128"} if older else NAMES
        for name, shape, kind, offset in found:
            tensor = self._sized(name, shape, names.get(kind, f"number {kind}"), data + offset)
            if name in tensors:
                self.bad(f"tensor {name!r} occurs twice")
            if offset % alignment or tensor.offset < free_from:
                self.bad(f"tensor {name!r} is misplaced")
            free_from = tensor.offset + tensor.bytes
            if free_from > self._bytes:
                self.bad(
                    f"tensor {name!r} would end at byte {free_from}, the file ends at {self._bytes}"
                )
            tensors[name] = tensor
        return tensors

    def _sized(self, name: str, shape: tuple[int, ...], kind: str, offset: int) -> Tensor:
        if min(shape) < 1 or (kind in BLOCKS and shape[-1] % BLOCKS[kind][0]):
            self.bad(f"tensor {name!r} has the shape {shape}")
        if kind not in BLOCKS:  # GgufFile refuses it, once it has all parts
            path = self.path
            return Tensor(path, shape, offset, 0, lambda _: _refuse_type(name, path, kind), kind)
        decode = partial(_floats, kind=kind)
        return Tensor(self.path, shape, offset, _size(shape, kind), decode, kind)


def _refuse_type(name: str, path: Path, kind: str) -> NoReturn:
    raise UnsupportedModel(
        f"tensor {name!r} of {path} has the type {kind}, which coeld cannot read. It "
        f"imports {', '.join(BLOCKS)}. Use a file of this model in one of these types."
    )


def _size(shape: tuple[int, ...], kind: str) -> int:
    block, block_bytes = BLOCKS[kind]
    return prod(shape) // block * block_bytes


def _has_older_q2_0(
    tensors: list[tuple[str, tuple[int, ...], int, int]], data_bytes: int, alignment: int
) -> bool:
    """Returns whether Q2_0's number means blocks of 128 weights. Only the room that the tensors
    have shows it. They are sorted by offset."""
    ends = [*(offset for *_, offset in tensors[1:]), data_bytes]
    rooms = [
        (shape, end - offset)
        for (_name, shape, kind, offset), end in zip(tensors, ends, strict=False)
        if kind == Q2_0
    ]
    return any(room < _size(shape, "Q2_0") for shape, room in rooms) and all(
        0 <= room - _size(shape, "Q2_0_G128") < alignment for shape, room in rooms
    )


def _floats(rows: NDArray[np.uint8], kind: str) -> NDArray[np.float32]:
    with np.errstate(all="ignore"):  # the caller checks the values
        return decode_blocks(kind, rows)
