"""Lists the tensors of each blob of a model, and checks that it has them.

With H hidden, Q heads*head_dim, KV kv_heads*head_dim, I expert_width, S shared_width, V vocab and
E routed. (N, K) are matrices in any form, other tensors float32; what is in [ ] may be absent.

- embedding: `embedding` (V, H).
- head: `head` (V, H), `norm` (H,). With tied embeddings, head and embedding are the same blob.
  With C streams `norm` is (C*H,), and there are `output_down` and `output_up`, as in a layer.
- trunk[l]: `attention_norm`, `ffn_norm` (H,); the mixer's output projection `o`, [`o.b` (H,)];
  - attention: `qkv` (Q+2*KV, H), rows of q and k ordered for half-rotated rotary embedding,
    [`qkv.b`]; with qk_norm `q_norm`, `k_norm`, (head_dim,) each, or (Q,) and (KV,);
    [`sinks` (heads,): logits of a key that is always there and has no value];
  - delta net: `in` (queries, keys, values), `z` (output gates), `alpha`, `beta` (value heads, H);
    `taps` (taps, channels); `decay`, `decay_bias` (value heads,); `head_norm` (head_dim,);
  - short convolution: `in` (input gates, output gates, values); `taps` (taps, channels);
  - with routing `router.w` float32 or bfloat16 (E, H), [`router.b`, `router.correction` (E,)],
    [`router.scale` (E,): multiplies each expert's weight];
  - with a shared expert `shared_gate`, `shared_up` (S, H), `shared_down` (H, S),
    [`shared_score` (1, H): its output is times sigmoid(x @ shared_score)];
  - with post_norms `attention_post_norm` and `feed_forward_norms` (H,), and [`layer_scale` (1,)],
    which multiplies the layer's output;
  - with per-layer embeddings of P values `ple_in`, `ple_gate` (P, H), `ple_out` (H, P), `ple_norm`
    (P,) and `ple_post_norm` (H,);
  - with an indexer `index_q` (heads*dim, H), `index_k` (dim, H), `index_q_norm`, `index_k_norm`;
  - with C streams both norms are (C*H,), and each of the blocks `attention` and `ffn` has the
    matrices `…_down` (rank, C*H) and `…_up` (C*H, rank), and float32 `…_inject` (C, C*H);
  - in the layer of the n-grams `ngram_key` (C*H, width), `ngram_value` (H, width), NGRAM_NORMS
    (C*H,) and `ngram_taps` (taps, C*H).
- experts[l][e]: `fc1` (2*I, H), rows of gate and up alternating (gate 0, up 0, gate 1, ...),
  [`fc1.b` (1, 2*I)]; `fc2` (H, I), [`fc2.b` (1, H)].

Tiled blobs fuse nothing, because each matrix has its own format: they have `q`, `k`, `v` in place
of `qkv`, and `gate`, `up`, `down` in place of `fc1` and `fc2`; all biases are (N,).

The checks raise ValueError.
"""

from collections.abc import Collection, Iterable
from typing import Final

from coeld.store.caches import state_bytes
from coeld.store.shape import (
    STATE_COLUMNS,
    Attention,
    BlobRef,
    DeltaNet,
    Mixer,
    Shape,
    activation_form,
    expert_matrices,
    matrix_form,
    output_matrices,
    trunk_matrices,
)
from coeld.store.slices import STRIPES_MAX
from coeld.store.tail import is_valid_tail

PARALLEL_NORMS: Final = (
    "shared_norm",
    "router_norm",
    "routed_post_norm",
    "shared_post_norm",
    "ffn_post_norm",
)
"""The order is that of coeld/engine/model/native/operators/post_norms.c."""
NGRAM_NORMS: Final = "ngram_key_norm", "ngram_query_norm", "ngram_conv_norm"
HEAD_DIM_STEP: Final = 16
"""The attention kernel needs heads whose width is a multiple of this."""
HEAD_STATE_BYTES_MAX: Final = 1 << 20
"""Limits the state of a delta net's key head, which is copied to the stack for draft tokens."""

