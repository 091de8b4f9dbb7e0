"""Runs layers and the LM head of a model on this device.

Norms and routers are in memory. Embedding and head are mapped files, of which a device reads the
rows that it needs. Attention, experts and KV pages are not in the graphs: each pass gets their
addresses. So any threads run any layers side by side, without a lock.
"""

import ctypes
import threading
import time
from array import array
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.model.balance import key_balance
from coeld.engine.model.batch import POSITION_MAX
from coeld.engine.model.graphs import (
    STEP,
    STEP_FLOAT32,
    Table,
    head_graph,
    layers_graph,
    mixing_graph,
)
from coeld.engine.model.kv_cache.page import sparse_array
from coeld.engine.model.native import function, structs
from coeld.engine.model.streams import by_stream
from coeld.engine.model.weights import Weights
from coeld.engine.model.work_speed import WorkSpeed
from coeld.store.manifest import Manifest
from coeld.store.shape import SHARDED, Attention
from coeld.store.store import Store
from coeld.store.tail import kv_source
from coeld.store.tile_formats import TILE_ROWS

F32: Final = np.float32
ROPE_STEP: Final = 1024
"""The RoPE angles of this many positions are computed together."""
GRAPHS_MAX: Final = 8
"""The graphs of this many ranges of layers are kept."""


