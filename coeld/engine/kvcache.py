"""The KV cache of one request: keys and values of layers that run here.

Attention reads and writes the same buffer, so a token costs no copy. Room for the whole context is
mapped at once and becomes memory page by page, as tokens are written (SmolLM2-135M needs 23 KB a
token): an answer grows without a pause, and heads that other devices compute take nothing.
"""

import contextlib
import ctypes
import mmap
from collections.abc import Callable
from math import prod
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.native.structs import CACHE_FIELDS
from coeld.ids import NodeId
from coeld.store.manifest import Manifest
from coeld.store.shape import activation_form, trunk_matrices

PAGE_BYTES: Final = mmap.PAGESIZE
M_ARENA_MAX: Final = -8
NO_RESERVE: Final = 0x4000
"""MAP_NORESERVE of Linux: room that is never written does not count as promised memory."""


class Layout(NamedTuple):
    """Of a token in one layer's Cache (coeld/engine/native/layers.h)."""

    kv_heads: int
    shards: int
    head_bytes: int
    """Of one head's key, or value."""
    kept_bytes: int
    """Of the row that a group keeps, as `rows_at` in tiles.c lays it out."""

    @staticmethod
    def of(manifest: Manifest) -> "Layout":
        shape = manifest.shape
        forms = (activation_form(r, *trunk_matrices(shape, r.tiled)[0]) for r in manifest.trunk)
        blocks = (form.block for form in forms)
        size = shape.hidden
        kept = max(size + 64 * -(-size // (8 * block)) if block else 4 * size for block in blocks)
        head = manifest.cached_token_bytes // (2 * shape.layers * shape.kv_heads)
        return Layout(shape.kv_heads, manifest.shards, head, kept)


class KVCache:
    """See the module, and coeld.datapath.ports.Cache."""

    def __init__(self, layout: Layout, context_tokens: int, layers: range) -> None:
        self._layout, self.capacity, self.layers = layout, context_tokens, layers
        self.length = 0
        self._written = 0
        """The most tokens that there was to be room for."""
        heads = _paged(2 * layout.kv_heads * context_tokens * layout.head_bytes)
        layer = heads + _paged((context_tokens + 1) * layout.kept_bytes)
        self._memory = [mapped((max(1, len(layers) * layer),), np.dtype(np.uint8))]
        self._table = np.zeros((layers.stop, CACHE_FIELDS), np.int64)
        places = self._memory[0].ctypes.data + layer * np.arange(len(layers))
        self._table[layers.start :, :2] = places[:, None] + (0, heads)
        self.address = self._table.ctypes.data
        self.number = 0
        """By which the devices of a group know it (coeld.engine.conversations)."""
        self.devices: frozenset[NodeId] = frozenset()
        self.tokens: list[int] = []
        self.kept_tokens = 0
        """The most whose rows a group has kept."""
        self.on_free: Callable[[], None] | None = None
        """Lets the other devices drop theirs."""

    def reserve(self, tokens: int) -> None:
        """Count on `tokens` in all. At most the context limit (an assertion)."""
        assert tokens <= self.capacity
        assert self._memory, "it was freed"
        self._written = max(self._written, tokens)

    @property
    def bytes(self) -> int:
        """What is in memory."""
        layout, filled = self._layout, int(self._table[:, 2:].sum())
        heads = filled * 2 * layout.kv_heads // layout.shards * layout.head_bytes
        return heads + len(self.layers) * self.kept_tokens * layout.kept_bytes

    def bytes_for(self, tokens: int) -> int:
        """What it takes at one device with room for `tokens` in all: whole pages for every head."""
        row = self._layout.head_bytes
        pages = _paged(max(tokens, self._written) * row)
        return 2 * len(self.layers) * self._layout.kv_heads * min(pages, self.capacity * row)

    def leave_group(self) -> None:
        """From now on it is this device's alone."""
        if self.on_free is not None:
            self.on_free()
        self.on_free, self.devices = None, frozenset()

    def free(self) -> None:
        """Give the memory back now; it is not used again."""
        self.leave_group()
        self._memory.clear()
        self._table[:] = self._written = self.kept_tokens = 0


def _paged(size: int) -> int:
    return -(-size // PAGE_BYTES) * PAGE_BYTES


def mapped(shape: tuple[int, ...], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Zeros in pages of their own that become memory when they are written, one by one: the
    system's huge pages would fill all of it at the first touch."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | NO_RESERVE
    pages = mmap.mmap(-1, dtype.itemsize * prod(shape), flags=flags)
    with contextlib.suppress(OSError):  # a kernel without huge pages knows no such advice
        pages.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(pages, dtype).reshape(shape)


def give_memory_back() -> None:
    """Return freed heap to the system (glibc only)."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def use_one_heap() -> None:
    """For all threads (glibc only): their own ones would keep what a prompt once needed."""
    if (option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        option(M_ARENA_MAX, 1)
