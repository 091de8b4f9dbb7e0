"""Shards of attention (coeld.shares), cut out of a stored trunk layer bit for bit."""

from functools import partial

import numpy as np

from coeld.engine.weights import Array, Cut
from coeld.store.manifest import Manifest
from coeld.store.shape import ALIGN, SHARDED, BlobRef, Shape, TensorRef, trunk_matrices


def shard_matrices(shape: Shape, shards: int) -> tuple[tuple[str, int, int], ...]:
    """(name, N, K) of the matrices of one."""
    (_qkv, rows, hidden), (_o, _hidden, columns), *_ = trunk_matrices(shape)
    return ("qkv", rows // shards, hidden), ("o", hidden, columns // shards)


def shard_of(manifest: Manifest, layer: int, shard: int) -> Cut:
    """Its rows of `qkv` and its columns of `o`, whose bias the first shard has."""
    source, tensors, size = manifest.trunk[layer], {}, 0
    for name, whole in source.tensors.items():
        if name.startswith(SHARDED) and (name != "o.b" or shard == 0):
            axis = 0 if name.startswith("qkv.") else 1
            sizes = (n // manifest.shards if at == axis else n for at, n in enumerate(whole.shape))
            tensors[name] = TensorRef(whole.dtype, tuple(sizes), size)
            size += -(-tensors[name].bytes // ALIGN) * ALIGN
    ref = BlobRef(f"{source.sha256}/{shard}", size, tensors)
    return Cut(ref, source, partial(_cut, manifest.shape, manifest.shards, shard))


def _cut(shape: Shape, shards: int, shard: int, name: str, whole: Array) -> Array:
    if name.startswith("o."):
        return whole if name == "o.b" else np.split(whole, shards, axis=1)[shard]
    queries, keys = shape.heads * shape.head_dim, shape.kv_heads * shape.head_dim
    three = np.split(whole, [queries, queries + keys])
    return np.concatenate([np.split(rows, shards)[shard] for rows in three])
