"""Builds the blobs of a quantized checkpoint with its values unchanged.

Blocks are only rearranged (coeld.store.tile_formats): nothing is smoothed, and a family's
multipliers are stored beside the weights. Matrices that the source holds as floats become Q8_0.
"""

from collections.abc import Callable, Iterator
from functools import partial
from math import prod
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.quantizer import quantize_tiled
from coeld.errors import BadModelFile
from coeld.importing.families.drawing import Blueprint, padded
from coeld.importing.families.family import TensorSource
from coeld.importing.formats import ggml_blocks
from coeld.importing.quantize.allocation import trunk_bytes
from coeld.importing.quantize.requantizer import Requantizer, Role
from coeld.importing.quantize.stripes import lot_blobs, with_small_router, with_whole_bias
from coeld.store import tiles
from coeld.store.onnx_blobs import FLOAT_BITS, Blob, Weights, linear_blob
from coeld.store.shape import output_matrices, trunk_matrices
from coeld.store.tile_formats import TILE_FORMATS, TILE_ROWS
from coeld.store.tiles import Tiled

CHUNK: Final = 1 << 20
"""This many weights are converted at a time, so that they stay in the CPU's cache."""


class _Group(NamedTuple):
    """Holds tensors that are read together, and (N, K) of those that are matrices."""

    sources: dict[str, TensorSource]
    matrices: dict[str, tuple[int, int]]
    prefix: str = ""
    bits: int | None = None


