"""Builds and runs graphs: chains of the kernels' operators (native/operators/ops.c).

A graph runs from its first operator to its last in one native call. It holds addresses, not
weights. Experts and shards are not in it at all: each pass brings a table of those.
"""

import ctypes
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
from msgspec.structs import asdict
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.model.native import function, structs
from coeld.engine.model.streams import ngram_layer, stream_gates
from coeld.engine.model.weights import Weights
from coeld.store.manifest import Manifest
from coeld.store.shape import (
    RATES,
    Attention,
    DeltaNet,
    Routing,
    Shape,
    activation_form,
    expert_matrices,
    layer_embedding_matrices,
    mixer_matrices,
    trunk_matrices,
)
from coeld.store.slices import biased_stripe
from coeld.store.tail import kv_source
from coeld.store.tensors import feed_forward_norms

Table = NDArray[np.int64]
Attribute = float | NDArray[Any] | None
"""An array stands for its address."""
STEP: Final = 2.0**-11
"""Sums are rounded to this step (native/operators/layers.h). It errs a tenth as much as
activations in int8 do."""
STEP_FLOAT32: Final = 2.0**-26
"""A model in float32 has this step, which is below its last bit."""


class Graph:
    """Chains operators, the first of which takes rows of `width` values. Once it is built, any
    threads may run it side by side."""

    def __init__(self, width: int) -> None:
        self._width = self._columns = width
        self._last_op, self._picks = "", False
        self._nodes = np.zeros((0, function("coeld_node_bytes", "i", "")()), np.uint8)
        self._address = 0
        self._kept: list[object] = []
        """The nodes hold addresses in these."""

    def add(self, op: str, **attributes: Attribute) -> None:
        """Append an operator."""
        node = np.zeros(self._nodes.shape[1], np.uint8)
        address, set_attribute = node.ctypes.data, function("coeld_set_attribute", "i", "psif")
        if not function("coeld_set_operator", "i", "ps")(address, op.encode()):
            raise TypeError(f"there is no operator {op}")
        for name, value in attributes.items():
            number = self._keep(value).ctypes.data if isinstance(value, np.ndarray) else value or 0
            if not set_attribute(address, name.encode(), int(number), number):
                raise TypeError(f"{op} has no attribute {name}")
        self._nodes = np.vstack([self._nodes, node])
        self._address, self._last_op = self._nodes.ctypes.data, op
        self._columns = int(attributes.get("columns") or self._columns)
        self._picks |= op == "PickOutputs"

    def struct(self, weights: Weights, fields: list[int]) -> Table:
        """Return a struct of int64 `fields`, which point into `weights`."""
        self._kept.append(weights)
        return np.array(fields, np.int64)

    def matrix(self, weights: Weights, name: str, n: int, k: int) -> Table:
        """Return the struct that describes matrix `name` (n, k) of a blob, and its bias if any."""
        return self.struct(weights, weights.matrix(name, n, k))

    def run(self, x: Rows, args: structs.Pass | None = None) -> Rows:
        """Return the last operator's output. Raises MemoryError, also when a pager has failed."""
        x = np.ascontiguousarray(x, np.float32)
        rows, width = x.shape
        assert width == self._width
        count = args.output_count if args and self._picks else rows
        columns = args.logits if args and self._last_op == "Head" else self._columns
        y = np.empty((count, columns), np.float32)
        arguments = args and ctypes.addressof(args), x.ctypes.data, rows, width, y.ctypes.data
        if not function("coeld_run", "i", "pippiip")(self._address, len(self._nodes), *arguments):
            raise MemoryError("the kernels have no memory to compute in")
        return y

    def _keep(self, array: NDArray[Any]) -> NDArray[Any]:
        assert array.flags.c_contiguous
        assert array.dtype in (np.float32, np.int64)
        self._kept.append(array)
        return array


# ---- graphs ---------------------------------------------------------------------------------


