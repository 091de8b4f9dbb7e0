"""Builds the ONNX graph of a vision encoder, from patches to embeddings (coeld.store.vision).

All three families are pre-norm vision transformers. They differ in positions, norms, and how the
patches of a token are merged. All operators are standard except MultiHeadAttention: ONNX Runtime's
Attention is slower and holds all scores at once, 400 MB for Gemma's largest images.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import gcd, isqrt
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.compression.weights import Floats
from coeld.engine.model.quantizer import quantize
from coeld.errors import UnsupportedModel
from coeld.importing.encoders.graph_builder import GraphBuilder
from coeld.importing.encoders.vision_config import VisionConfig
from coeld.importing.families.rope import plain_frequencies
from coeld.importing.formats.checkpoint import unusable
from coeld.store.onnx_blobs import MICROSOFT
from coeld.store.onnx_messages import FLOAT, INT64, UINT8, OnnxNode, Value

ROTATED: Final = 64
"""This many columns are rotated together."""
GEMMA_POSITIONS: Final = 2048
"""This many rows of Gemma's position tables are kept: more than any image has patches on a side."""

Read = Callable[[], Floats]


class VisionGraph(GraphBuilder):
    """Building it checks all tensors and reads no values. Raises BadModelFile, UnsupportedModel."""

    opset = 23

    def __init__(self, config: VisionConfig, quantized: bool) -> None:
        super().__init__()
        self._config, self._tower, self._quantized = config, config.tower, quantized
        self._gemma = config.tower.family == "gemma4"
        self._unused = set(config.names)
        self._dim = config.tower.hidden // config.heads
        self._scaled: dict[str, tuple[str, ...]] = {}
        """Caches for each input of an int8 product its row scales and DynamicQuantizeLinear's
        outputs."""
        x = self._op("Add", self._patches(), self._positions())
        rope = self._rope() if config.tower.family != "idefics3" else ()
        for layer in range(config.tower.layers):
            self.files.append([])
            x = self._attention(x, f"v.blk.{layer}.", rope)
            x = self._feed_forward(x, f"v.blk.{layer}.")
        self.files.append([])
        self._output = self._merged(x)
        if self._unused:
            raise UnsupportedModel(
                f"the vision encoder of {config.checkpoint.source} has a tensor "
                f"{config.names[min(self._unused)]!r} that coeld does not know."
            )

    def serialized(self, file_names: Sequence[str]) -> bytes:
        inputs = [Value("patches", UINT8, ["n", 3 * self._tower.patch**2])]
        inputs.append(Value("positions", INT64, ["n", 2]))
        output = Value(self._output, FLOAT, ["tokens", self._config.output])
        return self._model(inputs, output, file_names)

    def _patches(self) -> str:
        """Embeds the patches as (1, n, hidden). Gemma's model scales its normalized pixels once
        more."""
        config, area = self._config, self._tower.patch**2
        scale, shift = 1 / (255 * np.array(config.std)), -np.array(config.mean) / config.std
        scale, shift = (2 * scale, 2 * shift - 1) if self._gemma else (scale, shift)
        x = self._op("Unsqueeze", self._op("Cast", "patches", to=FLOAT), self._ints([0]))
        x = self._op("Mul", x, self._constant(np.tile(scale, area).astype("f4")))
        x = self._op("Add", x, self._constant(np.tile(shift, area).astype("f4")))
        kernel = self._floats("v.patch_embd.weight", (3 * area, self._tower.hidden), self._kernel())
        return self._biased(self._op("MatMul", x, kernel), "v.patch_embd", self._tower.hidden)

    def _kernel(self) -> Read:
        """Returns a reader of the patch kernel (patch * patch * 3, hidden). Qwen sees a still image
        as two equal frames."""
        name, hidden, patch = "v.patch_embd.weight", self._tower.hidden, self._tower.patch
        shape = self._shape(name)
        if len(shape) == 2:
            flat = self._tensor(name, hidden, 3 * patch**2)
            return lambda: flat().T
        frames = [name, f"{name}.1"] if f"{name}.1" in self._config.names else [name]
        reads = [self._tensor(each, hidden, 3, *shape[2:-2], patch, patch) for each in frames]

        def read() -> Floats:
            parts = [each().reshape(hidden, 3, -1, patch**2) for each in reads]
            summed: Floats = np.concatenate(parts, 2).sum(2)
            return summed.T.reshape(-1, hidden)

        return read

    def _positions(self) -> str:
        """Gemma has a table for each axis. The others' square table is resized to the image."""
        name, hidden = "v.position_embd.weight", self._tower.hidden
        if self._gemma:
            length = self._shape(name)[-2]
            read = self._tensor(name, 2, length, hidden)
            rows = min(length, GEMMA_POSITIONS)
            table = self._floats(name, (2 * rows, hidden), lambda: read()[::-1, :rows])
            both = self._op("Gather", table, self._op("Add", "positions", self._ints([0, rows])))
            return self._op("ReduceSum", both, self._ints([1]), keepdims=0)
        side = isqrt(self._shape(name)[0])
        table = self._floats(name, (1, side, side, hidden), self._tensor(name, side**2, hidden))
        last = self._op("ReduceMax", "positions", self._ints([0]), keepdims=0)
        grid = self._op("Add", last, self._ints(1))
        sizes = self._op("Concat", self._ints([1]), grid, self._ints([hidden]), axis=0)
        how: dict[str, Any] = {"mode": "linear", "coordinate_transformation_mode": "align_corners"}
        resized = self._op("Resize", table, "", "", sizes, **how)
        return self._op("GatherND", self._op("Squeeze", resized, self._ints([0])), "positions")

    def _rope(self) -> tuple[str, ...]:
        """Returns the inputs of RotaryEmbedding: half of the frequencies turn by row, half by
        column."""
        frequencies = plain_frequencies(self._config.theta, self._dim // 2).astype("f4")
        axes = self._op("Unsqueeze", self._op("Cast", "positions", to=FLOAT), self._ints([2]))
        angles = self._op("Mul", axes, self._constant(frequencies))
        angles = self._reshaped(angles, 1, -1, self._dim // 2)
        return self._op("Cos", angles), self._op("Sin", angles)

    def _attention(self, x: str, layer: str, rope: tuple[str, ...]) -> str:
        hidden, heads = self._tower.hidden, self._config.heads
        normed = self._norm(x, layer + "ln1")
        q, k, v = (self._projected(normed, layer, part) for part in "qkv")
        if rope:
            q, k = (self._op("RotaryEmbedding", each, *rope, num_heads=heads) for each in (q, k))
        scale = 1.0 if self._gemma else self._dim**-0.5
        y = self._op("MultiHeadAttention", q, k, v, domain=MICROSOFT, num_heads=heads, scale=scale)
        y = self._linear(y, layer + "attn_out", hidden, hidden)
        return self._op("Add", x, self._norm(y, layer + "attn_post_norm") if self._gemma else y)

    def _projected(self, x: str, layer: str, part: str) -> str:
        """Computes queries, keys or values. Gemma's rotated pairs are moved to where Qwen has
        them."""
        hidden, dim, name = self._tower.hidden, self._dim, f"{layer}attn_{part}"
        if f"{layer}attn_qkv.weight" in self._config.names:
            rows = np.arange(hidden) + "qkv".index(part) * hidden
            return self._linear(x, f"{layer}attn_qkv", 3 * hidden, hidden, rows)
        if not self._gemma:
            return self._linear(x, name, hidden, hidden)
        order = np.arange(hidden).reshape(-1, 4, dim // 4)[:, [2, 0, 3, 1]].ravel()
        y = self._linear(x, name, hidden, hidden, None if part == "v" else order)
        if part == "v":
            weight = self._constant(np.ones(dim, "f4"))
        else:
            read = self._tensor(f"{name}_norm.weight", dim)
            weight = self._floats(f"{name}_norm", (dim,), lambda: read()[order[:dim]])
        y = self._rms_norm(self._reshaped(y, -1, dim), weight)
        return self._reshaped(y, 1, -1, hidden)

    def _feed_forward(self, x: str, layer: str) -> str:
        hidden, width, up, down = self._tower.hidden, self._tower.width, "ffn_up", "ffn_down"
        if self._shape(f"{layer}{down}.weight") == (width, hidden) != (hidden, width):
            up, down = down, up  # as older mmproj files have them
        normed = self._norm(x, layer + "ln2")
        y = self._linear(normed, layer + up, width, hidden)
        if self._gemma:
            gate = self._linear(normed, layer + "ffn_gate", width, hidden)
            y = self._op("Mul", self._op("Gelu", gate, approximate="tanh"), y)
        else:
            y = self._op("Gelu", y, approximate="tanh")
        y = self._linear(y, layer + down, hidden, width)
        return self._op("Add", x, self._norm(y, layer + "ffn_post_norm") if self._gemma else y)

    def _merged(self, x: str) -> str:
        """Merges the patches of each token, and projects them to (tokens, output)."""
        hidden, patches, output = self._tower.hidden, self._tower.merge**2, self._config.output
        if not self._gemma:
            wide = patches * hidden
            x = self._reshaped(self._norm(x, "v.post_ln"), -1, wide)
            if self._tower.family == "idefics3":
                return self._linear(x, "mm.model.fc", output, wide)
            x = self._op("Gelu", self._linear(x, "mm.0", wide, wide))
            return self._linear(x, "mm.2", output, wide)
        x = self._reshaped(x, -1, patches, hidden)
        x = self._op("ReduceMean", x, self._ints([1]), keepdims=0)
        x = self._op("Mul", x, self._constant(np.array(hidden**0.5, "f4")))
        if "v.std_bias" in self._config.names:
            x = self._op("Sub", x, self._vector("v.std_bias", hidden))
            x = self._op("Mul", x, self._vector("v.std_scale", hidden))
        x = self._rms_norm(x, self._constant(np.ones(hidden, "f4")))
        return self._linear(x, "mm.input_projection", output, hidden)

    def _linear(self, x: str, name: str, n: int, k: int, rows: NDArray[Any] | None = None) -> str:
        """Computes x @ W.T + b, with only some `rows` of both."""
        chosen = np.arange(n) if rows is None else rows
        whole = self._tensor(f"{name}.weight", n, k)
        label = f"{name}.{chosen[0]}"
        x = self._clamped(x, f"{name}.input")
        if self._quantized:
            y = self._int8_product(x, label, (len(chosen), k), lambda: whole()[chosen])
        else:
            matrix = self._floats(label, (k, len(chosen)), lambda: whole()[chosen].T)
            y = self._op("MatMul", x, matrix)
        return self._clamped(self._biased(y, name, n, chosen), f"{name}.output")

    def _clamped(self, x: str, name: str) -> str:
        """Applies the limits that Gemma 4 E2B and E4B have around each matrix."""
        if f"{name}_min" not in self._config.names:
            return x
        ends = (f"{name}_{end}" for end in ("min", "max"))
        return self._op("Clip", x, *(self._floats(end, (), self._limit(end)) for end in ends))

    def _limit(self, name: str) -> Read:
        """Unlike a weight, a limit may be infinite."""
        self._tensor(name, 1)
        checkpoint, own = self._config.checkpoint, self._config.names[name]
        return lambda: checkpoint.tensors[own].decode(checkpoint.read_bytes(own))

    def _int8_product(self, x: str, name: str, shape: tuple[int, int], read: Read) -> str:
        """Both factors have one scale for each row, for which ONNX Runtime's kernels are twice as
        fast as for blocks. Rotating both first spreads their outliers, which wins back the
        accuracy (Ashkboos et al., QuaRot, 2024)."""
        n, k = shape
        block = gcd(k, ROTATED)
        if x not in self._scaled:
            hadamard = self._constant(_rotated(np.eye(block, dtype="f4"), block) / block)
            rotated = self._op("MatMul", self._reshaped(x, -1, block), hadamard)
            rotated = self._op("Reshape", rotated, self._op("Shape", x))
            largest = self._op("ReduceMax", self._op("Abs", rotated), self._ints([-1]))
            largest = self._op("Add", largest, self._constant(np.array(1e-20, "f4")))
            rows = self._op("Div", rotated, largest)
            outputs = [f"{rows}.{output}" for output in ("levels", "scale", "zero")]
            self._nodes.append(OnnxNode("DynamicQuantizeLinear", [rows], outputs))
            self._scaled[x] = largest, *outputs

        def part(index: int) -> list[NDArray[Any]]:
            levels, scales = quantize(_rotated(read(), block), 8, k)
            return [((levels ^ 128).view("i1").T, scales)[index]]

        largest, levels, scale, zero = self._scaled[x]
        weights = self._weight(name, "i1", (k, n), partial(part, 0))
        scales = self._op("Mul", scale, self._weight(f"{name}.s", "f4", (n,), partial(part, 1)))
        sums = self._op("Cast", self._op("MatMulInteger", levels, weights, zero), to=FLOAT)
        return self._op("Mul", self._op("Mul", sums, scales), largest)

    def _biased(self, x: str, name: str, n: int, rows: NDArray[Any] | None = None) -> str:
        if f"{name}.bias" not in self._config.names:
            return x
        chosen = np.arange(n) if rows is None else rows
        read = self._tensor(f"{name}.bias", n)
        bias = self._floats(f"{name}.bias.{chosen[0]}", chosen.shape, lambda: read()[chosen])
        return self._op("Add", x, bias)

    def _norm(self, x: str, name: str) -> str:
        weight = self._vector(f"{name}.weight", self._tower.hidden)
        if self._gemma:
            return self._rms_norm(x, weight)
        bias = self._vector(f"{name}.bias", self._tower.hidden)
        return self._op("LayerNormalization", x, weight, bias, epsilon=self._config.epsilon)

    def _rms_norm(self, x: str, weight: str) -> str:
        return self._op("RMSNormalization", x, weight, epsilon=self._config.epsilon)

    def _reshaped(self, x: str, *shape: int) -> str:
        return self._op("Reshape", x, self._ints([*shape]))

    def _vector(self, name: str, size: int) -> str:
        return self._floats(name, (size,), self._tensor(name, size))

    def _floats(self, name: str, shape: tuple[int, ...], read: Read) -> str:
        return self._weight(name, "f4", shape, lambda: [read()])

    def _shape(self, name: str) -> tuple[int, ...]:
        checkpoint, names = self._config.checkpoint, self._config.names
        if name not in names:
            raise unusable(checkpoint.source, "vision encoder", f"it has no tensor {name}")
        return checkpoint.tensors[names[name]].shape

    def _tensor(self, name: str, *shape: int) -> Read:
        checkpoint = self._config.checkpoint
        if (found := self._shape(name)) != shape:
            what = f"tensor {self._config.names[name]} has the shape {found}, not {shape}"
            raise unusable(checkpoint.source, "vision encoder", what)
        self._unused.discard(name)
        return partial(checkpoint.read, self._config.names[name])


def _rotated(rows: Floats, block: int) -> Floats:
    """Multiplies each block of columns by a Hadamard matrix, bit-identically on every machine."""
    x: Floats = rows.reshape(-1, block).T
    for half in (1 << bit for bit in range(block.bit_length() - 1)):
        pairs = x.reshape(-1, 2, half, x.shape[-1])
        x = np.stack([pairs[:, 0] + pairs[:, 1], pairs[:, 0] - pairs[:, 1]], 1)
    return x.reshape(block, -1).T.reshape(rows.shape)
