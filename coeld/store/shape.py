"""Describes a model's dimensions, and how its matrices lie in blobs.

A matrix (N, K) is stored in one of three ways, and its tensors say which:

- tiled: `x.w` uint8, which names its format (coeld.store.tile_formats).
- row-major, quantised in blocks of B along K to 2, 3, 4 or 8 bits: `x.w` uint8, K*bits/8 bytes a
  row, and the scales `x.s` float32, K/B a row; value = (w - 2**(bits-1)) * scale. Blobs of experts
  have the shape com.microsoft::QMoE reads, (1, N, K*bits/8) and (1, N, K/B); all others that of
  com.microsoft::MatMulNBits, (N, K/B, B*bits/8) and (N, K/B).
- as it is: `x.w` float32, (1, N, K) for experts, (N, K) for all others, without `x.s`.

A bias, where there is one, is `x.b` float32. A router may be bfloat16.

Experts also have a *requantized* form: what is stored in 8 bits, as it is held in 4. Devices that
cannot hold a model as it is stored hold some layers so. Nothing is stored or fetched for that:
whoever loads such an expert requantizes the stored blob, alike on every device
(coeld.engine.model.requantize). What is stored in 4 bits or fewer stays as it is, and so does
float32, which is for measuring.
"""

from collections.abc import Sequence
from functools import cached_property
from math import prod
from typing import Annotated, Final, Literal, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from coeld.store.fields import NUMBER_MAX, Amount, Factor, Taps
from coeld.store.fields import Count as Count
from coeld.store.fields import Matrices as Matrices
from coeld.store.fields import Record as Record
from coeld.store.fields import Size as Size
from coeld.store.qwen4 import Indexer, Ngrams, Streams
from coeld.store.tile_formats import COLUMNS_MAX, RUN, TILE_FORMATS, format_name

ALIGN: Final = 64
"""Every weight begins at a multiple of this many bytes."""

PAGE: Final = 16 << 10
"""A weight whose size is a multiple of this also begins at one: several can then be mapped next to
each other, as one matrix, without a copy. The page size of a Raspberry Pi 5, larger than most."""

BITS: Final = (2, 3, 4, 8, 32)
"""Weights have one of these widths; 32 is float32."""

BLOCKS: Final = (16, 32, 64, 128)
"""One scale may cover any of these numbers of weights."""

HEAD_BLOCK: Final = 32
"""This many weights share a scale in the embedding and head of narrow models. That is fewer than in
the layers, because their error reaches the logits undamped. It also matches Q8_0 exactly, in which
GGUF files keep them."""

WIDE: Final = 1024
"""From this hidden size on, a row averages out more error, and the head's larger matrix gains more
time by larger blocks."""

STORED_BITS: Final = 8
"""Only experts of this width have a requantized form."""
REQUANTIZED_BITS: Final = 4
"""The requantized form has this width."""

SHARED: Final = "shared_gate.", "shared_up.", "shared_down."
SHARDED: Final = "qkv.", "q.", "k.", "v.", "in.", "z.", "o.", *SHARED
"""Lots carry the tensors of a trunk layer whose names begin like this (coeld.sizing.shares)."""

DOWN: Final = "down.w", "fc2.w", "fc2.s"
"""The columns of these tensors are the expert's neurons."""
DOWN_BIASES: Final = "down.b", "fc2.b"
RATES: Final = "alpha", "beta"
"""Names the small matrices of a delta net, which every device holds whole."""
STATE_COLUMNS: Final = 32
"""A delta net's heads are a multiple of this wide; as in delta_net.c."""

BYTES_PER_DTYPE: Final = {"uint8": 1, "bfloat16": 2, "float32": 4}


class TensorRef(Record, frozen=True, omit_defaults=True):
    """Locates a weight inside its blob's file."""

    dtype: Literal["uint8", "bfloat16", "float32"]
    shape: tuple[Count, ...]
    offset: Annotated[int, Meta(ge=0, lt=NUMBER_MAX, multiple_of=ALIGN)]
    """Counts bytes from the start of the blob."""
    layout: str = ""
    """Names the GGUF type of a tiled matrix."""
    multiplier: Factor = 1.0
    """All weights of a tiled matrix are multiplied by this."""
    by_stripe: bool = False
    """Its columns are stored stripe after stripe, so that one stripe can be read alone."""

    @property
    def bytes(self) -> int:
        return prod(self.shape) * BYTES_PER_DTYPE[self.dtype]

    @property
    def format(self) -> str:
        """Returns the key in TILE_FORMATS of a tiled matrix, else ""."""
        return self.layout and format_name(self.layout, self.shape[-1] if self.shape else 0)

    @property
    def numpy_dtype(self) -> str:
        """NumPy has no bfloat16: such an array holds the bits."""
        return "uint16" if self.dtype == "bfloat16" else self.dtype


