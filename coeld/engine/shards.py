"""What lots carry (coeld.shares), cut out of stored trunk layers bit for bit."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from coeld.engine.weights import Array, Cut
from coeld.ids import Lot
from coeld.shares import carriers
from coeld.store.manifest import Manifest
from coeld.store.shape import BlobRef, Shape, TensorRef, trunk_matrices

Matrices = tuple[tuple[str, int, int], tuple[str, int, int]]
"""(name, N, K) of the first and the last."""
Tensors = Mapping[str, Array]


class Carried(NamedTuple):
    """A shard of attention, or a slice of the shared expert."""

    attends: bool
    place: int
    """Among the layer's shards, or its experts."""
    matrices: Matrices
    cut: Cut


def carried_by(manifest: Manifest) -> dict[Lot, list[Carried]]:
    found: dict[Lot, list[Carried]] = {}
    for layer, source in enumerate(manifest.trunk):
        for make, count in (_shard, manifest.shards), (_shared_slice, manifest.shared_slices):
            for index, expert in enumerate(carriers(layer, manifest.shape.experts, count)):
                carried = make(manifest.shape, source, index, count)
                found.setdefault(Lot(layer, expert), []).append(carried)
    return found


def _shard(shape: Shape, source: BlobRef, index: int, count: int) -> Carried:
    """Its rows of queries, of keys and of values."""
    (_qkv, rows, hidden), (_o, _hidden, queries), *_ = trunk_matrices(shape)

    def first(name: str, whole: Tensors) -> Array:
        three = np.split(whole[name], [queries, (queries + rows) // 2])
        return np.concatenate([np.split(each, count)[index] for each in three])

    matrices = ("qkv", rows // count, hidden), ("o", hidden, queries // count)
    return Carried(True, index, matrices, _cut(source, matrices, index, count, first))


def _shared_slice(shape: Shape, source: BlobRef, index: int, count: int) -> Carried:
    """Its rows of gate and up, by turns as in every expert, under the name of the former."""

    def first(name: str, whole: Tensors) -> Array:
        both = [np.split(whole[each], count)[index] for each in (name, name.replace("gate", "up"))]
        return np.stack(both, 1).reshape(-1, *both[0].shape[1:])

    width = shape.shared_width // count
    matrices = ("shared_gate", 2 * width, shape.hidden), ("shared_down", shape.hidden, width)
    cut = _cut(source, matrices, index, count, first)
    return Carried(False, shape.experts + index, matrices, cut)


def _cut(
    source: BlobRef,
    matrices: Matrices,
    index: int,
    count: int,
    rows: Callable[[str, Tensors], Array],
) -> Cut:
    """Some `rows` of the first matrix, and its part of the columns of the last, whose bias is
    with the first part."""
    (first, height, _k), (last, _n, _k) = matrices
    tensors = {}
    for name, whole in source.tensors.items():
        if name.startswith(f"{first}."):
            sizes = height, *whole.shape[1:]
        elif name.startswith(f"{last}.") and (index == 0 or not name.endswith(".b")):
            sizes = tuple(n // count if axis == 1 else n for axis, n in enumerate(whole.shape))
        else:
            continue
        tensors[name] = TensorRef(whole.dtype, sizes, 0)

    def take(name: str, whole: Tensors) -> Array:
        if name.startswith(f"{first}."):
            return rows(name, whole)
        return whole[name] if name.endswith(".b") else np.split(whole[name], count, axis=1)[index]

    return Cut(BlobRef(f"{source.sha256}/{first}/{index}", 0, tensors), source, take)