Floats = dict[str, tuple[int, ...]]
"""Holds the shapes of float32 tensors."""


def feed_forward_norms(shape: Shape) -> tuple[str, ...]:
    """Returns the norms that `Shape.post_norms` adds to a feed-forward block."""
    return PARALLEL_NORMS if shape.routing else ("ffn_post_norm",)


def runs(shape: Shape, mixer: Mixer) -> bool:
    """Returns whether the kernels can compute a mixer of these sizes."""
    if isinstance(mixer, Attention):
        rotated = 2 * len((mixer.rope or shape.rope).inverse_frequencies)
        whole = mixer.heads % mixer.kv_heads == mixer.head_dim % HEAD_DIM_STEP == 0
        if indexer := mixer.indexer:
            whole &= indexer.head_dim % HEAD_DIM_STEP == mixer.window == 0
            whole &= rotated <= indexer.head_dim
        return whole and rotated <= mixer.head_dim
    if isinstance(mixer, DeltaNet):
        whole = mixer.value_heads % mixer.key_heads == mixer.head_dim % STATE_COLUMNS == 0
        return whole and state_bytes(mixer) <= mixer.key_heads * HEAD_STATE_BYTES_MAX
    return mixer.channels % HEAD_DIM_STEP == 0


def shape_rules(shape: Shape) -> dict[str, object]:
    """Returns for each part of a shape whether it agrees with the rest."""
    layers, routed = shape.layers, shape.routing is not None
    return {
        "top_k": shape.top_k <= shape.experts if routed else shape.top_k == shape.experts,
        "slices": shape.experts % shape.slices == shape.top_k % shape.slices == 0,
        "stripes": shape.stripes == 1
        or (routed and shape.slices == 1 and shape.stripes <= min(STRIPES_MAX, shape.experts)),
        "kv_heads": shape.heads % shape.kv_heads == 0,
        "rope": shape.mixers or 2 * len(shape.rope.inverse_frequencies) == shape.head_dim,
        "mixers": len(shape.mixers) in (0, layers) and all(runs(shape, m) for m in shape.mixers),
        "dense_layers": (shape.dense_width > 0 and routed) or not shape.dense_layers,
        "post_norms": (routed == bool(shape.shared_width) and not shape.dense_layers)
        or not shape.post_norms,
        "streams": not shape.streams or (shape.mixers and not shape.post_norms),
        "ngrams": not (ngrams := shape.ngrams)
        or (shape.streams and ngrams.layer < layers and ngrams.heads % (ngrams.size - 1) == 0),
        "windows": len(shape.windows) in (0, layers),
        "layer_embedding": not shape.layer_embedding or (shape.post_norms and not routed),
        "shares_kv": len(shape.mixers) != layers or is_valid_tail(shape),
    }


def check_ends(shape: Shape, head: BlobRef, embedding: BlobRef | None) -> None:
    matrices = ("head", shape.vocab, shape.hidden), *output_matrices(shape)
    _check_blob(head, matrices, {"norm": (shape.residual_width,)})
    if embedding is not None:
        _check_blob(embedding, [("embedding", shape.vocab, shape.hidden)], {})


def check_projection(shape: Shape, blob: BlobRef) -> None:
    h, width = shape.hidden, shape.residual_width
    norms: Floats = {"embedding_norm": (h,), "hidden_norm": (width,), "norm": (width,)}
    _check_blob(blob, [("input", h, 2 * h), *output_matrices(shape)], norms)


def check_trunk(shape: Shape, layer: int, blob: BlobRef) -> None:
    matrices = trunk_matrices(shape, blob.tiled, layer)
    optional: Floats = {f"{name}.b": (n,) for name, n, _k in matrices}
    optional |= {f"router.{name}": (shape.routed,) for name in ("b", "correction", "scale")}
    optional |= {"sinks": (shape.heads,), "shared_score": (1, shape.hidden), "layer_scale": (1,)}
    halved = ("router.w",) if shape.stripes > 1 else ()
    _check_blob(blob, matrices, _trunk_floats(shape, layer), optional, halved)
    if shape.mixers and len({activation_form(blob, *matrix) for matrix in matrices}) > 1:
        raise ValueError("matrices of one layer have two block sizes")