class BlobRef(Record, frozen=True):
    """Identifies a file of the store by its content."""

    sha256: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    bytes: Size
    tensors: dict[str, TensorRef]

    @property
    def tiled(self) -> bool:
        """Returns whether its quantized matrices are tiled: either all are, or none."""
        return any(tensor.layout for tensor in self.tensors.values())

    @property
    def empty(self) -> bool:
        """Returns whether it only stands in for an expert, in one of `Shape.dense_layers`."""
        return "empty" in self.tensors


class Routing(Record, frozen=True):
    """Describes how a router's logits become the chosen experts and their gate weights.

    scores = `score`(logits + bias); the `top_k` experts with the largest scores (plus the layer's
    `router.correction`, where it has one) are chosen; their weights are their scores, divided by
    their sum plus `epsilon` if `renormalise`, times `scale`. Softmax with `renormalise` is the same
    as a softmax over the chosen logits alone.
    """

    score: Literal["softmax", "sigmoid"]
    renormalise: bool
    scale: Factor = 1.0
    epsilon: Amount = 0.0


class Rope(Record, frozen=True):
    """Describes a rotary position embedding, half-rotated ("neox"): pair (i, i + d/2) at position p
    turns by p * inverse_frequencies[i]; cos and sin are multiplied by `scale` (YaRN's attention
    factor). d is twice the number of frequencies; the rest of a wider head is not rotated."""

    inverse_frequencies: tuple[Amount, ...]
    scale: Amount = 1.0


class Activation(Record, frozen=True):
    """Describes SwiGLU: g = min(gate, limit), u = clamp(up, -limit, limit); g * sigmoid(alpha * g *
    (1 + cubic * g²)) * (u + beta). `limit` 0: none. With `cubic` it is GeGLU, in the tanh
    approximation."""

    alpha: Amount = 1.0
    beta: Amount = 0.0
    limit: Amount = 0.0
    cubic: Amount = 0.0


class Attention(Record, frozen=True, tag="gqa", omit_defaults=True):
    """Describes grouped-query attention."""

    heads: Count
    kv_heads: Count
    head_dim: Count
    window: Size
    """Attention sees this many tokens, or all if it is 0."""
    rope: Rope | None = None
    """None selects the model's rotary embedding."""
    gated: bool = False
    """Each head's query is followed by as many gates, whose sigmoid multiplies its output."""
    value_norm: bool = False
    """Each value head is normalized by an RMSNorm without a weight."""
    keys_as_values: bool = False
    """There is no v matrix: values are the keys before their norm and rotation."""
    indexer: Indexer | None = None
    """Selects the tokens that all heads attend to. None means all tokens."""
    shares_kv: bool = False
    """It has only queries, and reads the cache of an earlier layer (coeld.store.tail)."""

    @property
    def projections(self) -> tuple[int, ...]:
        """Returns the rows of q, k and v."""
        q, kv = self.heads * self.head_dim * (1 + self.gated), self.kv_heads * self.head_dim
        if self.shares_kv:
            return (q,)
        return (q, kv) if self.keys_as_values else (q, kv, kv)


class DeltaNet(Record, frozen=True, tag="gated_delta_net", omit_defaults=True):
    """Describes a Gated DeltaNet (Yang et al., arXiv 2412.06464); see
    coeld/engine/model/native/operators/delta_net.c.

    Value head j reads key head j % key_heads, as in GGUF files."""

    key_heads: Count
    value_heads: Count
    head_dim: Count
    taps: Taps
    grouped_output: bool = False
    """The output projection's columns list the value heads by key head instead."""
    sigmoid_gate: bool = False
    """The output gate is a sigmoid instead of SiLU."""

    @property
    def channels(self) -> int:
        """Returns the channels of the convolution: queries, keys and values."""
        return (2 * self.key_heads + self.value_heads) * self.head_dim


