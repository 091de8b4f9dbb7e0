"""What lots carry (coeld.common.shares), cut out of stored trunk layers bit for bit."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from coeld.common.ids import Lot
from coeld.common.shares import carriers
from coeld.common.store.layouts import TILE_ROWS
from coeld.common.store.manifest import Manifest
from coeld.common.store.shape import BlobRef, Shape, trunk_matrices
from coeld.engine.model.weights import Array, Cut

Matrices = tuple[tuple[str, int, int], ...]
"""(name, N, K) of the input projections, then of the output projection."""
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
    if source.tiled:
        return Carried(True, index, *_tiled(source, trunk_matrices(shape, True)[:4], index, count))
    (_qkv, rows, hidden), (_o, _hidden, queries), *_ = trunk_matrices(shape)

    def first(name: str, whole: Tensors) -> Array:
        three = np.split(whole[name], [queries, (queries + rows) // 2])
        return np.concatenate([np.split(each, count)[index] for each in three])

    matrices = ("qkv", rows // count, hidden), ("o", hidden, queries // count)
    return Carried(True, index, matrices, _cut(source, matrices, index, count, first))


def _shared_slice(shape: Shape, source: BlobRef, index: int, count: int) -> Carried:
    """Its rows of gate and up, by turns as in every expert, under the name of the former."""
    if source.tiled:
        part = _tiled(source, trunk_matrices(shape)[2:], index, count)
        return Carried(False, shape.parts + index, *part)

    def first(name: str, whole: Tensors) -> Array:
        both = [np.split(whole[each], count)[index] for each in (name, name.replace("gate", "up"))]
        return np.stack(both, 1).reshape(-1, *both[0].shape[1:])

    width = shape.shared_width // count
    matrices = ("shared_gate", 2 * width, shape.hidden), ("shared_down", shape.hidden, width)
    cut = _cut(source, matrices, index, count, first)
    return Carried(False, shape.parts + index, matrices, cut)


def _tiled(source: BlobRef, whole: Matrices, index: int, count: int) -> tuple[Matrices, Cut]:
    """Tiled matrices are not fused, so each is split by itself."""
    *first, (last, hidden, width) = whole
    matrices = *((name, n // count, k) for name, n, k in first), (last, hidden, width // count)

    def rows(name: str, tensors: Tensors) -> Array:
        return np.split(tensors[name], count)[index]

    return matrices, _cut(source, matrices, index, count, rows)


def _cut(
    source: BlobRef,
    matrices: Matrices,
    index: int,
    count: int,
    rows: Callable[[str, Tensors], Array],
) -> Cut:
    """Some `rows` of the first matrices, and its part of the columns of the last, whose bias is
    with the first part."""
    heights, last = {name: n for name, n, _k in matrices[:-1]}, matrices[-1][0]
    tensors = {}
    for name, whole in source.tensors.items():
        if height := heights.get(name.partition(".")[0]):
            sizes = height // TILE_ROWS if whole.layout else height, *whole.shape[1:]
        elif name.startswith(f"{last}.") and (index == 0 or not name.endswith(".b")):
            sizes = tuple(n // count if axis == 1 else n for axis, n in enumerate(whole.shape))
        else:
            continue
        tensors[name] = replace(whole, shape=sizes, offset=0)

    def take(name: str, whole: Tensors) -> Array:
        if not name.startswith(f"{last}."):
            return rows(name, whole)
        return whole[name] if name.endswith(".b") else np.split(whole[name], count, axis=1)[index]

    return Cut(BlobRef(f"{source.sha256}/{last}/{index}", 0, tensors), source, take)
