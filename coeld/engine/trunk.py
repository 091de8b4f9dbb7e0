"""The trunk: what every device has of a model, and the graphs that run rows through its layers.

Norms and routers are in memory. Embedding and head are mapped files, of which a device reads the
rows that it needs. Attention and experts come with lots (coeld.engine.experts): graphs know none of
them but are told where they are for each pass. So any threads run any layers side by side, alone or
in step with other devices, without a lock.
"""

import ctypes
import threading
import time
from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import pairwise
from typing import Final

import numpy as np

from coeld.datapath.frames import POSITION_MAX
from coeld.datapath.ports import Pass, Rows
from coeld.engine.graphs import STEP, STEP_FLOAT32, Session, Table, layers_graph, make_session
from coeld.engine.kvcache import KVCache, Layout, mapped
from coeld.engine.native import structs
from coeld.engine.weights import Weights
from coeld.store.manifest import Manifest
from coeld.store.shape import SHARDED, BlobRef, cache_dtype
from coeld.store.store import Store
from coeld.store.tiles import Tiled, dequantize

F32: Final = np.float32
TURNED: Final = 1024
"""Positions whose angles are worked out together."""
GRAPH_LAYERS_MAX: Final = 8
"""Layers in one graph: when the border of a span moves, only these are compiled anew."""
SPARE_SESSIONS: Final = 16
"""Beside those of all layers, some 0.4 MB each. Routes that change want ever new ones."""


class Trunk:
    """Of one model on this device. Any thread."""

    def __init__(self, manifest: Manifest, store: Store, context_tokens: int) -> None:
        """Raises BadChecksum when a blob is missing or damaged; OSError."""
        store.verify(manifest.trunk_blobs())
        self.manifest, self.shape = manifest, manifest.shape
        self.context_tokens = context_tokens
        self.positions = min(self.shape.context_max, POSITION_MAX)
        """The longest context of any device's."""
        self._layout = Layout.of(manifest)
        self._step = STEP_FLOAT32 if cache_dtype(manifest.trunk[0]) == "float32" else STEP
        room = self.positions, len(self.shape.rope.inverse_frequencies)
        self._turns = mapped(room, np.dtype(F32)), mapped(room, np.dtype(F32))
        self._turned = 0
        """Positions whose angles are known."""
        self.passes = 0
        """That have begun."""
        self._running: set[int] = set()
        """Threads that are in a pass."""
        self._ended_s: float | None = None
        self._turning = threading.Lock()
        self.last = Weights(manifest.head, store.tensors(manifest.head))
        """Norm and head."""
        layers = [_unsharded(store, ref) for ref in manifest.trunk]
        graph = partial(layers_graph, manifest, layers, self.last)
        kept = SPARE_SESSIONS + self.shape.layers // GRAPH_LAYERS_MAX
        self._session = lru_cache(kept)(lambda *what: make_session(graph(*what)))
        table = self.last.tensors if manifest.tied else store.tensors(manifest.embedding)
        name = "head" if manifest.tied else "embedding"
        self._embedding = table[f"{name}.w"], table.get(f"{name}.s")
        self._embedding_layout = manifest.embedding.tensors[f"{name}.w"].layout
        self.graphs = len(self._sessions(range(self.shape.layers), True))
        """Of all layers; made now, else the first token would wait for them."""

    def new_cache(self, layers: range | None = None, tokens: int = 0) -> KVCache:
        """For the layers that run here; None: all. With room for so many tokens; 0: the context."""
        layers = range(self.shape.layers) if layers is None else layers
        return KVCache(self._layout, tokens or self.context_tokens, layers)

    def told(self, experts: Table, shards: Table) -> structs.Pass:
        """For the kernels, of a pass with these weights, which the caller keeps meanwhile."""
        told = structs.Pass(experts.ctypes.data, shards.ctypes.data, step=self._step)
        told.cosine, told.sine = (turns.ctypes.data for turns in self._turns)
        return told

    @property
    def idle_s(self) -> float | None:
        """Seconds since the last pass ended; 0 during a pass, None before the first."""
        if self._running:
            return 0.0
        return None if self._ended_s is None else time.monotonic() - self._ended_s

    def run(self, asked: Pass, told: structs.Pass) -> Rows:
        """The residual stream (n, H), or the logits (asked.logits, V) if any are wanted."""
        self._running.add(thread := threading.get_ident())
        try:
            return self._run(asked, told)
        finally:
            self._ended_s = time.monotonic()
            self._running.discard(thread)

    def _run(self, asked: Pass, told: structs.Pass) -> Rows:
        cache, x = asked.cache, asked.x
        assert isinstance(cache, KVCache)
        self.passes += 1
        if asked.layers:
            cache.reserve(cache.length + len(x))
            self._reach(cache.length + len(x))
        told.caches, told.position, told.capacity = cache.address, cache.length, cache.capacity
        feeds = {"pass": np.array([ctypes.addressof(told)])}
        *first, last = self._sessions(asked.layers, asked.logits > 0)
        for session in first:
            (x,) = session.ort.run(["y"], feeds | {"x": x})
        if asked.logits:
            feeds["rows"] = np.arange(len(x) - asked.logits, len(x))
        out: Rows = last.ort.run(["y"], feeds | {"x": x})[0]
        return out

    def _sessions(self, layers: range, head: bool) -> list[Session]:
        inner = (layer for layer in layers[1:] if layer % GRAPH_LAYERS_MAX == 0)
        pieces = pairwise((layers.start, *inner, layers.stop))
        return [self._session(range(a, b), head and b == layers.stop) for a, b in pieces]

    def embed(self, tokens: Sequence[int]) -> Rows:
        """Rows (n, H)."""
        w, s = self._embedding
        ids = np.asarray(tokens, np.int64)
        layout = self._embedding_layout
        rows: Rows = dequantize(Tiled(w, layout), ids) if layout else w[ids].astype(F32, copy=False)
        if s is not None:  # 8 bits in blocks, as of every row-major head
            rows -= F32(128)
            rows *= s[ids][..., None]
            rows = rows.reshape(len(ids), -1)
        if self.shape.embedding_scale != 1:
            rows = rows * F32(self.shape.embedding_scale)
        return rows

    def _reach(self, tokens: int) -> None:
        """Know the angles of rotary position embedding (Su et al., 2021) for so many tokens: their
        cos and sin (context, head_dim / 2) are in memory as far as there were requests."""
        with self._turning:
            rope, first = self.shape.rope, self._turned
            if tokens <= first:
                return
            stop = min(-(-tokens // TURNED) * TURNED, self.positions)
            angles = np.outer(np.arange(first, stop), rope.inverse_frequencies)
            for turns, function in zip(self._turns, (np.cos, np.sin), strict=True):
                turns[first:stop] = function(angles) * rope.scale
            self._turned = stop


def _unsharded(store: Store, ref: BlobRef) -> Weights:
    """What every device holds of a layer."""
    stored = store.tensors(ref).items()
    return Weights(ref, {name: a.copy() for name, a in stored if not name.startswith(SHARDED)})