def layers_graph(manifest: Manifest, trunk: Sequence[Weights], layers: range) -> Graph:
    """Build the graph of some layers, from hidden states to hidden states.

    In the last layer with a cache, only the pass's `outputs` go further than attention. A tail
    needs a graph of its own. At the end, all ranks get all residual streams.
    """
    shape = manifest.shape
    graph, streams = Graph(shape.residual_width), shape.streams.count if shape.streams else 0
    for layer in layers:
        if shape.ngrams and shape.ngrams.layer == layer:
            ngrams = graph.struct(trunk[layer], ngram_layer(manifest, trunk[layer]))
            graph.add("Ngrams", ngrams=ngrams, epsilon=shape.norm_epsilon)
        mixer = attention if isinstance(shape.mixer(layer), Attention) else _recurrent
        mixer(graph, shape, manifest.layer_shards[layer], layer, trunk[layer], manifest.shards)
        if layer == shape.tail_start - 1:
            graph.add("PickOutputs", streams=streams)
        _feed_forward(graph, manifest, layer, trunk[layer])
        if shape.layer_embedding:
            _layer_embedding(graph, shape, layers, layer, trunk[layer])
    if streams:
        graph.add("CollectStreams", streams=streams)
    return graph


def mixing_graph(shape: Shape, last: Weights) -> Graph:
    """Build the graph from several residual streams to the head's input (n, H)."""
    graph = Graph(shape.residual_width)
    gates = graph.struct(last, stream_gates(shape, last, "output"))
    graph.add("MixStreams", gates=gates, columns=shape.hidden, epsilon=shape.norm_epsilon)
    return graph


def head_graph(shape: Shape, last: Weights) -> Graph:
    """Build the graph from hidden states to the logits that the pass names."""
    graph = mixing_graph(shape, last) if shape.streams else Graph(shape.hidden)
    graph.add(
        "Head",
        matrix=graph.matrix(last, "head", shape.vocab, shape.hidden),
        norm=None if shape.streams else last.tensors.get("norm"),
        epsilon=shape.norm_epsilon,
        cap=shape.logit_cap,
    )
    return graph


def linear_graph(weights: Weights, name: str, n: int, k: int) -> Graph:
    """Build the graph of x @ W.T + b, for matrix `name` (n, k) of a blob."""
    graph = Graph(k)
    graph.add("Linear", matrix=graph.matrix(weights, name, n, k), columns=n)
    return graph


def some_experts(
    shape: Shape, experts: Sequence[Weights], gpu: int = 0
) -> Callable[[Rows, Rows], Rows]:
    """Return a function from rows (n, H) and gate weights (n, experts) to the experts' sum (n, H).
    All stripes of a lot have its gate weight, as in its blob's own graph. `gpu` is the address of a
    structs.Gpu."""
    graph = Graph(shape.hidden)
    graph.add("Experts", count=len(experts) * shape.stripes, **_expert_attributes(shape))
    rows = [graph.struct(each, np.ravel(expert_rows(shape, each, 0)).tolist()) for each in experts]
    table = np.stack(rows)

    def run(x: Rows, gates: Rows) -> Rows:
        assert gates.shape == (len(x), len(experts))
        gates = np.ascontiguousarray(gates.repeat(shape.stripes, axis=1), np.float32)
        args = structs.Pass(table.ctypes.data, gpu=gpu, gates=gates.ctypes.data, step=STEP)
        return graph.run(x, args)

    return run


def part_graph(shape: Shape, row: Sequence[int], width: int) -> Callable[[Rows], Rows]:
    """Return the function of one slice or stripe, by its table row and its number of neurons."""
    graph, table = Graph(shape.hidden), np.array(row, np.int64)
    graph.add("Experts", count=1, **_expert_attributes(shape) | {"width": width})

    def run(x: Rows) -> Rows:
        gates = np.ones(len(x), np.float32)
        return graph.run(x, structs.Pass(table.ctypes.data, gates=gates.ctypes.data, step=STEP))

    return run