class Runner:
    """Runs one model on this device. It is thread-safe."""

    def __init__(self, manifest: Manifest, store: Store, last: Weights | None = None) -> None:
        """`last` has the norm and head, if another Runner has opened them. Raises BadChecksum when
        a blob is missing or damaged; OSError."""
        store.verify(manifest.trunk if last else manifest.trunk_blobs())
        self.manifest, self.shape = manifest, manifest.shape
        self.positions = min(self.shape.context_max, POSITION_MAX)
        """No device's context is longer than this."""
        room = self.positions, sum(len(rope.inverse_frequencies) for rope in self.shape.ropes)
        self._rope_tables = sparse_array(room, F32), sparse_array(room, F32)
        self._rope_positions = 0
        """The RoPE tables are filled for this many positions."""
        self.passes = 0
        """Counts the passes that have begun."""
        self.speed = WorkSpeed()
        self.on_timed: Callable[[int, int], None] = lambda _decode, _prefill: None
        """This gets the fields of `PassesTimed`."""
        self.gpu = structs.GpuHooks()
        cosine, sine = (table.ctypes.data for table in self._rope_tables)
        step = STEP_FLOAT32 if manifest.kv_bits == 32 else STEP
        self._common_args = structs.Pass(
            gpu=ctypes.addressof(self.gpu), cosine=cosine, sine=sine, step=step
        )
        self._running: set[int] = set()
        """These threads are in a pass."""
        self._ended_s: float | None = None
        self._rope_lock = threading.Lock()
        self.last = last or Weights(manifest.head, store.tensors(manifest.head))
        """Holds the final norm and the LM head."""
        self._store = store
        self.read_layers()
        self._head = head_graph(self.shape, self.last)
        self._mixing = self.shape.streams and mixing_graph(self.shape, self.last)
        table = self.last.tensors if manifest.tied else store.tensors(manifest.embedding)
        name = "head" if manifest.tied else "embedding"
        self._embedding = table[f"{name}.w"], table.get(f"{name}.s")
        fmt = manifest.embedding.tensors[f"{name}.w"].format
        self._tiled = TiledRows(self._embedding[0], fmt, self.shape.hidden) if fmt else None

    def read_layers(self) -> None:
        """Read what every device holds of the layers. The kernels compute some of it, so call this
        again when faulty ones have been replaced."""
        layers = [_unsharded(self._store, self.manifest, at) for at in range(self.shape.layers)]
        tail = range(self.shape.tail_start, self.shape.layers)
        for at in tail:
            layers[at].tensors["balance"] = layers[kv_source(self.shape, at)].tensors["balance"]
        self._layers = lru_cache(GRAPHS_MAX)(partial(layers_graph, self.manifest, layers))
        for some in filter(None, (range(tail.start), tail)):
            self._layers(some)  # now, so that the first token does not wait

    def pass_args(self, experts: Table, shards: Table) -> structs.Pass:
        """Build the kernels' arguments for a pass with these weights, which the caller keeps
        alive."""
        args = structs.Pass.from_buffer_copy(self._common_args)
        args.experts, args.shards = experts.ctypes.data, shards.ctypes.data
        return args

    @property
    def idle_s(self) -> float | None:
        """Return seconds since the last pass ended; 0 during a pass, None before the first."""
        if self._running:
            return 0.0
        return None if self._ended_s is None else time.monotonic() - self._ended_s

    def forward(
        self,
        layers: range,
        x: Rows,
        args: structs.Pass,
        tokens: int,
        outputs: Sequence[int],
        ngrams: Rows | None = None,
        embedded: Rows | None = None,
    ) -> Rows:
        """Return the hidden states after these layers; after the last one with a cache, only the
        rows `outputs`. `tokens` is the length of the longest sequence. `x` may be embeddings, which
        enter all residual streams. `ngrams` has what these layers read of the embedding table.
        Per-layer embeddings also need the first layer's input, `embedded`."""
        if (streams := self.shape.streams) and x.shape[1] == self.shape.hidden:
            x = np.tile(x, streams.count)
        if (table := self.shape.ngrams) and table.layer in layers:
            assert ngrams is not None
            assert ngrams.shape == (len(x), table.width)
            args.ngrams = ngrams.ctypes.data
        if width := self.shape.layer_embedding:
            assert ngrams is not None
            assert embedded is not None
            assert (ngrams.shape, embedded.shape) == ((len(x), len(layers) * width), x.shape)
            args.ngrams, args.embedded = ngrams.ctypes.data, embedded.ctypes.data
        thread = threading.get_ident()
        self._running.add(thread)
        self.passes += 1
        try:
            self._extend_rope(tokens)
            rows = array("q", outputs)
            args.outputs, args.output_count = rows.buffer_info()
            return self._layers(layers).run(x, args)
        finally:
            self._ended_s = time.monotonic()
            self._running.discard(thread)

    def logits(self, x: Rows, tokens: range | None = None) -> Rows:
        """Return the logits of hidden states, for a part of the vocabulary or by default
        all."""
        tokens = range(self.shape.vocab) if tokens is None else tokens
        if not len(x) or not tokens:
            return np.zeros((len(x), len(tokens)), F32)
        args = structs.Pass(first_logit=tokens.start, logits=len(tokens))
        args.gpu = ctypes.addressof(self.gpu)
        return self._head.run(x, args)

    def head_input(self, x: Rows) -> Rows:
        """Return what the LM head reads (n, H) of the hidden states after the last layer."""
        if self._mixing:
            return self._mixing.run(x)
        squares = np.square(x).mean(axis=1, keepdims=True) + self.shape.norm_epsilon
        normed: Rows = x / np.sqrt(squares) * self.last.tensors["norm"]
        return normed

    def embed(self, tokens: Sequence[int]) -> Rows:
        """Return the embeddings (n, H) of these tokens."""
        w, s = self._embedding
        if self._tiled:
            rows = self._tiled.take(tokens)
        else:
            rows = w.take(tokens, axis=0).astype(F32, copy=False)
        if s is not None:  # 8 bits in blocks, as of every row-major head
            rows -= F32(128)
            rows *= s.take(tokens, axis=0)[..., None]
            rows = rows.reshape(len(tokens), -1)
        if self.shape.embedding_scale != 1:
            rows = rows * F32(self.shape.embedding_scale)
        return rows

    def _extend_rope(self, tokens: int) -> None:
        """Fill the tables of rotary position embedding (Su et al., 2021) for this many tokens. They
        take memory only as far as requests have reached."""
        with self._rope_lock:
            assert tokens <= self.positions
            first = self._rope_positions
            if tokens <= first:
                return
            ropes = self.shape.ropes
            stop = min(-(-tokens // ROPE_STEP) * ROPE_STEP, self.positions)
            angles = [np.outer(np.arange(first, stop), r.inverse_frequencies) for r in ropes]
            for table, wave in zip(self._rope_tables, (np.cos, np.sin), strict=True):
                scaled = [wave(a) * rope.scale for a, rope in zip(angles, ropes, strict=True)]
                table[first:stop] = np.hstack(scaled)
            self._rope_positions = stop


class TiledRows:
    """Dequantizes rows of a tiled matrix in C. Every rank embeds each decoded token, and the many
    numpy calls of coeld.store.tiles.dequantize would take about as long as its share of a layer."""

    def __init__(self, data: NDArray[np.uint8], fmt: str, width: int) -> None:
        self._data, self._width = data, width
        self._matrix = data.ctypes.data, structs.format_address(fmt, 1.0), width
        self._dequantize = function("coeld_dequantize", "", "ppipip")

    def take(self, rows: Sequence[int]) -> Rows:
        """Return these rows as float32. Raises IndexError."""
        if len(rows) and not 0 <= min(rows) <= max(rows) < len(self._data) * TILE_ROWS:
            raise IndexError("a row beyond the matrix")
        out = np.empty((len(rows), self._width), np.float32)
        indices = (ctypes.c_int64 * len(rows))(*rows)
        self._dequantize(*self._matrix, indices, len(rows), out.ctypes.data)
        return out


def _unsharded(store: Store, manifest: Manifest, layer: int) -> Weights:
    """Return what every device holds of a layer."""
    shape, ref = manifest.shape, manifest.trunk[layer]
    stored = store.tensors(ref).items()
    own = {name: by_stream(name, a).copy() for name, a in stored if not name.startswith(SHARDED)}
    if isinstance(mixer := shape.mixer(layer), Attention) and not mixer.shares_kv:
        own["balance"] = key_balance(shape, mixer, Weights(ref, dict(stored)))
    return Weights(ref, own)
