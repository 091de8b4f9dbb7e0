"""Decodes rows of a model's embedding table. They are read and sent as stored, in a ggml type."""

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.model.ggml_rows import decode_blocks
from coeld.engine.model.ngrams.reader import Encoded
from coeld.errors import BadModelFile
from coeld.store.manifest import Manifest
from coeld.store.ngram_table import NgramTable


def decode_rows(table: NgramTable, data: bytes) -> Rows:
    """Return the n-gram embeddings (tokens, heads * dim) of the tokens whose rows are given."""
    values = decode_blocks(table.type, np.frombuffer(data, np.uint8))
    return values.reshape(len(data) // table.token_bytes, table.heads * table.dim)


def layer_inputs(manifest: Manifest, stored: Encoded, layers: range) -> Rows | None:
    """Decode what these layers read of some tokens' rows (tokens, token_bytes), if anything."""
    table, ngrams = manifest.ngram_table, manifest.shape.ngrams
    if table is None or (ngrams and ngrams.layer not in layers):
        return None
    if not ngrams:
        stored = stored[:, layers.start * table.row_bytes : layers.stop * table.row_bytes]
    return decode_blocks(table.type, np.ascontiguousarray(stored))


def check_type(table: NgramTable) -> None:
    """Raises BadModelFile unless the table's rows can be decoded."""
    try:
        decode_rows(table, bytes(table.token_bytes))
    except (KeyError, ValueError, NotImplementedError) as exc:
        raise BadModelFile(
            f"the rows of the model's embedding table, {table.dim} values of type {table.type} in "
            f"{table.row_bytes} bytes, cannot be decoded. Remove the model and add it again."
        ) from exc
