"""Finds a model's embedding table in a checkpoint, and streams it into the store part by part.

A GGUF file has Qwen4's table as one tensor and the hash's constants as metadata. A Hugging Face
folder has it in shards of consecutive rows, and the constants as tensors. Per-layer embeddings are
one tensor, each of whose rows becomes a row for each layer.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import gguf
import numpy as np
from msgspec import ValidationError, convert
from msgspec.structs import replace

from coeld.engine.model.ggml_rows import block_size, decode_blocks
from coeld.engine.model.ngram_rows import decode_rows
from coeld.engine.model.ngrams.hashing import row_ids
from coeld.engine.model.ngrams.reader import TableReader
from coeld.errors import BadChecksum, BadModelFile
from coeld.importing.families.drawing import Blueprint
from coeld.importing.formats import ggml_blocks
from coeld.importing.formats.checkpoint import Checkpoint, finite, unusable
from coeld.importing.journal import Journal
from coeld.importing.progress import Progress
from coeld.importing.quantize.precision import DEFAULT_BITS, Precision
from coeld.store import ngram_table
from coeld.store.checksums import crc32
from coeld.store.ngram_table import PAGE_BYTES, PAYLOAD_BYTES, NgramTable, check_hash
from coeld.store.qwen4 import Ngrams
from coeld.store.store import Store
from coeld.store.tiles import Bytes, Floats

ROWS: Final = re.compile(
    r"per_layer_token_embd\.weight|.*\.ple_embedding\.ngram_embedding\.(?:shard_(\d+)\.)?weight"
)
CONSTANTS: Final = {
    "multipliers": ("layer_multipliers", "layer_multipliers"),
    "head_rows": ("ngram_heads_vocab_sizes", "head_vocab_sizes"),
    "head_offsets": ("ngram_heads_offsets", "head_offsets"),
}
"""Names the fields of NgramTable in Hugging Face folders and in GGUF files."""
STEP_PAGES: Final = 256
"""The rows of this many pages are converted at once: 7 MB as float32."""


class NgramImport:
    """Imports a table. It reads no rows until `run`. Raises BadModelFile."""

    def __init__(
        self,
        source: Checkpoint,
        shards: Sequence[str],
        fields: dict[str, Any],
        precision: Precision,
        check: Callable[[NgramTable], None] = lambda _table: None,
    ) -> None:
        """`shards` name the tensors with the rows, and `fields` are those of NgramTable that the
        source decides. `check` may raise ValueError."""
        self._source, self._shards, dim = source, shards, fields["dim"]
        self._split: int = source.tensors[shards[0]].shape[1] // dim
        """A row of the source has this many rows of the table."""
        self._kept = source.tensors[shards[0]].type
        self._type = _stored_type(self._kept, dim, precision)
        stored = {
            "type": self._type,
            "row_bytes": _row_bytes(self._type, dim),
            "part_pages": self._aligned(ngram_table.PART_PAGES),
            "parts": (),
        }
        try:
            self._table = table = convert(fields | stored, NgramTable)
            check(table)
        except (ValidationError, ValueError) as exc:
            what = "n-gram hash" if "multipliers" in fields else "embedding table"
            raise unusable(source.source, "model", f"its {what} is invalid ({exc})") from exc
        rows = self._split * sum(source.tensors[name].shape[0] for name in shards)
        if rows < table.rows:
            what = f"its n-gram table has {rows} rows, and its hash needs {table.rows}"
            raise unusable(source.source, "model", what)
        self.source_bytes = sum(source.tensors[name].bytes for name in shards)
        self.installed_bytes = table.bytes
        widths = {"Q8_0": 8, "Q4_0": 4}
        self.rounded_bits = 0 if self._type == self._kept else widths.get(self._type, 0)
        """The rows are rounded to this width. It is 0 if they keep their values."""

    def run(self, store: Store, journal: Journal, progress: Progress) -> NgramTable:
        """Write the parts that the journal lacks. The caller holds the store's lock. Raises
        ModelError."""
        table, parts = self._table, []
        for number, first in enumerate(range(0, table.rows, table.part_rows)):
            progress(number * table.part_pages * PAGE_BYTES, table.bytes, "embedding table")
            name, stop = f"n-gram table {number}", min(first + table.part_rows, table.rows)
            if name not in journal.parts:
                journal.record(name, [store.put(self._part(first, stop).reshape(-1).data)])
                for shard, _start, end in self._ranges(first, stop):
                    self._source.discard_rows(shard, end)
                self._source.release()
            parts += journal.parts[name]
        return replace(table, parts=tuple(parts))

    def embeddings(self, tokens: Sequence[int]) -> Floats:
        """Return the n-gram embeddings of a text from the source. Raises ModelError."""
        ids = row_ids(self._table, (), tokens)[:, :: self._split]
        distinct, places = np.unique(ids, return_inverse=True)
        ranges = (next(self._ranges(at, at + self._split)) for at in distinct.tolist())
        rows = [self._source.read(*each) for each in ranges]
        return np.concatenate(rows)[places].reshape(len(tokens), -1)

    def _part(self, first: int, stop: int) -> Bytes:
        """Return the pages that hold these rows."""
        page_rows, row_bytes = self._table.page_rows, self._table.row_bytes
        pages = np.zeros((-(-(stop - first) // page_rows), PAGE_BYTES), np.uint8)
        strides = PAGE_BYTES, row_bytes, 1
        places: Bytes = np.ndarray((len(pages), page_rows, row_bytes), "u1", pages, strides=strides)
        step = self._aligned(STEP_PAGES) * page_rows
        for start in range(first, stop, step):
            end = min(start + step, stop)
            rows = np.concatenate([self._rows(*each) for each in self._ranges(start, end)])
            rows = rows.reshape(-1, row_bytes)
            places[np.divmod(np.arange(start - first, end - first), page_rows)] = rows
        numbered = enumerate(pages[:, :PAYLOAD_BYTES], first // page_rows)
        pages[:, PAYLOAD_BYTES:].view("<u4")[:, 0] = [crc32(page.data, n) for n, page in numbered]
        return pages

    def _aligned(self, pages: int) -> int:
        """Return about so many pages, which hold whole rows of the source."""
        return max(1, pages // self._split) * self._split

    def _ranges(self, first: int, stop: int) -> Iterator[tuple[str, int, int]]:
        """Yield the shards that hold these rows of the table, each with its own first and stop."""
        first, stop = first // self._split, stop // self._split
        for name in self._shards:
            count = self._source.tensors[name].shape[0]
            if first < count and stop > 0:
                yield name, max(0, first), min(count, stop)
            first, stop = first - count, stop - count

    def _rows(self, name: str, first: int, stop: int) -> Bytes:
        """Return rows of a shard in the stored type. Raises BadModelFile."""
        source, kind = self._source, self._type
        if kind == self._kept:
            rows = source.read_bytes(name, first, stop)
        else:
            with np.errstate(over="ignore"):  # a scale that overflows is found below
                values = source.read(name, first, stop).reshape(1, -1)
                rows = gguf.quants.quantize(values, gguf.GGMLQuantizationType[kind]).view(np.uint8)
        if kind not in ggml_blocks.PARSERS:
            finite(decode_blocks(kind, rows.reshape(1, -1)), name, source.source)
            return rows.reshape(stop - first, -1)
        try:
            ggml_blocks.parse(kind, rows)
        except OverflowError:
            raise unusable(source.source, "model", f"{name} has an infinite scale") from None
        return rows.reshape(stop - first, -1)


def ngram_import(plan: Blueprint, precision: Precision) -> NgramImport | None:
    """Return the import of a model's table, or None if it has none. Raises BadModelFile."""
    source, shape = plan.checkpoint, plan.shape
    if plan.layer_table:
        fields = {"head_rows": (shape.vocab,) * shape.layers, "dim": shape.layer_embedding}
        return NgramImport(source, [plan.layer_table.name], fields, precision)
    return hashed_import(source, shape.ngrams, shape.vocab, precision) if shape.ngrams else None


