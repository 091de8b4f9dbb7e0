"""Small n-gram tables of several parts: alone in a checkpoint, or in a tiny Qwen4."""

from pathlib import Path
from unittest.mock import patch

import gguf
import numpy as np

from coeld.engine.model.ngram_rows import decode_rows
from coeld.engine.model.ngrams.reader import TableReader
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.importer import Precision
from coeld.importing.journal import Journal
from coeld.importing.ngram_import import hashed_import
from coeld.store import ngram_table
from coeld.store.manifest import Manifest
from coeld.store.ngram_table import NgramTable
from coeld.store.qwen4 import Ngrams
from coeld.store.store import Store
from lab.models.importing import import_file, linked, quiet
from lab.models.tiny_hybrids import write_hybrid

Type = gguf.GGMLQuantizationType
VOCAB, ROWS, STORED_ROWS, DIM = 248_320, 890, 896, 128
NGRAMS = Ngrams(layer=1, size=3, heads=4, head_dim=DIM, taps=4, eos_token=7)
CONSTANTS = {
    "layer_multipliers": [23703573157769, 20109073645365, 8052911324071],
    "head_vocab_sizes": [211, 223, 227, 229],
    "head_offsets": [0, 211, 434, 661],
}


def small_parts():
    return patch.object(ngram_table, "PART_PAGES", 3)


def random_rows(kind: Type) -> np.ndarray:
    """Returns rows as GGUF encodes them. Bytes below 64 make finite floats of every width."""
    block, size = gguf.GGML_QUANT_SIZES[kind]
    return np.random.default_rng(0).integers(0, 64, (STORED_ROWS, DIM // block * size), np.uint8)


def gguf_table(path: Path, kind: Type, rows: np.ndarray, **constants: list[int]) -> GgufFile:
    writer = gguf.GGUFWriter(path, "qwen4exp")
    for key, values in (CONSTANTS | constants).items():
        kinds = gguf.GGUFValueType.ARRAY, gguf.GGUFValueType.UINT64
        writer.add_key_value(f"qwen4exp.ple.{key}", values, *kinds)
    writer.add_tensor("per_layer_token_embd.weight", rows, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return GgufFile(path)


def import_table(store: Store, source: Checkpoint, bits=None, progress=quiet) -> NgramTable:
    with small_parts(), store.lock():
        table = hashed_import(source, NGRAMS, VOCAB, Precision(bits))
        return table.run(store, Journal(store, "key"), progress)


def all_values(table: NgramTable, store: Store) -> np.ndarray:
    """Reads and decodes the first rows, as far as they make whole tokens."""
    rows, found = TableReader(table, store).read(np.arange(table.rows // table.heads * table.heads))
    assert found.all()
    return decode_rows(table, rows.tobytes()).reshape(-1, table.dim)


def tiny_qwen4(folder: Path) -> tuple[Store, Manifest]:
    """Imports the tiny Qwen4 with a table of several parts."""
    store, source = Store(folder / "store"), write_hybrid(folder / "source", "qwen4_moe")
    with small_parts():
        return store, import_file(store, source, "qwen4", precision=Precision(32))


def with_parts(store: Store, table: NgramTable, root: Path, parts) -> Store:
    """Returns a copy of the store that has only these parts of the table."""
    own = linked(store, root)
    own.delete(ref.sha256 for at, ref in enumerate(table.parts) if at not in parts)
    return own
