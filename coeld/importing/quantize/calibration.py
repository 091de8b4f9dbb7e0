"""Calibrates a model in one pass over a short text, layer by layer, while its weights are read.

It serves two ends. Smoothing: the pass notes the loudest value of every channel that enters a
matrix, and hands back the same layer with smoothed channels. Statistics: it knows which rows each
expert is given and with which weight, from which its width follows (`importance`).

Experts are handed in one by one, and only the rows that chose an expert run through it. Smoothing
is folded where that is exact: into norms, and into the rows of v and up that produce what o and
down read. Not into routed experts' down: too few rows of a short text reach one expert to know its
loudest channels; and not where the activation is not linear in up. Attention is dense: the text
is shorter than an indexer's budget.

Everything is float64, because of the hash: the imported weights must be the same on every machine,
and the noise of float32 sums would now and then choose another expert or another quarter octave.
The text is in this folder and the same everywhere.
"""

from copy import copy
from importlib.resources import files
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from tokenizers import Tokenizer

from coeld.compression.weights import channel_mean_squares, smoothing
from coeld.importing.families.drawing import Blueprint
from coeld.store.qwen4 import Ngrams
from coeld.store.shape import RATES, Activation, Attention, DeltaNet, Routing, Shape
from coeld.store.tail import kv_source

TOKENS_MAX: Final = 256
CHUNK_BYTES: Final = 32 << 20
"""This much of a matrix is converted to float64 at a time."""
INPUT: Final = -1
"""Stands for the first layer's input, among layers."""

Floats = NDArray[np.float32]
Doubles = NDArray[np.float64]
Weights = dict[str, Floats]


def calibration_tokens(tokenizer: bytes) -> list[int]:
    """Returns the text in the model's own tokens, at most TOKENS_MAX of them."""
    text = files("coeld.importing.quantize").joinpath("calibration.txt").read_text("utf-8")
    ids: list[int] = Tokenizer.from_buffer(tokenizer).encode(text, add_special_tokens=False).ids
    return ids[:TOKENS_MAX]


class _Parallel(NamedTuple):
    """Holds a feed-forward block with `Shape.post_norms`, whose routed sum is normed as a whole."""

    residual: Doubles
    shared: Doubles | None
    """Is None in a dense model, whose block counts as the one routed expert."""
    routed: Doubles
    norms: Weights
    """Also has the other tensors that end the layer."""

    def output(self, epsilon: float, error: Doubles | None = None) -> Doubles:
        """Returns the output of all tokens, or of the first ones with an `error` in their sum."""
        first = slice(None if error is None else len(error))
        both = self.routed if error is None else self.routed[first] + error
        if self.shared is not None:
            both = rms_norm(both, self.norms["routed_post_norm"], epsilon)
            both += rms_norm(self.shared[first], self.norms["shared_post_norm"], epsilon)
        added = rms_norm(both, self.norms["ffn_post_norm"], epsilon)
        return self.residual[first] + added