class ShortConv(Record, frozen=True, tag="short_conv"):
    """Describes LFM2's gated convolution; see coeld/engine/model/native/operators/short_conv.c."""

    channels: Count
    taps: Taps


Mixer = Attention | DeltaNet | ShortConv
"""A mixer exchanges information between tokens. The last two kinds are recurrent: they keep a state
of constant size in place of keys and values."""


class Shape(Record, frozen=True, dict=True):
    """Holds the dimensions of a model, and what its family does differently."""

    family: str
    layers: Count
    hidden: Count
    heads: Count
    kv_heads: Count
    head_dim: Count
    experts: Count
    """Counts the experts per layer. Each slice of a routed expert, or of a dense feed-forward
    block, counts as one."""
    top_k: Count
    """Counts the experts active per token. In a dense model, `top_k == experts`."""
    expert_width: Count
    """Counts the neurons per expert."""
    vocab: Count
    context_max: Count
    """The model was trained for this many tokens."""
    norm_epsilon: Factor
    rope: Rope
    attention_scale: Factor
    """Multiplies q k^T before the softmax."""
    routing: Routing | None = None
    """Is None in a dense model, whose slices are summed with weight 1."""
    activation: Activation = Activation()
    qk_norm: Literal["none", "head", "all"] = "none"
    """Selects the RMSNorm of q and k before the rotation: per head, or over all heads together."""
    windows: tuple[Size, ...] = ()
    """Gives for each layer how many tokens attention sees, its own included (as transformers and
    com.microsoft::GroupQueryAttention count). 0 means all, and an empty tuple all in every
    layer."""
    shared_width: Size = 0
    """Counts the neurons of the shared expert, or is 0 if there is none."""
    embedding_scale: Factor = 1.0
    """Embedded tokens are multiplied by this. (Other multipliers belong to weights.)"""
    slices: Count = 1
    """Each routed expert's neurons are cut into this many slices. The first slices of all experts
    come first, then the second ones, so a range of a layer's experts holds a part of each one."""
    stripes: Count = 1
    """Each of `experts` consists of this many stripes of different experts. Stripes are slices that
    are not lots of their own (coeld.store.slices)."""
    mixers: tuple[Mixer, ...] = ()
    """Gives each layer's mixer. If it is empty, all are attention with the sizes above. Otherwise
    those sizes are the first attention layer's."""
    dense_layers: Size = 0
    """Counts the leading layers without routed experts. Their feed-forward block is stored and
    divided like a shared expert, and their lots are `BlobRef.empty`."""
    dense_width: Size = 0
    post_norms: bool = False
    """As in Gemma: the outputs of attention and of the feed-forward block are normed. So are those
    of any shared and routed experts, and each has an input norm of its own, as has the router."""
    logit_cap: Amount = 0.0
    """Logits become cap * tanh(logits / cap); 0: they stay."""
    streams: Streams | None = None
    """None means one residual stream, with a norm before each block."""
    ngrams: Ngrams | None = None
    layer_embedding: Size = 0
    """Each layer gets this many values of a token from a table; see
    coeld/engine/model/native/operators/layer_embedding.c."""
    tail_widening: Count = 1
    """The experts of the layers from `tail_start` on are this many times as wide."""

    @cached_property
    def tail_start(self) -> int:
        """Returns the first layer without a KV cache of its own, or else `layers`."""
        return self.layers - sum(isinstance(m, Attention) and m.shares_kv for m in self.mixers)

    def of_layer(self, layer: int) -> "Shape":
        """Returns the shape in which all experts are as wide as this layer's."""
        if self.tail_widening == 1:
            return self
        factor = self.tail_widening if layer >= self.tail_start else 1
        return replace(self, expert_width=self.expert_width * factor, tail_widening=1)

    @property
    def residual_width(self) -> int:
        """Counts the values of a token's hidden state between layers and after the last."""
        return self.hidden * (self.streams.count if self.streams else 1)

    def mixer(self, layer: int) -> Mixer:
        if self.mixers:
            return self.mixers[layer]
        window = self.windows[layer] if self.windows else 0
        return Attention(self.heads, self.kv_heads, self.head_dim, window)

    def shared_width_of(self, layer: int) -> int:
        return self.dense_width if layer < self.dense_layers else self.shared_width

    def routes(self, layer: int) -> bool:
        return self.routing is not None and layer >= self.dense_layers

    @property
    def ropes(self) -> tuple[Rope, ...]:
        """Returns the distinct rotary embeddings of the layers."""
        own = (mixer.rope for mixer in self.mixers if isinstance(mixer, Attention) and mixer.rope)
        return tuple(dict.fromkeys((self.rope, *own)))

    @property
    def routed(self) -> int:
        """Counts the whole experts, among which a router chooses."""
        return self.experts // self.slices

    @property
    def parts(self) -> int:
        """Counts the experts, slices or stripes of a layer, which the kernels compute one by
        one."""
        return self.experts * self.stripes

    @property
    def part_width(self) -> int:
        """Counts the neurons of each of `parts`."""
        return self.expert_width // self.stripes


