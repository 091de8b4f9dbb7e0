"""Reads parts of experts from the store, past the page cache, and checks them.

A *part* is what the kernels compute in one piece: a stored expert or slice, or one stripe of a lot.
The store has checksums of whole blobs only. So the first read from a blob takes all of it and notes
a CRC-32 for each part; later reads take one part.
"""

import ctypes
import mmap
import os
import threading
from collections.abc import Iterable, Mapping
from typing import Final

import numpy as np

from coeld.common.errors import BadChecksum
from coeld.common.host.disk import open_uncached
from coeld.common.ids import Lot
from coeld.common.store.checksums import crc32, is_sound_copy
from coeld.common.store.manifest import Manifest
from coeld.common.store.shape import DOWN_BIASES, BlobRef, Shape, expert_matrices
from coeld.common.store.slices import biased_stripe
from coeld.common.store.store import Store
from coeld.engine.memory.kv_cache import sparse_array
from coeld.engine.model.graphs import Table, part_row
from coeld.engine.model.weights import Array, Weights, gather_stripes

BLOCK: Final = 4096
"""Alignment of direct I/O: of file offsets, sizes and buffers."""
GAP_MAX: Final = 32 << 10
"""Padding between tensors that is read rather than skipped with a further request."""


class PartLayout:
    """Where a part lies in its blob, and in a buffer that holds the blocks with its tensors."""

    def __init__(self, shape: Shape, ref: BlobRef, stripe: int, biased: bool) -> None:
        self._stripe, self._stripes = stripe, shape.stripes
        spans = dict(self._spans(ref, biased))
        self.extents = _merged(spans.values())
        """Offset in the file and size, in whole blocks."""
        self.bytes = sum(size for _offset, size in self.extents)
        self._places = {name: (self._place(at), size) for name, (at, size) in spans.items()}
        matrices, memory = expert_matrices(shape, ref.tiled), sparse_array((self.bytes + 1,), "u1")
        first, shifted = (
            np.array(part_row(Weights(ref, self._views(memory[at:])), matrices)) for at in (0, 1)
        )
        self._is_address = shifted - first
        self._row = first - self._is_address * memory.ctypes.data

    def row(self, buffer: mmap.mmap) -> Table:
        """A Part of layers.h."""
        row: Table = self._row + self._is_address * _address(buffer)
        return row

    def fill(self, buffer: mmap.mmap, expert: Weights) -> None:
        """From an expert that is in memory."""
        for name, view in self._views(np.frombuffer(buffer, np.uint8)).items():
            whole = expert.tensors[name].reshape(-1).view(np.uint8)
            view[:] = whole.reshape(-1, len(view))[self._stripe % (len(whole) // len(view))]

    def _spans(self, ref: BlobRef, biased: bool) -> Iterable[tuple[str, tuple[int, int]]]:
        for name, tensor in ref.tensors.items():
            size = tensor.bytes // self._stripes
            if name not in DOWN_BIASES:
                yield name, (tensor.offset + self._stripe * size, size)
            elif biased:
                yield name, (tensor.offset, tensor.bytes)

    def _place(self, offset: int) -> int:
        return sum(min(size, max(0, offset - first)) for first, size in self.extents)

    def _views(self, memory: Array) -> dict[str, Array]:
        return {name: memory[at : at + size] for name, (at, size) in self._places.items()}


class Reader:
    """Of one model. Any thread."""

    def __init__(self, manifest: Manifest, store: Store) -> None:
        self._manifest, self._store = manifest, store
        self._layouts: dict[tuple[int, int, bool], PartLayout] = {}
        self._checksums: dict[Lot, list[int]] = {}
        self._padding = memoryview(new_buffer(GAP_MAX))
        self._own = threading.local()

    def layout(self, lot: Lot, stripe: int) -> PartLayout:
        shape, ref = self._manifest.shape, self._manifest.experts[lot.layer][lot.expert]
        biased = stripe == biased_stripe(lot.expert, shape.experts, shape.stripes)
        key = id(ref.tensors), stripe, biased
        if key not in self._layouts:
            self._layouts[key] = PartLayout(shape, ref, stripe, biased)
        return self._layouts[key]

    def read(self, lot: Lot, buffers: Mapping[int, mmap.mmap]) -> int:
        """Fill a buffer for each of some stripes. Returns the bytes that the disk has read. Raises
        BadChecksum, OSError."""
        ref = self._manifest.experts[lot.layer][lot.expert]
        with open_uncached(self._store.blob_path(ref)) as file:
            if (checksums := self._checksums.get(lot)) is None:
                return self._read_blob(file, lot, ref, buffers)
            size = sum(self._read_part(file, self.layout(lot, s), b) for s, b in buffers.items())
        for stripe, buffer in buffers.items():
            if crc32(_in_file(buffer, self.layout(lot, stripe), ref)) != checksums[stripe]:
                raise BadChecksum(self._store.complaint([ref]))
        return size

    def _read_part(self, file: int, layout: PartLayout, buffer: mmap.mmap) -> int:
        requests: list[tuple[int, list[memoryview]]] = []
        at = end = 0
        for offset, size in layout.extents:
            if requests and offset - end <= GAP_MAX:
                requests[-1][1].append(self._padding[: offset - end])
            else:
                requests.append((offset, []))
            requests[-1][1].append(memoryview(buffer)[at : at + size])
            at, end = at + size, offset + size
        return sum(os.preadv(file, pieces, offset) for offset, pieces in requests)

    def _read_blob(
        self, file: int, lot: Lot, ref: BlobRef, buffers: Mapping[int, mmap.mmap]
    ) -> int:
        blob, stripes = self._scratch(ref.bytes + BLOCK), self._manifest.shape.stripes
        size = os.preadv(file, [blob[: _rounded_up(ref.bytes + 1)]], 0)
        if not is_sound_copy(file, blob[:size], ref.sha256):
            raise BadChecksum(self._store.complaint([ref]))
        reordered = gather_stripes(ref, _tensors(ref, blob), stripes)
        checksums = []
        for stripe in range(stripes):
            at = checksum = 0
            for offset, length in self.layout(lot, stripe).extents:
                extent = blob[offset : min(offset + length, size)]
                if stripe in buffers:
                    buffers[stripe][at : at + len(extent)] = extent
                at, checksum = at + length, crc32(extent, checksum)
            checksums.append(checksum)
        if not reordered:
            self._checksums[lot] = checksums
        return size

    def _scratch(self, size: int) -> memoryview:
        if len(getattr(self._own, "scratch", b"")) < size:
            self._own.scratch = new_buffer(size)
        return memoryview(self._own.scratch)


def new_buffer(size: int) -> mmap.mmap:
    """Aligned for direct I/O."""
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def _address(buffer: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def _in_file(buffer: mmap.mmap, layout: PartLayout, ref: BlobRef) -> memoryview:
    """The buffer without what its last block has beyond the end of the file."""
    return memoryview(buffer)[: layout.bytes - max(0, sum(layout.extents[-1]) - ref.bytes)]


def _tensors(ref: BlobRef, blob: memoryview) -> dict[str, Array]:
    return {
        name: np.ndarray(tensor.shape, tensor.numpy_dtype, blob, tensor.offset)
        for name, tensor in ref.tensors.items()
    }


def _merged(spans: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    runs: list[list[int]] = []
    for offset, size in sorted(spans):
        first, end = offset // BLOCK * BLOCK, _rounded_up(offset + size)
        if runs and first <= runs[-1][1]:
            runs[-1][1] = end
        else:
            runs.append([first, end])
    return [(first, end - first) for first, end in runs]


def _rounded_up(size: int) -> int:
    return -(-size // BLOCK) * BLOCK
