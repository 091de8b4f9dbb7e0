"""Cuts what lots carry (coeld.sizing.shares) out of stored trunk layers, bit for bit."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from coeld.engine.model.weights import Array, Cut
from coeld.ids import Lot
from coeld.sizing.shares import shard_carriers
from coeld.store.manifest import Manifest
from coeld.store.shape import (
    Attention,
    BlobRef,
    DeltaNet,
    Matrices,
    Mixer,
    Shape,
    mixer_matrices,
    shared_matrices,
)
from coeld.store.tail import kv_source
from coeld.store.tile_formats import TILE_ROWS

Tensors = Mapping[str, Array]


class Carried(NamedTuple):
    """Describes a shard of a mixer, or a slice of the shared expert."""

    attends: bool
    layer: int
    """This is its carrier's layer, except in a tail (coeld.store.tail)."""
    place: int
    """This is its index among the layer's shards, or among its experts."""
    matrices: Matrices
    """Lists the input projections, then the output projection."""
    cut: Cut


def carried_by(manifest: Manifest) -> dict[Lot, list[Carried]]:
    found: dict[Lot, list[Carried]] = {}
    shape = manifest.shape
    for layer, blob in enumerate(manifest.trunk):
        source = kv_source(shape, layer)
        cache, slices = manifest.caches[source], manifest.layer_shared_slices[layer]
        kinds = (_shard, source, cache.shards, cache.carriers), (_shared_slice, layer, slices, 1)
        for make, at, count, each in kinds:
            for index, lots in enumerate(shard_carriers(at, shape.experts, count, each)):
                carried = make(shape, layer, blob, index, count)
                for expert in set(lots):
                    found.setdefault(Lot(at, expert), []).append(carried)
    return found


def _shard(shape: Shape, layer: int, source: BlobRef, index: int, count: int) -> Carried:
    """Cut out a shard's heads or channels, from each kind of row of a matrix and from the output's
    columns."""
    mixer = shape.mixer(layer)
    whole, groups = mixer_matrices(mixer, shape.hidden, source.tiled), _groups(mixer)

    def rows(name: str, tensors: Tensors) -> Array:
        matrix, tensor = name.partition(".")[0], tensors[name]
        if matrix == "qkv" and isinstance(mixer, Attention):
            return _part(np.split(tensor, np.cumsum(mixer.projections)[:-1]), index, count, 0)
        return _part(np.split(tensor, groups.get(matrix, 1)), index, count, 0)

    matrices = _divided(whole, count)
    cut = _cut(source, matrices, index, count, rows, groups.get("o", 1))
    return Carried(True, layer, index, matrices, cut)


def _groups(mixer: Mixer) -> dict[str, int]:
    """Return how many times each matrix lists the heads or channels, if more than once."""
    if isinstance(mixer, DeltaNet):
        values = mixer.value_heads // mixer.key_heads
        return {"in": 2 + values, "z": values, "o": 1 if mixer.grouped_output else values}
    return {"in": 3}


def _part(groups: Sequence[Array], index: int, count: int, axis: int) -> Array:
    return np.concatenate([np.split(each, count, axis)[index] for each in groups], axis)


def _divided(whole: Matrices, count: int) -> Matrices:
    *first, (last, hidden, width) = whole
    return *((name, n // count, k) for name, n, k in first), (last, hidden, width // count)


def _shared_slice(shape: Shape, layer: int, source: BlobRef, index: int, count: int) -> Carried:
    """Cut out a slice's rows of gate and up. Unless tiled, they alternate as in an expert, under
    gate's name."""
    matrices = _divided(shared_matrices(shape, layer), count)
    if not source.tiled:
        (gate, width, hidden), _up, down = matrices
        matrices = (gate, 2 * width, hidden), down

    def rows(name: str, whole: Tensors) -> Array:
        if source.tiled:
            return np.split(whole[name], count)[index]
        both = [np.split(whole[each], count)[index] for each in (name, name.replace("gate", "up"))]
        return np.stack(both, 1).reshape(-1, *both[0].shape[1:])

    cut = _cut(source, matrices, index, count, rows)
    return Carried(False, layer, shape.parts + index, matrices, cut)


def _cut(
    source: BlobRef,
    matrices: Matrices,
    index: int,
    count: int,
    rows: Callable[[str, Tensors], Array],
    column_groups: int = 1,
) -> Cut:
    """Cut out some `rows` of the first matrices, and its part of the columns of the last, whose
    bias is with the first part."""
    heights, last = {name: n for name, n, _k in matrices[:-1]}, matrices[-1][0]
    tensors = {}
    for name, whole in source.tensors.items():
        if height := heights.get(name.partition(".")[0]):
            sizes = height // TILE_ROWS if whole.format else height, *whole.shape[1:]
        elif name.startswith(f"{last}.") and (index == 0 or not name.endswith(".b")):
            sizes = tuple(n // count if axis == 1 else n for axis, n in enumerate(whole.shape))
        else:
            continue
        tensors[name] = replace(whole, shape=sizes, offset=0)

    def take(name: str, whole: Tensors) -> Array:
        if not name.startswith(f"{last}."):
            return rows(name, whole)
        if name.endswith(".b"):
            return whole[name]
        return _part(np.split(whole[name], column_groups, axis=1), index, count, 1)

    return Cut(BlobRef(f"{source.sha256}/{last}/{index}", 0, tensors), source, take)