def hashed_import(
    source: Checkpoint, ngrams: Ngrams, vocab: int, precision: Precision
) -> NgramImport:
    """Return the import of a table of n-grams. Raises BadModelFile."""
    shards = _shards(source, ngrams.head_dim)
    fields = {field: _constant(source, *names) for field, names in CONSTANTS.items()}
    fields |= {"eos_token": ngrams.eos_token, "dim": ngrams.head_dim}
    return NgramImport(source, shards, fields, precision, lambda t: check_hash(t, ngrams, vocab))


def stored_embeddings(table: NgramTable, store: Store, tokens: Sequence[int]) -> Floats:
    """Return the n-gram embeddings of a text from an imported table, whose source may have been
    freed. Raises BadChecksum."""
    ids = row_ids(table, (), tokens).reshape(-1)
    rows, found = TableReader(table, store).read(ids)
    if not found.all():
        raise BadChecksum(store.damage_message([table.parts[ids[~found][0] // table.part_rows]]))
    return decode_rows(table, rows.tobytes())


def _shards(source: Checkpoint, dim: int) -> list[str]:
    """Return the tensors that hold the rows, in order."""
    found = sorted((int(m[1] or 0), m[0]) for m in map(ROWS.fullmatch, source.tensors) if m)
    if not found and source.kind == "gguf":
        raise BadModelFile(
            f"{source.source} has no tensor per_layer_token_embd.weight: its n-gram table is in "
            "another file. Put that file, ple-*.gguf, into the same folder."
        )
    if not found or [number for number, _name in found] != list(range(len(found))):
        raise unusable(source.source, "model", "shards of its n-gram table are missing")
    for _number, name in found:
        if (shape := source.tensors[name].shape)[1:] != (dim,):
            raise unusable(
                source.source, "model", f"{name} has the shape {shape}, not rows of {dim}"
            )
    return [name for _number, name in found]


def is_table_tensor(name: str) -> bool:
    """Whether the import of an n-gram table reads this tensor."""
    constants = tuple(f".ple_embedding.{tensor}" for tensor, _ in CONSTANTS.values())
    return bool(ROWS.fullmatch(name)) or name.endswith(constants)


def _constant(source: Checkpoint, tensor: str, key: str) -> Any:
    """Return a list of integers. They have up to 63 bits, and must never pass through floats."""
    if source.kind == "gguf":
        return source.config.get(f"{source.config.get('general.architecture')}.ple.{key}")
    names = [name for name in source.tensors if name.endswith(f".ple_embedding.{tensor}")]
    found = source.tensors[names[0]] if len(names) == 1 else None
    if found is None or found.shape[0] > ngram_table.HEADS_MAX or found.bytes != 8 * found.shape[0]:
        raise unusable(source.source, "model", f"it has no list of 64-bit integers {tensor}")
    return source.read_bytes(names[0]).view("<i8").reshape(-1).tolist()


def _stored_type(kept: str, dim: int, precision: Precision) -> str:
    """A GGUF file's rows keep their type, unless fewer bits are asked for. Others get 32 or 8 bits
    like the experts, and 4 if the experts have fewer than 8."""
    bits = precision.bits or DEFAULT_BITS
    wanted = "F32" if bits == 32 or dim % 32 else "Q8_0" if bits == 8 else "Q4_0"
    if kept and dim % block_size(kept)[0]:
        return wanted
    if kept and (precision.bits is None or _row_bytes(kept, dim) <= _row_bytes(wanted, dim)):
        return kept
    return wanted


def _row_bytes(kind: str, dim: int) -> int:
    block, block_bytes = block_size(kind)
    return dim // block * block_bytes