class CalibrationPass:
    """Tracks the hidden states of a text through the layers.

    For each layer, call `trunk` first, then `expert` for each of its experts in any order. A dense
    layer's feed-forward block is one expert. In between, `rows` and `gates` describe the layer.
    """

    def __init__(
        self, blueprint: Blueprint, tokens: list[int], saved: tuple[int, bytes] | None = None
    ) -> None:
        """Reads the embeddings of the tokens, or continues from `saved`: a number of layers and the
        states after them. Raises BadModelFile."""
        self._shape = shape = blueprint.shape
        self.layers = saved[0] if saved else 0
        """Counts the layers seen so far."""
        widths = _kept_widths(shape)
        if saved:
            columns = np.frombuffer(saved[1]).reshape(len(tokens), -1)
            ends = np.cumsum([shape.residual_width, *widths.values()])
            states, *kept = np.split(columns, ends[:-1], axis=1)
        else:
            states = _embed(blueprint, tokens)
            kept = [
                states if at == INPUT else np.zeros((len(tokens), n)) for at, n in widths.items()
            ]
        self.states: Doubles = states.copy()
        """Holds the residual streams side by side."""
        self._kept: dict[int, Doubles] = dict(zip(widths, kept, strict=True))
        """Holds what later layers read: keys and values by their layer, and the INPUT."""
        self.ngram_rows: Floats | None = None
        """Holds the tokens' rows of the embedding table. Without them the table is left out."""
        self._injection: Doubles = np.ones((len(tokens), 1))
        """Holds the weight with which the current block's output joins each stream."""
        self.rows: Doubles = np.zeros((len(tokens), shape.hidden))
        """Holds the smoothed input of the layer's experts, (tokens, H)."""
        self.gates: Doubles = np.zeros((len(tokens), 1))
        """Holds each expert's weight in each row, 0 where it was not chosen: (tokens, E)."""
        self.into_gate: Floats = np.ones(shape.hidden, np.float32)
        """Holds the mean square of each channel of `rows`, (H,)."""
        self.into_down: Floats = np.ones(1, np.float32)
        """Holds the mean square of each input of the last expert's down matrix, (neurons,)."""
        self._parallel: _Parallel | None = None
        self._experts_left = 0

    def saved(self) -> bytes:
        """Returns the states from which another pass can continue."""
        return np.hstack([self.states, *self._kept.values()]).tobytes()

    def trunk(self, weights: Weights) -> Weights:
        """Runs the next layer's trunk, and returns equivalent weights with smoothed channels."""
        self.layers += 1
        shape, smooth = self._shape, dict(weights)
        if shape.ngrams and shape.ngrams.layer == self.layers - 1 and self.ngram_rows is not None:
            rows = self.ngram_rows[: len(self.states)].astype(np.float64)
            self.states += _ngram_output(shape, shape.ngrams, self.states, rows, weights)
        normed, into = self._block_input("attention", weights, smooth)
        for name in weights.keys() & {"qkv", "in", "z", "index_q", "index_k", *RATES}:
            smooth[name] = weights[name] * into
        mixer = shape.mixer(self.layers - 1)
        if isinstance(mixer, Attention):
            mixed = self._attention(mixer, normed, weights)
            if not mixer.value_norm and not mixer.keys_as_values:
                _smooth_values(mixer, mixed, smooth)
        elif isinstance(mixer, DeltaNet):
            mixed = _delta_net(mixer, normed, weights, shape.norm_epsilon)
        else:
            before, after, x = np.split(times(normed, weights["in"]), 3, axis=1)
            mixed = after * _convolved(before * x, weights["taps"])
        y = times(mixed, weights["o"]) + weights.get("o.b", 0)
        if shape.post_norms:
            y = rms_norm(y, weights["attention_post_norm"], shape.norm_epsilon)
        self.states += self._injected(y)
        self._before_experts(weights, smooth)
        return smooth

    def _attention(self, mixer: Attention, normed: Doubles, weights: Weights) -> Doubles:
        source, n = kv_source(self._shape, self.layers - 1), len(normed)
        q, kv, gates = _projected(self._shape, mixer, normed, weights)
        if mixer.shares_kv:
            kv = self._kept[source][:n].reshape(n, -1, mixer.head_dim).swapaxes(0, 1)
        elif source in self._kept:  # forks share the dictionary
            self._kept = self._kept | {source: kv.swapaxes(0, 1).reshape(n, -1)}
        mixed = _attend(self._shape, mixer, q, kv, weights.get("sinks"))
        return (mixed * sigmoid(gates) if mixer.gated else mixed).reshape(n, -1)

    def _layer_output(self, block: _Parallel, error: Doubles | None = None) -> Doubles:
        """Ends a layer with post-norms. `error` is as for `_Parallel.output`."""
        shape, weights, epsilon = self._shape, block.norms, self._shape.norm_epsilon
        h = block.output(epsilon, error)
        if width := shape.layer_embedding:
            projected = times(self._kept[INPUT][: len(h)], weights["ple_in"]) / shape.hidden**0.5
            p = rms_norm(projected, weights["ple_norm"], epsilon)
            if self.ngram_rows is not None:
                own = self.ngram_rows[: len(h), (self.layers - 1) * width : self.layers * width]
                p += own.astype(np.float64) * width**0.5
            inner = swiglu(times(h, weights["ple_gate"]), p / 2**0.5, shape.activation)
            h += rms_norm(times(inner, weights["ple_out"]), weights["ple_post_norm"], epsilon)
        return h * weights.get("layer_scale", 1)

    def _block_input(self, block: str, weights: Weights, smooth: Weights) -> tuple[Doubles, Floats]:
        """Returns a block's input and its smoothing factors, which it folds into the norm."""
        shape, norm = self._shape, f"{block}_norm"
        normed = rms_norm(self.states, weights[norm], shape.norm_epsilon, shape.hidden)
        x = _mixed_streams(shape, normed, weights, block)
        into = smoothing(np.abs(x).max(0))
        into_streams = np.resize(into, shape.residual_width)
        smooth[norm] = weights[norm] / into_streams
        if shape.streams:
            logits = times(normed, weights[f"{block}_inject"])
            self._injection = 2 * sigmoid(logits / shape.streams.count)
            for name in f"{block}_down", f"{block}_inject":
                smooth[name] = weights[name] * into_streams
        return x, into

    def _injected(self, y: Doubles, tokens: NDArray[np.intp] | None = None) -> Doubles:
        """Returns what the output for these tokens, or the first ones, adds to the streams."""
        weights = self._injection[: len(y)] if tokens is None else self._injection[tokens]
        return (weights[:, :, None] * y[:, None]).reshape(len(y), self._shape.residual_width)

    def carried(self, own: int) -> tuple[Floats, Floats]:
        """Returns the mean squares of the inputs of gate and up, and of down, for slice `own` of
        the last expert."""
        width = self._shape.of_layer(self.layers - 1).part_width
        return self.into_gate, self.into_down[own * width : (own + 1) * width]

    def fork(self, error: Doubles) -> "CalibrationPass":
        """Returns a copy with the first tokens only, and an error (n, H) in their routed sum."""
        other = copy(self)
        if self._parallel:
            other.states = self._layer_output(self._parallel, error)
        else:
            other.states = self.states[: len(error)] + self._injected(error)
        return other

    def _before_experts(self, weights: Weights, smooth: Weights) -> None:
        """Runs the router and the shared expert, which also read the normed rows."""
        shape, epsilon = self._shape, self._shape.norm_epsilon
        normed, into = self._block_input("ffn", weights, smooth)
        self._into_ffn = into
        self.rows = normed / into
        self.into_gate = channel_mean_squares(self.rows)
        norms = {name: w for name, w in weights.items() if w.ndim == 1 or name.startswith("ple_")}
        if shape.post_norms and not shape.routing:
            self._parallel = _Parallel(self.states, None, np.zeros_like(normed), norms)
            self._experts_left = 1
        elif shape.post_norms:
            self._route(weights, rms_norm(self.states, weights["router_norm"], epsilon))
            normed = rms_norm(self.states, weights["shared_norm"], epsilon)
            into = smoothing(np.abs(normed).max(0))
            smooth["shared_norm"] = weights["shared_norm"] / into
            shared = self._shared(weights, smooth, normed, into)
            self._parallel = _Parallel(self.states, shared, np.zeros_like(shared), norms)
            self._experts_left = shape.routed
            return
        for name in weights.keys() & {"router.w", "shared_score"}:
            smooth[name] = weights[name] * into
        self._route(weights, normed)
        if "shared_gate" in weights:
            self.states += self._injected(self._shared(weights, smooth, normed, into))

    def _route(self, weights: Weights, normed: Doubles) -> None:
        shape = self._shape
        if shape.routing is None:
            self.gates = np.ones((len(normed), 1))
        elif "router.w" not in weights:
            self.gates = np.zeros((len(normed), shape.routed))
        else:
            logits = times(normed, weights["router.w"]) + weights.get("router.b", 0)
            correction = weights.get("router.correction", np.zeros(1, np.float32))
            self.gates = route(logits, shape.routing, shape.top_k // shape.slices, correction)
            self.gates *= weights.get("router.scale", 1)

    def _shared(self, weights: Weights, smooth: Weights, normed: Doubles, into: Floats) -> Doubles:
        parts = {name: weights[f"shared_{name}"] for name in ("gate", "up", "down")}
        y = self._feed(parts, normed / into, into, every=True)
        smooth |= {f"shared_{name}": value for name, value in parts.items()}
        if "shared_score" in weights:
            y *= sigmoid(times(normed, weights["shared_score"]))
        return y

    def expert(self, index: int, weights: Weights) -> Weights:
        """Runs one expert, and smooths `weights` in place so that they suit the smoothed rows."""
        chosen = np.flatnonzero(self.gates[:, index])
        y = self._feed(weights, self.rows[chosen], self._into_ffn, self._shape.routing is None)
        total = self._parallel.routed if self._parallel else self.states
        total[chosen] += self._injected(y * self.gates[chosen, index, None], chosen)
        self._experts_left -= 1
        if self._parallel and not self._experts_left:
            self.states = self._layer_output(self._parallel)
        return weights

    def _feed(self, weights: Weights, rows: Doubles, into: Floats, every: bool) -> Doubles:
        """Smooths a feed-forward block, and returns its output. `every`: these are all rows."""
        activation = self._shape.activation
        for name in ("gate", "up"):
            weights[name] = weights[name] * into
        hidden, y = feed(weights, rows, activation)
        self.into_down = channel_mean_squares(hidden)
        if every and activation.beta == 0 and activation.limit == 0:
            into_down = smoothing(np.abs(hidden).max(0))
            self.into_down = channel_mean_squares(hidden / into_down)
            weights["up"] /= into_down[:, None]
            if "up.b" in weights:
                weights["up.b"] = weights["up.b"] / into_down
            weights["down"] = weights["down"] * into_down
        return y


def head_input(blueprint: Blueprint, states: Doubles) -> Doubles:
    """Returns what the LM head reads of the states after the last layer. Raises BadModelFile."""
    shape, checkpoint = blueprint.shape, blueprint.checkpoint
    gates = {name: source.read(checkpoint) for name, source in blueprint.output_gates.items()}
    normed = rms_norm(states, blueprint.norm.read(checkpoint), shape.norm_epsilon, shape.hidden)
    return _mixed_streams(shape, normed, gates, "output")


def _kept_widths(shape: Shape) -> dict[int, int]:
    """Returns how many values of a token later layers read, as `CalibrationPass._kept` has them."""
    widths = {INPUT: shape.hidden} if shape.layer_embedding else {}
    for layer, mixer in enumerate(shape.mixers):
        if isinstance(mixer, Attention) and mixer.shares_kv:
            widths[kv_source(shape, layer)] = 2 * mixer.kv_heads * mixer.head_dim
    return widths


def _mixed_streams(shape: Shape, normed: Doubles, weights: Weights, block: str) -> Doubles:
    """Returns a block's input (tokens, H), given the normed streams."""
    if not shape.streams:
        return normed
    low = times(normed, weights[f"{block}_down"]) / shape.streams.count
    gated = sigmoid(times(low * sigmoid(low), weights[f"{block}_up"])) * normed
    mean: Doubles = gated.reshape(len(normed), -1, shape.hidden).mean(1)
    return mean


def _ngram_output(
    shape: Shape, ngrams: Ngrams, states: Doubles, rows: Doubles, weights: Weights
) -> Doubles:
    """Returns what the table's `rows` add to the streams."""
    n, h, epsilon = len(states), shape.hidden, shape.norm_epsilon
    keys = rms_norm(times(rows, weights["ngram_key"]), weights["ngram_key_norm"], epsilon, h)
    queries = rms_norm(states, weights["ngram_query_norm"], epsilon, h)
    scores = (keys * queries).reshape(n, -1, h).sum(-1, keepdims=True) / np.sqrt(h)
    gates = sigmoid(np.sign(scores) * np.sqrt(np.maximum(np.abs(scores), 1e-6)))
    gated: Doubles = (gates * times(rows, weights["ngram_value"])[:, None]).reshape(n, -1)
    taps = np.zeros((ngrams.reach + 1, shape.residual_width), np.float32)
    taps[:: ngrams.size] = weights["ngram_taps"]
    mixed = _convolved(rms_norm(gated, weights["ngram_conv_norm"], epsilon, h), taps)
    return gated + mixed * sigmoid(mixed)


def _smooth_values(mixer: Attention, mixed: Doubles, smooth: Weights) -> None:
    """v's rows are shared by the query heads of a group, so these share their factors."""
    grouped = np.abs(mixed).max(0).reshape(mixer.kv_heads, -1, mixer.head_dim)
    into_v = smoothing(grouped.max(1).reshape(-1))
    into_o = np.broadcast_to(into_v.reshape(mixer.kv_heads, 1, -1), grouped.shape).reshape(-1)
    smooth["qkv"][-into_v.size :] /= into_v[:, None]
    if "qkv.b" in smooth:
        smooth["qkv.b"] = smooth["qkv.b"].copy()
        smooth["qkv.b"][-into_v.size :] /= into_v
    smooth["o"] = smooth["o"] * into_o


def _attend(
    shape: Shape, mixer: Attention, q: Doubles, kv: Doubles, sinks: Floats | None
) -> Doubles:
    """Computes causal attention over the whole text: (tokens, heads, head_dim)."""
    (heads, n, d), (k, v) = q.shape, np.split(kv, 2)
    past = np.arange(n)[:, None] - np.arange(n)
    hidden = (past < 0) | ((past >= mixer.window) & (mixer.window > 0))
    mixed = np.empty((n, heads, d))
    for head in range(heads):
        source = head // (heads // mixer.kv_heads)
        scores = q[head] @ k[source].T * shape.attention_scale
        scores[hidden] = -np.inf
        sink = -np.inf if sinks is None else float(sinks[head])
        loudest = np.maximum(scores.max(-1, keepdims=True), sink)
        scores = np.exp(scores - loudest)
        mixed[:, head] = scores @ v[source]
        mixed[:, head] /= scores.sum(-1, keepdims=True) + np.exp(sink - loudest)
    return mixed


def _projected(shape: Shape, mixer: Attention, normed: Doubles, weights: Weights) -> list[Doubles]:
    """Returns q (heads, tokens, head_dim); k and then v likewise, if the layer has them; and the
    gates (tokens, heads, head_dim or 0)."""
    n, d, epsilon = len(normed), mixer.head_dim, shape.norm_epsilon
    rows = times(normed, weights["qkv"]) + weights.get("qkv.b", 0)
    q, *kv = np.split(rows, np.cumsum(mixer.projections)[:-1], axis=1)
    q, gates = np.split(q.reshape(n, mixer.heads, -1), [d], axis=2)
    rope = mixer.rope or shape.rope
    angles, half = np.outer(np.arange(n), rope.inverse_frequencies), len(rope.inverse_frequencies)
    cos, sin = np.cos(angles) * rope.scale, np.sin(angles) * rope.scale

    def rotated(x: Doubles, norm: str) -> Doubles:
        if shape.qk_norm != "none":
            x = rms_norm(x, weights[norm], epsilon, d if shape.qk_norm == "head" else None)
        a, b, rest = np.split(x.reshape(n, -1, d).swapaxes(0, 1), [half, 2 * half], axis=-1)
        return np.concatenate([a * cos - b * sin, b * cos + a * sin, rest], axis=-1)

    q = rotated(q.reshape(n, -1), "q_norm")
    if not kv:
        return [q, q[:0], gates]
    v = rms_norm(kv[-1], np.ones(d, np.float32), epsilon, d) if mixer.value_norm else kv[-1]
    return [q, np.vstack([rotated(kv[0], "k_norm"), v.reshape(n, -1, d).swapaxes(0, 1)]), gates]


def _convolved(x: Doubles, taps: Floats) -> Doubles:
    """Convolves each channel causally. The last tap is the token's own."""
    padded = np.pad(x, ((len(taps) - 1, 0), (0, 0)))
    return sum((padded[at : at + len(x)] * tap for at, tap in enumerate(taps)), np.zeros_like(x))


def _delta_net(mixer: DeltaNet, normed: Doubles, weights: Weights, epsilon: float) -> Doubles:
    n, d, keys = len(normed), mixer.head_dim, mixer.key_heads
    mixed = _convolved(times(normed, weights["in"]), weights["taps"])
    q, k, v = np.split((mixed * sigmoid(mixed)).reshape(n, -1, 1, d), [keys, 2 * keys], axis=1)
    q, k = (x / np.sqrt((x * x).sum(-1, keepdims=True) + 1e-6) for x in (q, k))
    q, k = (x[:, np.arange(mixer.value_heads) % keys] for x in (q / np.sqrt(d), k))
    rates = np.logaddexp(0, times(normed, weights["alpha"]) + weights["decay_bias"])
    kept, beta = np.exp(weights["decay"] * rates), sigmoid(times(normed, weights["beta"]))
    state, out = np.zeros((mixer.value_heads, d, d)), np.empty_like(v)
    for at in range(n):
        state *= kept[at, :, None, None]
        state += k[at].swapaxes(1, 2) * ((v[at] - k[at] @ state) * beta[at, :, None, None])
        out[at] = q[at] @ state
    z = times(normed, weights["z"])
    y = rms_norm(out.reshape(n, -1), weights["head_norm"], epsilon, d)
    y = (y if mixer.sigmoid_gate else y * z) * sigmoid(z)
    return y.reshape(n, -1, keys, d).swapaxes(1, 2).reshape(n, -1) if mixer.grouped_output else y


def _embed(blueprint: Blueprint, tokens: list[int]) -> Doubles:
    embedding, checkpoint = blueprint.embedding, blueprint.checkpoint
    found = [checkpoint.read(embedding.name, token, token + 1) for token in tokens]
    shape, rows = blueprint.shape, np.concatenate(found).astype(np.float64)
    return np.tile(rows * shape.embedding_scale, shape.residual_width // shape.hidden)


def neurons(expert: Weights, index: int, count: int) -> Weights:
    """Returns slice `index` of `count`: its neurons' rows of gate and up, their columns of down,
    and an equal share of down's bias."""
    width = expert["gate"].shape[0] // count
    own = slice(index * width, (index + 1) * width)
    rows = {name: value[own] for name, value in expert.items() if not name.startswith("down")}
    bias = {"down.b": expert["down.b"] / np.float32(count)} if "down.b" in expert else {}
    return rows | {"down": expert["down"][:, own]} | bias


def times(x: Doubles, weight: Floats) -> Doubles:
    """Computes x (n, K) @ weight (N, K).T, as float64."""
    out = np.empty((len(x), len(weight)))
    rows = max(1, CHUNK_BYTES // (8 * weight.shape[1]))
    for start in range(0, len(weight), rows):
        out[:, start : start + rows] = x @ weight[start : start + rows].astype(np.float64).T
    return out


def logits_of(shape: Shape, normed: Doubles, head: Floats) -> Doubles:
    logits, cap = times(normed, head), shape.logit_cap
    return cap * np.tanh(logits / cap) if cap else logits


def rms_norm(x: Doubles, weight: Floats, epsilon: float, width: int | None = None) -> Doubles:
    """Normalizes over the last dimension, or over each piece of `width` of it."""
    pieces = x.reshape(len(x), -1, width or x.shape[-1])
    mean_square = np.mean(pieces**2, axis=-1, keepdims=True)
    factors = weight.reshape(-1, pieces.shape[-1])
    normed: Doubles = (pieces / np.sqrt(mean_square + epsilon) * factors).reshape(x.shape)
    return normed


def sigmoid(x: Doubles) -> Doubles:
    value: Doubles = 1 / (1 + np.exp(-np.clip(x, -500, 500)))
    return value


def swiglu(gate: Doubles, up: Doubles, activation: Activation) -> Doubles:
    if activation.limit:
        gate = np.minimum(gate, activation.limit)
        up = np.clip(up, -activation.limit, activation.limit)
    argument = activation.alpha * gate * (1 + activation.cubic * gate**2)
    value: Doubles = gate * sigmoid(argument) * (up + activation.beta)
    return value


def feed(weights: Weights, rows: Doubles, activation: Activation) -> tuple[Doubles, Doubles]:
    """Returns the activations of a feed-forward block's neurons, and the block's output."""
    gate = times(rows, weights["gate"]) + weights.get("gate.b", 0)
    up = times(rows, weights["up"]) + weights.get("up.b", 0)
    hidden = swiglu(gate, up, activation)
    return hidden, times(hidden, weights["down"]) + weights.get("down.b", 0)


def route(logits: Doubles, routing: Routing, top_k: int, correction: Floats) -> Doubles:
    """Maps logits (n, E) to weights (n, E), 0 for unchosen experts. Ties go to the lower index."""
    if routing.score == "softmax":
        scores = np.exp(logits - logits.max(-1, keepdims=True))
        scores /= scores.sum(-1, keepdims=True)
    else:
        scores = sigmoid(logits)
    chosen = np.argsort(-(scores + correction), axis=-1, kind="stable")[:, :top_k]
    gates = np.zeros_like(scores)
    np.put_along_axis(gates, chosen, np.take_along_axis(scores, chosen, -1), -1)
    if routing.renormalise:
        gates /= gates.sum(-1, keepdims=True) + routing.epsilon
    weights: Doubles = gates * routing.scale
    return weights