class Transcoder:
    """Builds tiled blobs. Attention and shared experts are requantized only if `trunk_bits` is
    set."""

    def __init__(self, plan: Blueprint, trunk_bits: int | None) -> None:
        self._plan, self._checkpoint, self._trunk_bits = plan, plan.checkpoint, trunk_bits
        self._float32 = Requantizer(plan, (), FLOAT_BITS) if trunk_bits == FLOAT_BITS else None

    def rounded_bits(self, role: Role, kind: str) -> set[int]:
        """Returns the width to which a matrix of this `TensorSource.kind` is rounded, or 32 if it
        keeps its values."""
        if self._float32 and role != Role.EXPERTS:
            return {FLOAT_BITS}
        fmt = _format_of(kind, self._trunk_bits if role == Role.TRUNK else None)
        return {FLOAT_BITS if fmt == kind else TILE_FORMATS[fmt].bits}

    def vocabulary_blob(self, name: str) -> Blob:
        """Builds the blob of the "head" or the "embedding"."""
        if self._float32:
            return self._float32.vocabulary_blob(name)
        source = self._plan.head if name == "head" else self._plan.embedding
        kind = source.kind(self._checkpoint)
        read = partial(self._checkpoint.read_bytes if kind else self._checkpoint.read, source.name)
        fmt = self._format(source, "")
        data = self._tile(source.name, fmt, read, *source.shape)
        others = self._read(self._before_head()) if name == "head" else {}
        return linear_blob(name, {f"{name}.w": Tiled(data, fmt), **others})

    def layer_blobs(self, layer: int) -> Iterator[Blob]:
        """Yields the trunk, then the lots in `built_order`."""
        if self._float32:
            yield next(self._float32.layer_blobs(layer))
        else:
            shape = self._plan.shape
            yield linear_blob("trunk", with_small_router(self._read(self._trunk(layer)), shape))
        yield from lot_blobs(self._plan, layer, self._parts(layer))

    def _parts(self, layer: int) -> Iterator[Weights]:
        plan = self._plan.of_layer(layer)
        for sources in plan.expert_sources:
            read = self._read(self._expert(sources, layer))
            expert = {name: _padded(name, w, plan.padding) for name, w in read.items()}
            for index in range(plan.slices):
                part = {name: _slice(name, w, index, plan.slices) for name, w in expert.items()}
                yield with_whole_bias(part, expert, plan.shape)

    def weights_bytes(self) -> int:
        plan = self._plan
        routed = range(plan.shape.dense_layers, plan.shape.layers)
        first = plan.expert_sources[0]
        one = sum(self._bytes(self._expert(first, layer, padded=True)) for layer in routed)
        experts = one * len(plan.expert_sources)
        if self._float32:
            return experts + trunk_bytes(plan, FLOAT_BITS)
        trunk = sum(self._bytes(self._trunk(layer)) for layer in range(plan.shape.layers))
        ends = {"head": plan.head} | ({} if plan.tied else {"embedding": plan.embedding})
        sizes = dict.fromkeys(ends, (plan.shape.vocab, plan.shape.hidden))
        return experts + trunk + self._bytes(_Group(ends, sizes)) + self._bytes(self._before_head())

    def _before_head(self) -> _Group:
        """Returns the tensors that make the head's input."""
        matrices = {name: (n, k) for name, n, k in output_matrices(self._plan.shape)}
        return _Group({"norm": self._plan.norm} | self._plan.output_gates, matrices)

    def _trunk(self, layer: int) -> _Group:
        """Returns the tensors of a layer's trunk, with q, k and v apart."""
        sources = {
            name.replace("qkv", part): source
            for name, sources in self._plan.trunk_sources[layer].items()
            for part, source in zip("qkv", sources, strict=False)
        }
        matrices = {name: (n, k) for name, n, k in trunk_matrices(self._plan.shape, True, layer)}
        return _Group(sources, matrices, self._plan.prefix(layer), self._trunk_bits)

    def _expert(self, sources: dict[str, TensorSource], layer: int, padded: bool = False) -> _Group:
        """Returns the tensors of an expert before it is sliced, as wide as in the source unless
        it is `padded`."""
        plan = self._plan.of_layer(layer)
        hidden = plan.shape.hidden
        width = plan.shape.part_width * plan.slices - (0 if padded else plan.padding)
        matrices = {"gate": (width, hidden), "up": (width, hidden), "down": (hidden, width)}
        return _Group(sources, matrices, plan.prefix(layer))

    def _format(self, source: TensorSource, prefix: str, bits: int | None = None) -> str:
        return _format_of(source.kind(self._checkpoint, prefix), bits)

    def _bytes(self, group: _Group) -> int:
        sources, matrices, prefix, bits = group
        return sum(
            prod(TILE_FORMATS[self._format(source, prefix, bits)].shape(*matrices[name]))
            if name in matrices
            else 4 * prod(source.shape if source.index is None else source.shape[1:])
            for name, source in sources.items()
        )

    def _read(self, group: _Group) -> Weights:
        sources, matrices, prefix, bits = group
        floats = {
            n: s.read(self._checkpoint, prefix) for n, s in sources.items() if n not in matrices
        }
        tiled = {f"{n}.w": self._matrix(sources[n], prefix, bits, *matrices[n]) for n in matrices}
        return {**floats, **tiled}

    def _matrix(self, source: TensorSource, prefix: str, bits: int | None, n: int, k: int) -> Tiled:
        fmt = self._format(source, prefix, bits)
        kept = fmt == source.kind(self._checkpoint, prefix)
        rows = (source.read_blocks if kept else source.read)(self._checkpoint, prefix)
        data = self._tile(source.full_name(prefix), fmt, lambda a, b: rows[a:b], n, k)
        return Tiled(data, fmt, source.scale if kept else 1.0)

    def _tile(
        self, name: str, fmt: str, read: Callable[[int, int], NDArray[Any]], n: int, k: int
    ) -> tiles.Bytes:
        """`read` gives a range of rows, as ggml blocks or as floats."""
        data = np.empty(TILE_FORMATS[fmt].shape(n, k), np.uint8)
        step = max(1, CHUNK // (k * TILE_ROWS))
        for tile in range(0, len(data), step):
            rows = read(tile * TILE_ROWS, (tile + step) * TILE_ROWS)
            data[tile : tile + step] = self._convert(name, fmt, rows)
        return data

    def _convert(self, name: str, fmt: str, rows: NDArray[Any]) -> tiles.Bytes:
        if rows.dtype != np.uint8:
            return quantize_tiled(rows, TILE_FORMATS[fmt].bits).data
        try:
            return tiles.pack(TILE_FORMATS[fmt], ggml_blocks.parse(fmt, rows), len(rows))
        except OverflowError:
            raise BadModelFile(
                f"tensor {name} of {self._checkpoint.source} holds infinities or NaN: the file is "
                "damaged. Get it again."
            ) from None


def _format_of(kind: str, bits: int | None) -> str:
    return f"Q{bits}_0" if bits else kind or "Q8_0"


def _padded(name: str, weight: Tiled | NDArray[Any], neurons: int) -> Tiled | NDArray[Any]:
    """Appends neurons whose weights are zero, which a record of zero bytes holds in any format."""
    if not isinstance(weight, Tiled):
        return padded(name, weight, neurons)
    step = TILE_FORMATS[weight.format].block if name == "down.w" else TILE_ROWS
    return weight._replace(data=padded(name, weight.data, neurons // step))


def _slice(name: str, weight: Tiled | NDArray[Any], index: int, count: int) -> Tiled | NDArray[Any]:
    """Returns one slice: rows of gate and up, columns of down, or an equal share of down's bias."""
    if isinstance(weight, Tiled):
        axis = 1 if name == "down.w" else 0
        return weight._replace(data=np.split(weight.data, count, axis)[index])
    return weight / np.float32(count) if name == "down.b" else np.split(weight, count)[index]