def part_row(
    weights: Weights, matrices: Sequence[tuple[str, int, int]], stripe: int = 0, stripes: int = 1
) -> list[int]:
    """Return the table row of an expert, a stripe or a shard. It is valid as long as the weights
    live."""
    if weights.sessions:
        return [0] * 4 * structs.MATRIX_FIELDS + [weights.sessions[stripe].address, 0]
    *first, last = (weights.matrix(*matrix, stripe, stripes) for matrix in matrices)
    unused = [0] * (4 - len(matrices)) * structs.MATRIX_FIELDS
    return [*(field for matrix in first for field in matrix), *unused, *last, 0, 0]


def expert_rows(shape: Shape, expert: Weights, lot: int) -> list[list[int]]:
    """Return a table row for each stripe of that lot of a layer. Only one of them adds the down
    matrix's bias."""
    if expert.ref.empty:
        return [[0] * structs.PART_FIELDS] * shape.stripes
    matrices = expert_matrices(shape, expert.ref.tiled)
    rows = [part_row(expert, matrices, stripe, shape.stripes) for stripe in range(shape.stripes)]
    bias, biased = rows[0][structs.LAST_BIAS], biased_stripe(lot, shape.experts, shape.stripes)
    for stripe, row in enumerate(rows):
        row[structs.LAST_BIAS] = bias if stripe == biased else 0
    return rows


# ---- parts of a layer -----------------------------------------------------------------------


def attention(
    graph: Graph, shape: Shape, shards: int, layer: int, trunk: Weights, slots: int = 1
) -> None:
    """Add a layer's attention. No layer has more shards than `slots`. A cache of 8 bits needs
    the tensor "balance" in `trunk`, from coeld.engine.model.balance."""
    mixer, ropes = shape.mixer(layer), shape.ropes
    assert isinstance(mixer, Attention)
    halves = [len(rope.inverse_frequencies) for rope in ropes]
    own = ropes.index(mixer.rope or shape.rope)
    others = _mixer_attributes(graph, shape, shards, layer, trunk, slots)
    others |= _tensors(trunk, "q_norm", "k_norm", "sinks", "balance")
    if indexer := mixer.indexer:
        others |= {each[0]: graph.matrix(trunk, *each) for each in indexer.matrices(shape.hidden)}
        others |= _tensors(trunk, "index_q_norm", "index_k_norm")
        others |= {"index_heads": indexer.heads, "index_dim": indexer.head_dim}
        others |= {"budget": indexer.budget}
    graph.add(
        "Attention",
        heads=mixer.heads // shards,
        kv_heads=mixer.kv_heads // shards,
        dim=mixer.head_dim,
        window=mixer.window,
        rope_first=sum(halves[:own]),
        rope_half=halves[own],
        rope_all=sum(halves),
        gated=mixer.gated,
        value_norm=mixer.value_norm,
        keys_as_values=mixer.keys_as_values,
        kv_distance=layer - kv_source(shape, layer),
        normed_together=shape.qk_norm == "all",
        scale=shape.attention_scale,
        post_norms=trunk.tensors.get("attention_post_norm"),
        **others,
    )


