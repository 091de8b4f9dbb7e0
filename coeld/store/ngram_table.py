"""Describes a model's embedding table on disk: hashed n-grams (Qwen4), or per-layer embeddings.

Each token selects one row for each head (coeld.engine.model.ngrams.hashing). Per-layer embeddings
have a head for each layer and no hash: a token's rows follow each other. The table is large and is
read at random, so it is stored in pages that can be verified one by one:

    page   whole rows in a ggml type, zeros, and a little-endian crc32 of both, seeded with the
           page's number in the table
    part   a blob of consecutive pages; devices fetch and delete whole parts

Verifying all of it in advance would delay each start by minutes on a memory card.
"""

from typing import Annotated, Final

from msgspec import Meta

from coeld.sizing.facts import TableDemand
from coeld.store.fields import Count, Record, Size
from coeld.store.qwen4 import Ngrams
from coeld.store.shape import BlobRef, Shape
from coeld.wire.records import TABLE_PARTS_MAX

PAGE_BYTES: Final = 4096
"""Every disk can read this much directly, and a memory card reads it as fast as less."""
PAYLOAD_BYTES: Final = PAGE_BYTES - 4
PART_PAGES: Final = 1 << 14
"""An import writes parts of 64 MiB."""
HEADS_MAX: Final = 64
INT64_MAX: Final = (1 << 63) - 1


class NgramTable(Record, frozen=True, kw_only=True):
    """Holds the constants of the hash, and names the blobs of an imported table."""

    multipliers: tuple[Annotated[int, Meta(ge=1, le=INT64_MAX)], ...] = ()
    """There is one for the token, and one for each predecessor in the longest n-gram. Per-layer
    embeddings have none, and no `head_offsets`."""
    head_rows: Annotated[tuple[Count, ...], Meta(min_length=1, max_length=HEADS_MAX)]
    head_offsets: tuple[Size, ...] = ()
    """Each head has its own rows. The heads of bigrams come first, then those of trigrams."""
    eos_token: Size = 0
    """No n-gram reaches back beyond this token."""
    dim: Count
    """A row has this many values."""
    type: str
    """Names the ggml type of the rows, such as "IQ4_NL"."""
    row_bytes: Annotated[int, Meta(ge=1, le=PAYLOAD_BYTES)]
    part_pages: Count
    """All parts but the last have this many pages."""
    parts: Annotated[tuple[BlobRef, ...], Meta(max_length=TABLE_PARTS_MAX)]

    @property
    def heads(self) -> int:
        return len(self.head_rows)

    @property
    def rows(self) -> int:
        """Returns the number of rows that the hash can select. Padding after them is not stored."""
        if not self.multipliers:
            return sum(self.head_rows)
        return max(map(sum, zip(self.head_offsets, self.head_rows, strict=True)))

    @property
    def page_rows(self) -> int:
        return PAYLOAD_BYTES // self.row_bytes

    @property
    def part_rows(self) -> int:
        return self.part_pages * self.page_rows

    @property
    def token_bytes(self) -> int:
        """Returns the size of one token's rows."""
        return self.heads * self.row_bytes

    @property
    def bytes(self) -> int:
        return stored_bytes(self.rows, self.row_bytes)

    def blobs(self) -> list[BlobRef]:
        return list(self.parts)


def stored_bytes(rows: int, row_bytes: int) -> int:
    """Returns the size of a table on disk."""
    return -(-rows // (PAYLOAD_BYTES // row_bytes)) * PAGE_BYTES


def layer_table_demand(vocab: int, layers: int, row_bytes: int) -> TableDemand:
    """Describes per-layer embeddings for the planner."""
    pages = 1 + round((layers - 1) / (PAYLOAD_BYTES // row_bytes))
    return TableDemand(0, stored_bytes(vocab * layers, row_bytes), pages, 0)


def check_hash(table: NgramTable, ngrams: Ngrams, vocab: int) -> None:
    """Raises ValueError unless the table's constants agree with the model's shape."""
    own = len(table.multipliers), table.heads, len(table.head_offsets), table.dim, table.eos_token
    if own != (ngrams.size, ngrams.heads, ngrams.heads, ngrams.head_dim, ngrams.eos_token):
        raise ValueError("the n-gram table contradicts the model's configuration")
    if table.eos_token >= vocab:
        raise ValueError("the n-gram table's end-of-text token is not in the vocabulary")
    # transformers hashes in signed integers and llama.cpp in unsigned ones.
    if max(table.multipliers) * (vocab - 1) > INT64_MAX:
        raise ValueError("the n-gram table's multipliers overflow 63 bits")


def check_table(shape: Shape, table: NgramTable | None) -> None:
    """Raises ValueError unless this is the table that the shape needs, with all its parts."""
    if bool(table) != bool(shape.ngrams or shape.layer_embedding):
        raise ValueError("ngram_table: contradicts the rest")
    if table is None:
        return
    by_layer = (), (shape.vocab,) * shape.layers, shape.layer_embedding
    if shape.ngrams:
        check_hash(table, shape.ngrams, shape.vocab)
    elif (table.multipliers, table.head_rows, table.dim) != by_layer:
        raise ValueError("the per-layer embeddings contradict the model's shape")
    size = table.part_pages * PAGE_BYTES
    sizes = [min(size, table.bytes - at * size) for at in range(len(table.parts))]
    if [ref.bytes for ref in table.parts] != sizes or sum(sizes) != table.bytes or 0 in sizes:
        raise ValueError("the n-gram table's parts do not match its rows")
