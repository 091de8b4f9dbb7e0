"""Counts how many bytes each part of a model has, and how many of them a token reads.

Decode is a race against memory: every token reads the whole trunk, one row of the embedding and
the experts its router chose. So bytes per token, times tokens per second, against what the memory
can deliver, says how good an engine is, whatever the machine.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef, expert_matrices, form_name, tensor_bytes


@dataclass(frozen=True, slots=True)
class BlobTotals:
    """Sums up one kind of blob."""

    name: str
    blobs: int
    bytes: int
    read_bytes: int
    """A decoded token reads this much on average, if all routed experts are chosen equally
    often."""


def footprint(manifest: Manifest) -> list[BlobTotals]:
    """Returns the parts of a model: embedding, head, trunk layers, the experts of each width, and
    the n-gram table."""
    shape = manifest.shape
    parts = [_part("head and embedding" if manifest.tied else "head", [manifest.head])]
    if not manifest.tied:
        parts.insert(0, _part("embedding", [manifest.embedding], Fraction(1, shape.vocab)))
    parts.append(_part("trunk layers", manifest.trunk))
    widths: dict[str, list[BlobRef]] = defaultdict(list)
    for layer in range(shape.dense_layers, shape.layers):
        for ref in manifest.experts[layer]:
            matrices = expert_matrices(shape.of_layer(layer), ref.tiled)
            widths[" and ".join(sorted({form_name(ref, *each) for each in matrices}))].append(ref)
    used = Fraction(shape.top_k, shape.experts)
    parts += [_part(f"experts, {name}", widths[name], used) for name in sorted(widths)]
    if table := manifest.ngram_table:
        name = f"embedding table on disk, {table.type}"
        parts.append(BlobTotals(name, len(table.parts), table.bytes, table.token_bytes))
    return parts


def _part(name: str, refs: Sequence[BlobRef], read: Fraction = Fraction(1)) -> BlobTotals:
    size = sum(map(tensor_bytes, refs))
    return BlobTotals(name, len(refs), size, int(size * read))


def token_bytes(manifest: Manifest, cached_tokens: int) -> int:
    """Returns the bytes that one token of decode reads, with so many tokens in its KV cache."""
    cache = manifest.cached_token_bytes * cached_tokens
    return cache + manifest.state_bytes + sum(part.read_bytes for part in footprint(manifest))