class MatrixFormat(NamedTuple):
    """Describes how a matrix is stored."""

    bits: int
    block: int
    """This many columns share a scale and cannot be split. It is 0 for float32."""


def matrix_form(blob: BlobRef, name: str, n: int, k: int) -> MatrixFormat:
    """Returns the form of matrix `name` (n, k). Raises ValueError when its tensors contradict
    that."""
    w, s = blob.tensors.get(f"{name}.w"), blob.tensors.get(f"{name}.s")
    if w and w.format:
        return _tiled_form(w, name, n, k)
    lead = (1,) if name in ("fc1", "fc2") else ()
    if w and w.dtype == "float32" and s is None and w.shape == (*lead, n, k):
        return MatrixFormat(32, 0)
    if w and s and (w.dtype, s.dtype) == ("uint8", "float32") and s.shape:
        bits, block = 8 * w.bytes // (n * k), k // s.shape[-1]
        scales = (*lead, n, k // block) if block in BLOCKS and k % block == 0 else None
        levels = (1, n, k * bits // 8) if lead else (n, k // (block or 1), block * bits // 8)
        if bits in BITS and s.shape == scales and w.shape == levels:
            return MatrixFormat(bits, block)
    raise ValueError(f"weight {name} does not match the model's shape")


def _tiled_form(w: TensorRef, name: str, n: int, k: int) -> MatrixFormat:
    if (fmt := TILE_FORMATS.get(w.format)) is None:
        raise ValueError(f"weight {name} has the unknown layout {w.format[:40]!r}")
    if k % fmt.block or k > COLUMNS_MAX or (w.dtype, w.shape) != ("uint8", fmt.shape(n, k)):
        raise ValueError(f"weight {name} does not match the model's shape")
    return MatrixFormat(fmt.bits, fmt.block)


def activation_form(blob: BlobRef, name: str, n: int, k: int) -> MatrixFormat:
    """Returns the form in which the kernels round the activations for a matrix."""
    if blob.tensors[f"{name}.w"].dtype == "bfloat16":
        return MatrixFormat(32, 16)  # see multiply_floats in floats.inc
    form = matrix_form(blob, name, n, k)
    return MatrixFormat(8, RUN) if blob.tensors[f"{name}.w"].format else form


def activation_bytes(size: int, block: int) -> int:
    """Returns the bytes of `size` activations of a token, laid out as by `rows_at` in tiles.c. A
    `block` of 0 means float32."""
    return size + 64 * -(-size // (8 * block)) if block else 4 * size


def form_name(blob: BlobRef, name: str, n: int, k: int) -> str:
    """Returns a name for people, such as "Q4_K" or "8 bits"."""
    return blob.tensors[f"{name}.w"].layout or f"{matrix_form(blob, name, n, k).bits} bits"


def trunk_format(bits: int) -> str:
    """Returns the tiled format of trunk widths that have no row-major form; "" for the others."""
    return "" if bits in BITS else f"Q{bits}_0"


def matrix_bytes(n: int, k: int, form: MatrixFormat) -> int:
    """Returns the bytes of the levels and scales of a matrix (n, k) that an import quantizes."""
    if fmt := trunk_format(form.bits):
        return prod(TILE_FORMATS[fmt].shape(n, k))
    return 4 * n * k if form.bits == 32 else n * k * form.bits // 8 + 4 * n * k // form.block


def tensor_bytes(ref: BlobRef) -> int:
    """Returns the bytes of the weights in a blob, without the ONNX framing around them."""
    return sum(tensor.bytes for tensor in ref.tensors.values())


def attention_bytes(trunk_layer: BlobRef, prefixes: tuple[str, ...] = SHARDED) -> int:
    """Returns the bytes of the sharded matrices: the mixer's and those of a shared expert."""
    return sum(t.bytes for name, t in trunk_layer.tensors.items() if name.startswith(prefixes))


def head_form(hidden: int, trunk_bits: int) -> MatrixFormat:
    """Returns the form of the embedding and the head, which have at least 8 bits."""
    if trunk_bits == 32:
        return MatrixFormat(32, 0)
    return MatrixFormat(
        8, BLOCKS[-1] if hidden >= WIDE and hidden % BLOCKS[-1] == 0 else HEAD_BLOCK
    )


def expert_matrices(shape: Shape, tiled: bool = False) -> Matrices:
    """Returns the matrices of one expert. `shape` is that of its layer (`Shape.of_layer`)."""
    h, width = shape.hidden, shape.expert_width
    if tiled:
        return ("gate", width, h), ("up", width, h), ("down", h, width)
    return ("fc1", 2 * width, h), ("fc2", h, width)


def trunk_matrices(shape: Shape, tiled: bool = False, layer: int = 0) -> Matrices:
    """Returns the matrices of a trunk layer that may be quantized. The first reads its input."""
    h, mixer = shape.hidden, shape.mixer(layer)
    whole = [(n, mixer.value_heads, h) for n in RATES] if isinstance(mixer, DeltaNet) else []
    if isinstance(mixer, Attention) and mixer.indexer:
        whole += mixer.indexer.matrices(h)
    if shape.streams:
        whole += shape.streams.matrices(h, "attention") + shape.streams.matrices(h, "ffn")
    if shape.ngrams and shape.ngrams.layer == layer:
        whole += shape.ngrams.matrices(h, shape.residual_width)
    whole += layer_embedding_matrices(shape)
    return *mixer_matrices(mixer, h, tiled), *shared_matrices(shape, layer), *whole


def layer_embedding_matrices(shape: Shape) -> Matrices:
    h, width = shape.hidden, shape.layer_embedding
    return (("ple_in", width, h), ("ple_gate", width, h), ("ple_out", h, width)) if width else ()


def output_matrices(shape: Shape) -> Matrices:
    """Returns the matrices that the head's blob has besides the head."""
    return shape.streams.matrices(shape.hidden, "output") if shape.streams else ()


def mixer_matrices(mixer: Mixer, h: int, tiled: bool = False) -> Matrices:
    """Returns the sharded matrices: the input projections, then the output projection."""
    if isinstance(mixer, ShortConv):
        return ("in", 3 * mixer.channels, h), ("o", h, mixer.channels)
    if isinstance(mixer, DeltaNet):
        values = mixer.value_heads * mixer.head_dim
        return ("in", mixer.channels, h), ("z", values, h), ("o", h, values)
    apart = [(name, n, h) for name, n in zip("qkv", mixer.projections, strict=False)]
    first = apart if tiled else [("qkv", sum(mixer.projections), h)]
    return *first, ("o", h, mixer.heads * mixer.head_dim)


def mixer_weights(mixers: Sequence[Mixer], h: int, shared_width: int, dense_layers: int) -> int:
    """Counts the weights of the average layer's mixer and, if it routes, its shared expert."""
    weights = sum(n * k for mixer in mixers for _name, n, k in mixer_matrices(mixer, h))
    return (weights + 3 * h * shared_width * (len(mixers) - dense_layers)) // len(mixers)


def shared_matrices(shape: Shape, layer: int) -> Matrices:
    h, width = shape.hidden, shape.shared_width_of(layer)
    all_three = ("shared_gate", width, h), ("shared_up", width, h), ("shared_down", h, width)
    return all_three if width else ()


def requantized_ref(shape: Shape, ref: BlobRef) -> BlobRef:
    """Returns an expert's requantized form, which is in no file, or the expert if it has none."""
    if ref.empty:
        return ref
    tensors = dict(ref.tensors)
    for name, n, k in expert_matrices(shape, ref.tiled):
        if matrix_form(ref, name, n, k).bits != STORED_BITS:
            return ref
        stored = tensors[f"{name}.w"]
        fmt = stored.format and f"Q{REQUANTIZED_BITS}_0"
        sizes = TILE_FORMATS[fmt].shape(n, k) if fmt else (1, n, k * REQUANTIZED_BITS // 8)
        tensors[f"{name}.w"] = replace(stored, shape=sizes, layout=fmt)
    return BlobRef(ref.sha256, ref.bytes, tensors)
