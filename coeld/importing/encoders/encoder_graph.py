"""Builds the ONNX graph of an embedding model, from token ids to the pooled vector, and its
weights.

A reranker also takes `token_types`, and its vector has one element: the logit of a pair of texts.

The graph takes one text, so there is no padding and no mask, and an embedding does not depend on
what else was in the request. Weights are external data, which ONNX Runtime maps: of the token
embeddings, the largest part of a multilingual model, only rows that occur are read.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.quantizer import quantize
from coeld.importing.encoders.encoder_config import ACTIVATIONS, EncoderConfig
from coeld.importing.encoders.graph_builder import GraphBuilder
from coeld.importing.formats.checkpoint import Checkpoint, unusable
from coeld.store.onnx_blobs import ACCURACY, MICROSOFT
from coeld.store.onnx_messages import FLOAT, INT64, OnnxNode, Value

BLOCK: Final = 32
"""This many weights share a scale."""
ROWS: Final = 4096
"""This many rows of a matrix are converted at a time."""
WORDS: Final = "embeddings.word_embeddings.weight"
BUCKET_STARTS: Final = (*range(1, 9), 12, 16, 23, 32, 46, 64, 91)
"""The 16 buckets of one direction of MPNet's relative attention begin at these distances."""


class EncoderGraph(GraphBuilder):
    """Building it checks all tensors' shapes and reads no values. Raises BadModelFile."""

    def __init__(self, checkpoint: Checkpoint, config: EncoderConfig, quantized: bool) -> None:
        super().__init__()
        self._checkpoint, self._config, self._size = checkpoint, config, config.dimensions
        self._quantized, self._ranks = quantized, config.pooling == "rank"
        self.dimensions = 1 if self._ranks else self._size.hidden_size
        # Checkpoints that were saved with a head prefix all names, as in "bert.embeddings".
        prefixes = (name.removesuffix(WORDS) for name in checkpoint.tensors if name.endswith(WORDS))
        self._prefix = next(prefixes, "")
        self.unused = set(checkpoint.tensors)
        x = self._embeddings()
        bias = self._relative_bias() if config.family.relative_bias else ""
        for index in range(self._size.num_hidden_layers):
            x = self._layer(x, bias, config.family.layer.format(index))
        self._nodes.append(OnnxNode("Squeeze", [self._pooled(x), self._ints([0])], ["embedding"]))

    def serialized(self, weights_file: str) -> bytes:
        names = ("tokens", "token_types") if self._ranks else ("tokens",)
        inputs = [Value(name, INT64, ["n"]) for name in names]
        return self._model(inputs, Value("embedding", FLOAT, [self.dimensions]), [weights_file])

    def _indices(self) -> str:
        return self._op("Range", self._ints(0), self._op("Size", "tokens"), self._ints(1))

    def _positions(self) -> str:
        """RoBERTa and MPNet count from after the padding token's id, and skip that token."""
        if not self._config.family.positions_after_padding:
            return self._indices()
        padding = self._ints(self._config.first_position - 1)
        counted = self._op("Cast", self._op("Not", self._op("Equal", "tokens", padding)), to=INT64)
        counts = self._op("CumSum", counted, self._ints(0))
        return self._op("Add", self._op("Mul", counts, counted), padding)

    def _embeddings(self) -> str:
        size, used = self._size, self._config.first_position + self._config.tokens_max
        table = self._source(
            "embeddings.position_embeddings.weight", size.max_position_embeddings, size.hidden_size
        )
        shape = used, size.hidden_size
        rows = self._weight(table, "f4", shape, lambda: [self._checkpoint.read(table, 0, used)])
        x = self._op("Add", self._words(), self._op("Gather", rows, self._positions()))
        if self._config.family.token_types:
            x = self._op("Add", x, self._token_types())
        return self._norm(self._op("Unsqueeze", x, self._ints([0])), "embeddings.LayerNorm")

    def _token_types(self) -> str:
        """Only a pair of texts has a second type, and only if the model has a row for it."""
        hidden = self._size.hidden_size
        name = self._source("embeddings.token_type_embeddings.weight", None, hidden)
        if self._ranks and self._checkpoint.tensors[name].shape[0] > 1:
            return self._op("Gather", self._floats(name), "token_types")
        return self._weight(name, "f4", (hidden,), lambda: [self._checkpoint.read(name, 0, 1)])

    def _words(self) -> str:
        hidden = self._size.hidden_size
        name = self._source(WORDS, self._size.vocab_size, hidden)
        if not self._quantizes(hidden):
            return self._op("Gather", self._floats(name), "tokens")
        levels, scales = (self._op("Gather", part, "tokens") for part in self._blocks(name))
        zero = self._constant(np.array(128, np.float32))
        steps = self._op("Sub", self._op("Cast", levels, to=FLOAT), zero)
        blocks = self._op("Mul", steps, self._op("Unsqueeze", scales, self._ints([2])))
        return self._op("Reshape", blocks, self._ints([-1, hidden]))

    def _relative_bias(self) -> str:
        """Builds the bias (1, heads, n, n) that all layers share."""
        reach, heads = self._config.tokens_max, self._size.num_attention_heads
        name = self._source("encoder.relative_attention_bias.weight", 32, heads)
        offsets = np.arange(1 - reach, reach)
        buckets = 16 * (offsets > 0) + np.searchsorted(BUCKET_STARTS, abs(offsets), "right")
        shape = 1, heads, len(offsets)
        table = self._weight(name, "f4", shape, lambda: [self._checkpoint.read(name)[buckets].T])
        positions = self._indices()
        keys = self._op("Add", positions, self._ints(reach - 1))
        index = self._op("Sub", keys, self._op("Unsqueeze", positions, self._ints([1])))
        return self._op("Gather", table, index, axis=2)

    def _layer(self, x: str, bias: str, layer: str) -> str:
        size, family = self._size, self._config.family
        hidden, wide = size.hidden_size, size.intermediate_size
        qkv = [self._linear(x, layer + name, hidden, hidden) for name in family.qkv]
        inputs = [*qkv, "", "", bias] if bias else qkv
        heads = size.num_attention_heads
        mixed = self._op("MultiHeadAttention", *inputs, domain=MICROSOFT, num_heads=heads)
        attended = self._linear(mixed, layer + family.output, hidden, hidden)
        x = self._norm(self._op("Add", x, attended), layer + family.attention_norm)
        up = self._linear(x, layer + family.up, wide, hidden)
        active = self._op("Gelu", up, approximate=ACTIVATIONS[size.hidden_act])
        down = self._linear(active, layer + family.down, hidden, wide)
        return self._norm(self._op("Add", x, down), layer + family.ffn_norm)

    def _pooled(self, x: str) -> str:
        """Pools (1, n, hidden) to (1, dimensions)."""
        match self._config.pooling:
            case "rank":
                dense, activation, score = self._config.family.head
                hidden = self._size.hidden_size
                first = self._op("Gather", x, self._ints(0), axis=1)
                x = self._op(activation, self._linear(first, dense, hidden, hidden, exact=True))
                x = self._linear(x, score, 1, hidden, exact=True)
            case "cls" | "lasttoken" as mode:
                x = self._op("Gather", x, self._ints(0 if mode == "cls" else -1), axis=1)
            case "mean" | "max" as mode:
                x = self._op(f"Reduce{mode.title()}", x, self._ints([1]), keepdims=0)
            case "mean_sqrt_len_tokens":
                root = self._op("Sqrt", self._op("Cast", self._op("Size", "tokens"), to=FLOAT))
                x = self._op("Div", self._op("ReduceSum", x, self._ints([1]), keepdims=0), root)
        return self._op("LpNormalization", x) if self._config.normalized else x

    def _linear(self, x: str, name: str, n: int, k: int, exact: bool = False) -> str:
        matrix = self._source(f"{name}.weight", n, k)
        bias = self._floats(self._source(f"{name}.bias", n))
        if self._quantizes(k) and not exact:
            inputs = x, *self._blocks(matrix), "", "", bias
            form = {"bits": 8, "block_size": BLOCK, "accuracy_level": ACCURACY}
            return self._op("MatMulNBits", *inputs, domain=MICROSOFT, K=k, N=n, **form)
        transposed = self._weight(matrix, "f4", (k, n), lambda: [self._checkpoint.read(matrix).T])
        return self._op("Add", self._op("MatMul", x, transposed), bias)

    def _norm(self, x: str, name: str) -> str:
        hidden, epsilon = self._size.hidden_size, self._size.layer_norm_eps
        parts = (self._floats(self._source(f"{name}.{end}", hidden)) for end in ("weight", "bias"))
        return self._op("LayerNormalization", x, *parts, epsilon=epsilon)

    def _quantizes(self, columns: int) -> bool:
        return self._quantized and columns % BLOCK == 0

    def _blocks(self, name: str) -> tuple[str, str]:
        """Adds the levels and scales of a matrix in 8 bits."""
        n, k = self._checkpoint.tensors[name].shape

        def part(index: int) -> Iterator[NDArray[Any]]:
            return (quantize(rows, 8, BLOCK)[index] for rows in self._rows(name))

        levels = self._weight(name, "u1", (n, k // BLOCK, BLOCK), partial(part, 0))
        return levels, self._weight(f"{name}.scales", "f4", (n, k // BLOCK), partial(part, 1))

    def _floats(self, name: str) -> str:
        shape = self._checkpoint.tensors[name].shape
        return self._weight(name, "f4", shape, partial(self._rows, name))

    def _rows(self, name: str) -> Iterator[NDArray[np.float32]]:
        for start in range(0, self._checkpoint.tensors[name].shape[0], ROWS):
            yield self._checkpoint.read(name, start, start + ROWS)

    def _source(self, name: str, *shape: int | None) -> str:
        """Returns the full name of a tensor, and checks its shape. None allows any length."""
        source = self._checkpoint.source
        name = name if name in self._checkpoint.tensors else self._prefix + name  # a head has none
        if name not in self._checkpoint.tensors:
            raise unusable(source, "model", f"it has no tensor {name}")
        found = self._checkpoint.tensors[name].shape
        if found != (shape[0] or found[0], *shape[1:]):
            raise unusable(source, "model", f"tensor {name} has the shape {found}, not {shape}")
        self.unused.discard(name)
        return name
