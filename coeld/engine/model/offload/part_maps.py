"""Locates the parts of experts in their blobs, and in the buffers that they are read into.

A *part* is what the kernels compute in one piece: a stored expert or slice, or one stripe of a lot.
"""

import mmap
from collections.abc import Iterable
from typing import Final

import numpy as np

from coeld.engine.model.graphs import Table, part_row
from coeld.engine.model.kv_cache.page import sparse_array
from coeld.engine.model.offload.read_queue import Extents, address_of
from coeld.engine.model.weights import Array, Weights
from coeld.ids import Lot
from coeld.store.manifest import Manifest
from coeld.store.shape import DOWN_BIASES, BlobRef, Shape, expert_matrices
from coeld.store.slices import biased_stripe

BLOCK: Final = 4096
"""Direct I/O needs file offsets, sizes and buffers to have this alignment."""


class PartMap:
    """A part's buffer holds the blocks of the file that its tensors touch."""

    def __init__(self, shape: Shape, ref: BlobRef, stripe: int, biased: bool) -> None:
        self._stripe, self._stripes = stripe, shape.stripes
        spans = dict(self._spans(ref, biased))
        self.extents = Extents(_merged(spans.values()))
        self.bytes = self.extents.bytes
        self.file_bytes = self.bytes - max(0, sum(self.extents.pairs[-1]) - ref.bytes)
        """This excludes what the last block has beyond the end of the file."""
        self._places = {name: (self._place(at), size) for name, (at, size) in spans.items()}
        matrices, memory = expert_matrices(shape, ref.tiled), sparse_array((self.bytes + 1,), "u1")
        first, shifted = (
            np.array(part_row(Weights(ref, self._views(memory[at:])), matrices)) for at in (0, 1)
        )
        self._is_address = shifted - first
        self._row = first - self._is_address * memory.ctypes.data

    def row(self, buffer: mmap.mmap) -> Table:
        """Return the part in this buffer as a Part of layers.h."""
        row: Table = self._row + self._is_address * address_of(buffer)
        return row

    def fill(self, buffer: mmap.mmap, expert: Weights) -> None:
        """Copy the part into a buffer, from an expert that is in memory."""
        for name, view in self._views(np.frombuffer(buffer, np.uint8)).items():
            stripes = expert.tensors[name].reshape(-1).view(np.uint8).reshape(-1, len(view))
            view[:] = stripes[0 if name in DOWN_BIASES else self._stripe]

    def _spans(self, ref: BlobRef, biased: bool) -> Iterable[tuple[str, tuple[int, int]]]:
        for name, tensor in ref.tensors.items():
            size = tensor.bytes // self._stripes
            if name not in DOWN_BIASES:
                yield name, (tensor.offset + self._stripe * size, size)
            elif biased:
                yield name, (tensor.offset, tensor.bytes)

    def _place(self, offset: int) -> int:
        return sum(min(size, max(0, offset - first)) for first, size in self.extents.pairs)

    def _views(self, memory: Array) -> dict[str, Array]:
        return {name: memory[at : at + size] for name, (at, size) in self._places.items()}


class PartMaps:
    """Caches the part maps of one model; blobs of one kind share them. It is thread-safe."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._known: dict[tuple[int, int, int], list[PartMap]] = {}

    def of(self, lot: Lot) -> list[PartMap]:
        """Return the map of each stripe of a lot."""
        shape = self._manifest.shape.of_layer(lot.layer)
        ref = self._manifest.experts[lot.layer][lot.expert]
        biased = biased_stripe(lot.expert, shape.experts, shape.stripes)
        key = id(ref.tensors), ref.bytes, biased
        if key not in self._known:
            self._known[key] = [PartMap(shape, ref, s, s == biased) for s in range(shape.stripes)]
        return self._known[key]


def whole_blocks(size: int) -> int:
    return -(-size // BLOCK) * BLOCK


def _merged(spans: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    runs: list[list[int]] = []
    for offset, size in sorted(spans):
        first, end = offset // BLOCK * BLOCK, whole_blocks(offset + size)
        if runs and first <= runs[-1][1]:
            runs[-1][1] = end
        else:
            runs.append([first, end])
    return [(first, end - first) for first, end in runs]