def _recurrent(
    graph: Graph, shape: Shape, shards: int, layer: int, trunk: Weights, slots: int
) -> None:
    mixer = shape.mixer(layer)
    assert not isinstance(mixer, Attention)
    (_in, width, _h), *_z, (_o, _h, inner) = mixer_matrices(mixer, shape.hidden)
    own = _mixer_attributes(graph, shape, shards, layer, trunk, slots)
    own |= {"width": width // shards, "inner": inner // shards}
    own |= {"taps": mixer.taps, "tap_weights": trunk.tensors["taps"]}
    if isinstance(mixer, DeltaNet):
        own |= {name: graph.matrix(trunk, name, mixer.value_heads, shape.hidden) for name in RATES}
        own |= _tensors(trunk, "decay", "decay_bias", "head_norm")
        own |= {"gate_width": inner // shards, "heads": mixer.value_heads, "dim": mixer.head_dim}
        own |= {"grouped": mixer.grouped_output, "sigmoid_gate": mixer.sigmoid_gate}
    graph.add(type(mixer).__name__, **own)


def _mixer_attributes(
    graph: Graph, shape: Shape, shards: int, layer: int, trunk: Weights, slots: int
) -> dict[str, Attribute]:
    form = activation_form(trunk.ref, *trunk_matrices(shape, trunk.ref.tiled, layer)[0])
    place = {"layer": layer, "shards": shards, "slots": slots}
    return {**place, **form._asdict(), **_input_attributes(graph, shape, trunk, "attention")}


def _input_attributes(
    graph: Graph, shape: Shape, trunk: Weights, block: str
) -> dict[str, Attribute]:
    """Return the norm of a block's input, or the gates that contain it."""
    if shape.streams:
        gates = graph.struct(trunk, stream_gates(shape, trunk, block))
        return {"gates": gates, "epsilon": shape.norm_epsilon}
    return {"norm": trunk.tensors.get(f"{block}_norm"), "epsilon": shape.norm_epsilon}


def _tensors(weights: Weights, *names: str) -> dict[str, Attribute]:
    """Return these tensors as attributes of the same names, as far as the blob has them."""
    return {name: weights.tensors.get(name) for name in names}


def _feed_forward(graph: Graph, manifest: Manifest, layer: int, trunk: Weights) -> None:
    """Add the router and experts, whatever their widths, and the slices of a shared expert. Slices
    have the same gate weight, in a dense model 1: swiglu(x) = sum of swiglu_slice(x)."""
    shape, shared, tensors = manifest.shape, manifest.layer_shared_slices[layer], trunk.tensors
    routing = shape.routing or Routing("softmax", False)
    others = _input_attributes(graph, shape, trunk, "ffn")
    others |= _expert_attributes(shape.of_layer(layer))
    if shape.routes(layer):
        others["router"] = graph.matrix(trunk, "router", shape.routed, shape.hidden)
    if shape.post_norms:
        others["post_norms"] = np.stack([tensors[name] for name in feed_forward_norms(shape)])
    graph.add(
        "FeedForward",
        layer=layer,
        first_part=layer * (shape.parts + manifest.shared_slices),
        count=shape.parts,
        shared=shared,
        shared_width=shared and shape.shared_width_of(layer) // shared,
        routed=shape.routed,
        chosen=0 if layer < shape.dense_layers else shape.top_k // shape.slices,
        layer_scale=1.0 if shape.layer_embedding else _layer_scale(trunk),
        router_epsilon=routing.epsilon,
        sigmoid=routing.score == "sigmoid",
        renormalise=routing.renormalise,
        scale=routing.scale,
        correction=tensors.get("router.correction"),
        score=tensors.get("shared_score"),
        scales=tensors.get("router.scale"),
        **others,
    )


def _layer_embedding(graph: Graph, shape: Shape, layers: range, layer: int, trunk: Weights) -> None:
    """Add a per-layer embedding. The pass brings the table's rows for all of `layers`."""
    width = shape.layer_embedding
    graph.add(
        "LayerEmbedding",
        width=width,
        first=layers.index(layer) * width,
        stride=len(layers) * width,
        epsilon=shape.norm_epsilon,
        scale=_layer_scale(trunk),
        alpha=shape.activation.alpha,
        cubic=shape.activation.cubic,
        **{each[0]: graph.matrix(trunk, *each) for each in layer_embedding_matrices(shape)},
        **_tensors(trunk, "ple_norm", "ple_post_norm"),
    )


def _layer_scale(trunk: Weights) -> float:
    return float(trunk.tensors["layer_scale"][0]) if "layer_scale" in trunk.tensors else 1.0


def _expert_attributes(shape: Shape) -> dict[str, Attribute]:
    return {"width": shape.part_width, **asdict(shape.activation)}
