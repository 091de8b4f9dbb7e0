"""Runs attention layers with random weights by themselves, over pages of their own."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.model import graphs
from coeld.engine.model.balance import key_balance
from coeld.engine.model.batch import ImageSpan
from coeld.engine.model.kv_cache.page_format import kv_bytes
from coeld.engine.model.native import structs
from coeld.engine.model.weights import Weights
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.shape import Attention, Rope, Shape, mixer_matrices

COUNTS_BYTES = 4096
BLOCK = 64


class Pages:
    """Holds the KV cache of one sequence."""

    def __init__(self, layers: "AttentionLayers", images: Sequence[ImageSpan] = ()) -> None:
        size = layers.page_bytes
        self.memory = np.zeros((-(-layers.shape.context_max // PAGE_TOKENS), size), np.uint8)
        self.addresses = np.array(
            [(p.ctypes.data, layers.offsets.ctypes.data) for p in self.memory]
        )
        self.images = np.array(images, np.int64)


class Chunk(NamedTuple):
    """Holds consecutive tokens of one sequence."""

    pages: Pages
    position: int
    x: Rows
    pruned: tuple[int, int, int] = (0, 0, 0)
    """See Pruning.attention."""


class AttentionLayers:
    """Each layer adds its output to its input, which it does not normalize. Layers with the same
    seed have the same weights, with or without an indexer. `edit` may change each layer's tensors
    in place, or add norms and sinks."""

    def __init__(
        self,
        mixer: Attention,
        hidden: int,
        tokens: int,
        kv_bits: int,
        layers: int = 1,
        quantized: bool = False,
        seed: int = 0,
        edit: Callable[[dict[str, NDArray[Any]]], object] = lambda _tensors: None,
    ) -> None:
        frequencies = 1e4 ** -np.linspace(0, 1, mixer.head_dim // 8, endpoint=False)
        self.mixer, self.kv_bits = mixer, kv_bits
        self.shape = _shape(mixer, hidden, tokens, layers, Rope(tuple(frequencies)))
        self.weights = [_drawn(mixer, hidden, quantized, (seed, at)) for at in range(layers)]
        angles = np.outer(np.arange(tokens), frequencies)
        self._rope = np.stack([np.cos(angles), np.sin(angles)]).astype(np.float32)
        self.offsets = kv_bytes(mixer, kv_bits, 1) * np.arange(layers)
        self.page_bytes = COUNTS_BYTES + layers * kv_bytes(mixer, kv_bits, 1)
        matrices = mixer_matrices(mixer, hidden)
        self._shards = np.array([graphs.part_row(each, matrices) for each in self.weights])
        self._graph = graphs.Graph(hidden)
        for layer, weights in enumerate(self.weights):
            edit(weights.tensors)
            weights.tensors["balance"] = key_balance(self.shape, mixer, weights)
            graphs.attention(self._graph, self.shape, 1, layer, weights)

    def run(self, *chunks: Chunk) -> Rows:
        """Run one batch, and return its rows after the last layer."""
        segments = np.zeros((len(chunks), len(structs.KernelSegment._fields)), np.int64)
        for segment, (pages, position, x, pruned) in zip(segments, chunks, strict=True):
            segment[:3] = pages.addresses.ctypes.data, position, len(x)
            segment[3:5] = pages.images.ctypes.data, len(pages.images)
            segment[-3:] = pruned
        args = structs.Pass(page=(self.kv_bits, COUNTS_BYTES), step=graphs.STEP_FLOAT32)
        args.shards = self._shards.ctypes.data
        args.segments, args.segment_count = segments.ctypes.data, len(segments)
        args.cosine, args.sine = (table.ctypes.data for table in self._rope)
        return self._graph.run(np.concatenate([chunk.x for chunk in chunks]), args)


def _shape(mixer: Attention, hidden: int, tokens: int, layers: int, rope: Rope) -> Shape:
    return Shape(
        family="none",
        layers=layers,
        hidden=hidden,
        heads=mixer.heads,
        kv_heads=mixer.kv_heads,
        head_dim=mixer.head_dim,
        experts=1,
        top_k=1,
        expert_width=1,
        vocab=1,
        context_max=tokens,
        norm_epsilon=1e-6,
        rope=rope,
        attention_scale=mixer.head_dim**-0.5,
        mixers=(mixer,) * layers,
    )


def _drawn(mixer: Attention, hidden: int, quantized: bool, seed: tuple[int, int]) -> Weights:
    rng, indexer = np.random.default_rng(seed), mixer.indexer
    tensors: dict[str, NDArray[Any]] = {}
    for name, n, k in (
        *mixer_matrices(mixer, hidden),
        *(indexer.matrices(hidden) if indexer else ()),
    ):
        if quantized:
            tensors[f"{name}.w"] = rng.integers(1, 256, (n, k // BLOCK, BLOCK), np.uint8)
            tensors[f"{name}.s"] = np.full((n, k // BLOCK), 1 / 74 / k**0.5, np.float32)
        else:
            tensors[f"{name}.w"] = rng.standard_normal((n, k), np.float32) / k**0.5
    if indexer:
        for name in "index_q_norm", "index_k_norm":
            tensors[name] = rng.uniform(0.5, 1.5, indexer.head_dim).astype(np.float32)
    return Weights.made(tensors)