def check_expert(shape: Shape, blob: BlobRef) -> None:
    matrices = () if blob.empty else expert_matrices(shape, blob.tiled)
    biases: Floats = {f"{name}.b": (n,) if blob.tiled else (1, n) for name, n, _k in matrices}
    _check_blob(blob, matrices, {}, biases)
    block = matrix_form(blob, *matrices[-1]).block if matrices else 0
    if shape.expert_width % (shape.stripes * (block or 1)):
        raise ValueError("stripes: they cut the blocks of an expert")


def _trunk_floats(shape: Shape, layer: int) -> Floats:
    h, width = shape.hidden, shape.residual_width
    needed: Floats = {"attention_norm": (width,), "ffn_norm": (width,)}
    if shape.streams:
        needed |= dict.fromkeys(("attention_inject", "ffn_inject"), (shape.streams.count, width))
    if shape.ngrams and shape.ngrams.layer == layer:
        needed |= dict.fromkeys(NGRAM_NORMS, (width,))
        needed["ngram_taps"] = (shape.ngrams.taps, width)
    if shape.routes(layer):
        needed["router.w"] = (shape.routed, h)
    if shape.post_norms:
        needed |= dict.fromkeys(("attention_post_norm", *feed_forward_norms(shape)), (h,))
    if shape.layer_embedding:
        needed |= {"ple_norm": (shape.layer_embedding,), "ple_post_norm": (h,)}
    return needed | _mixer_floats(shape, shape.mixer(layer))


def _mixer_floats(shape: Shape, mixer: Mixer) -> Floats:
    if isinstance(mixer, Attention):
        q, k = (mixer.heads, mixer.kv_heads) if shape.qk_norm == "all" else (1, 1)
        norms: Floats = {"q_norm": (q * mixer.head_dim,), "k_norm": (k * mixer.head_dim,)}
        if mixer.shares_kv:
            del norms["k_norm"]
        norms = {} if shape.qk_norm == "none" else norms
        if mixer.indexer:
            norms |= dict.fromkeys(("index_q_norm", "index_k_norm"), (mixer.indexer.head_dim,))
        return norms
    found: Floats = {"taps": (mixer.taps, mixer.channels)}
    if isinstance(mixer, DeltaNet):
        found |= dict.fromkeys(("decay", "decay_bias"), (mixer.value_heads,))
        found["head_norm"] = (mixer.head_dim,)
    return found


def _check_blob(
    blob: BlobRef,
    matrices: Iterable[tuple[str, int, int]],
    needed: Floats,
    optional: Floats | None = None,
    halved: Collection[str] = (),
) -> None:
    """Checks that a blob has all its matrices, tiled or in one width, and that its other tensors
    have the right shapes. Those in `halved` may be bfloat16."""
    check_places(blob)
    widths = {f"{name}.w": matrix_form(blob, name, n, k).bits for name, n, k in matrices}
    tiled = {name for name, tensor in blob.tensors.items() if tensor.format}
    if tiled and tiled != widths.keys():
        raise ValueError("a blob mixes tiled and other matrices")
    if not tiled and len({*widths.values()}) > 1:
        raise ValueError("matrices of one blob have two widths")
    present = {name: want for name, want in (optional or {}).items() if name in blob.tensors}
    for name, want in (needed | present).items():
        tensor = blob.tensors.get(name)
        dtypes = ("float32", "bfloat16") if name in halved else ("float32",)
        if tensor is None or tensor.shape != want or tensor.dtype not in dtypes:
            raise ValueError(f"{name} does not match the model's shape")


def check_places(blob: BlobRef) -> None:
    for name, tensor in blob.tensors.items():
        if tensor.offset + tensor.bytes > blob.bytes:
            raise ValueError(f"tensor {name} lies outside its blob")
