"""Builds the graphs for ONNX Runtime, and the sessions that run them.

Matrices are not in a graph. The operators that multiply with them (coeld.engine.native) find
them through a small table, and a graph remembers whose memory its tables name. All sessions
share one pool of threads and one arena.
"""

import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import onnxruntime as ort
from msgspec.structs import asdict
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.model.streams import ngram_layer, stream_gates
from coeld.engine.model.weights import Weights
from coeld.engine.native import library, set_threads, structs
from coeld.store import onnx_messages
from coeld.store.manifest import Manifest
from coeld.store.onnx_messages import FLOAT, INT64, OnnxNode, Value
from coeld.store.shape import (
    RATES,
    Attention,
    DeltaNet,
    Routing,
    Shape,
    activation_form,
    expert_matrices,
    mixer_matrices,
    trunk_matrices,
)
from coeld.store.slices import biased_stripe
from coeld.store.tensors import PARALLEL_NORMS

F32, I64 = FLOAT, INT64
Table = NDArray[np.int64]
STEP: Final = 2.0**-11
"""Sums are rounded to this step (native/operators/layers.h). It errs a tenth as much as
activations in int8 do."""
STEP_FLOAT32: Final = 2.0**-26
"""A model in float32 has this step, which is below its last bit."""
DOMAINS: Final = dict.fromkeys(
    ("Attention", "DeltaNet", "ShortConv", "Experts", "FeedForward", "Linear"), "coeld"
) | dict.fromkeys(("Ngrams", "CollectStreams", "MixStreams"), "coeld")
"""Maps the operators that are not ONNX's own to their domain."""
OPSETS: Final = {"": 21, "coeld": 1}
ARENA: Final = {
    "max_mem": 0,  # no limit of its own
    "arena_extend_strategy": 1,  # as much as is asked for, not the next power of two
    "initial_chunk_size_bytes": -1,  # default
    "max_dead_bytes_per_chunk": -1,  # default
}


@dataclass(slots=True)
class Graph:
    """Collects the nodes, inputs, outputs and constants of a graph under construction."""

    nodes: list[OnnxNode] = field(default_factory=list)
    inputs: list[Value] = field(default_factory=list)
    outputs: list[Value] = field(default_factory=list)
    constants: dict[str, NDArray[Any]] = field(default_factory=dict)
    weights: list[Weights] = field(default_factory=list)
    """These have to stay in memory for as long as the graph may run."""
    structs: list[Table] = field(default_factory=list)
    """So do these."""

    def add(self, op: str, inputs: Sequence[str], outputs: Sequence[str], **attributes: Any) -> str:
        """Add a node, and return the name of its first output."""
        self.nodes.append(
            OnnxNode(op, list(inputs), list(outputs), DOMAINS.get(op, ""), attributes)
        )
        return outputs[0]

    def constant(self, name: str, value: NDArray[Any]) -> str:
        self.constants[name] = value
        return name

    def take(self, name: str, dtype: int, shape: Sequence[str | int]) -> str:
        self.inputs.append(Value(name, dtype, shape))
        return name

    def give(self, name: str, dtype: int, shape: Sequence[str | int]) -> None:
        self.outputs.append(Value(name, dtype, shape))

    def matrix(self, prefix: str, weights: Weights, name: str, n: int, k: int) -> str:
        """Add a constant that records where matrix `name` (n, k) of a blob is, and its bias if
        any."""
        self.weights.append(weights)
        return self.constant(prefix + name, np.array(weights.matrix(name, n, k), np.int64))

    def struct(self, weights: Weights, fields: list[int]) -> int:
        """Return the address of a struct of int64 `fields`, which point into `weights`."""
        self.weights.append(weights)
        self.structs.append(np.array(fields, np.int64))
        return self.structs[-1].ctypes.data

    def optional(self, prefix: str, weights: Weights, *names: str) -> list[str]:
        """Add these tensors as constants, and return their names; "" for each that the blob
        lacks."""
        tensors = weights.tensors
        return [self.constant(prefix + n, tensors[n]) if n in tensors else "" for n in names]

    def matmul(self, x: str, out: str, weights: Weights, name: str, n: int, k: int) -> str:
        """Add out = x @ W.T + b, for matrix `name` (n, k) of a blob."""
        inputs = [x, "", "", self.matrix(f"{out}.", weights, name, n, k)]
        return self.add("Linear", inputs, [out], N=n, epsilon=0.0, cap=0.0)


# ---- graphs ---------------------------------------------------------------------------------


def layers_graph(manifest: Manifest, trunk: Sequence[Weights], layers: range) -> Graph:
    """Build the graph from hidden states `x` (n, H) and the address of a `pass` to hidden states
    `y`.

    In the model's last layer only some `rows`, int64 (m,), go further than attention. At the
    end, all ranks get all residual streams.
    """
    graph, shape = Graph(), manifest.shape
    x = graph.take("x", F32, ["n", shape.residual_width])
    graph.take("pass", I64, [1])
    streams = shape.streams.count if shape.streams else 0
    for layer in layers:
        if shape.ngrams and shape.ngrams.layer == layer:
            x = _ngrams(graph, manifest, trunk[layer], x)
        mixer = attention if isinstance(shape.mixer(layer), Attention) else _recurrent
        x = mixer(
            graph, shape, manifest.layer_shards[layer], layer, trunk[layer], x, manifest.shards
        )
        x = _picked(graph, shape, x) if layer == shape.layers - 1 else x
        out = "y" if layer == layers[-1] and not streams else f"l{layer}.y"
        x = _feed_forward(graph, manifest, layer, trunk[layer], x, out)
    if streams:
        graph.add("CollectStreams", [x, "", "pass"], ["y"], streams=streams)
    graph.give("y", F32, ["m", shape.residual_width])
    return graph


def mixing_graph(shape: Shape, last: Weights) -> Graph:
    """Build the graph from several residual streams `x` to the head's input `y` (n, H)."""
    graph = Graph()
    _mixed(graph, shape, last, graph.take("x", F32, ["n", shape.residual_width]), "y")
    graph.give("y", F32, ["n", shape.hidden])
    return graph


def head_graph(shape: Shape, last: Weights) -> Graph:
    """Build the graph from hidden states `x` to the logits `y` that the `pass` names."""
    graph = Graph()
    x, args = graph.take("x", F32, ["n", shape.residual_width]), graph.take("pass", I64, [1])
    x = _mixed(graph, shape, last, x, "mixed") if shape.streams else x
    matrix = graph.matrix("", last, "head", shape.vocab, shape.hidden)
    inputs = [x, _norm(graph, shape, "", last, "norm"), args, matrix]
    graph.add(
        "Linear",
        inputs,
        ["y"],
        N=shape.vocab,
        epsilon=float(shape.norm_epsilon),
        cap=float(shape.logit_cap),
    )
    graph.give("y", F32, ["n", "v"])
    return graph


def some_experts(
    shape: Shape, experts: Sequence[Weights], gpu: int = 0
) -> Callable[[Rows, Rows], Rows]:
    """Return a function from rows (n, H) and gate weights (n, experts) to the experts' sum (n, H).
    All stripes of a lot have its gate weight, as in its blob's own graph. `gpu` is the address of a
    structs.Gpu."""
    graph, rows = Graph(weights=[*experts]), ("n", shape.hidden)
    inputs = [graph.take("x", F32, rows), "", graph.take("pass", I64, [1])]
    count = len(experts) * shape.stripes
    inputs += graph.take("residual", F32, rows), graph.take("gates", F32, ["n", count])
    graph.add("Experts", inputs, ["y"], count=count, **_expert_attributes(shape))
    graph.give("y", F32, rows)
    session = make_session(graph)
    table = np.array([expert_rows(shape, expert, 0) for expert in experts], np.int64)

    def run(x: Rows, gates: Rows) -> Rows:
        args = structs.Pass(table.ctypes.data, gpu=gpu, step=STEP)
        gates = gates.repeat(shape.stripes, axis=1) if shape.stripes > 1 else gates
        feeds = {"x": x, "residual": np.zeros_like(x), "gates": gates}
        y: Rows = session.ort.run(None, feeds | {"pass": np.array([ctypes.addressof(args)])})[0]
        return y

    return run


def part_row(
    weights: Weights, matrices: Sequence[tuple[str, int, int]], stripe: int = 0, stripes: int = 1
) -> list[int]:
    """Return the table row of an expert, a stripe or a shard. It is valid as long as the weights
    live."""
    *first, last = (weights.matrix(*matrix, stripe, stripes) for matrix in matrices)
    unused = [0] * (structs.PART_FIELDS - 1 - len(matrices) * structs.MATRIX_FIELDS)
    return [*(field for matrix in first for field in matrix), *unused, *last, 0]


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
    graph: Graph, shape: Shape, shards: int, layer: int, trunk: Weights, x: str, slots: int = 1
) -> str:
    """Add a layer's attention, and return the residual stream. No layer has more shards than
    `slots`."""
    p, mixer, ropes = f"l{layer}.", shape.mixer(layer), shape.ropes
    assert isinstance(mixer, Attention)
    norm = _norm(graph, shape, p, trunk, "attention_norm")
    others = graph.optional(p, trunk, "q_norm", "k_norm", "sinks", "attention_post_norm")
    halves = [len(rope.inverse_frequencies) for rope in ropes]
    own = ropes.index(mixer.rope or shape.rope)
    if indexer := mixer.indexer:
        others += [graph.matrix(p, trunk, *each) for each in indexer.matrices(shape.hidden)]
        others += graph.optional(p, trunk, "index_q_norm", "index_k_norm")
    return graph.add(
        "Attention",
        [x, norm, "pass", *others],
        [p + "mixed"],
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
        normed_together=shape.qk_norm == "all",
        scale=float(shape.attention_scale),
        index_heads=indexer.heads if indexer else 0,
        index_dim=indexer.head_dim if indexer else 0,
        budget=indexer.budget if indexer else 0,
        **_mixer_attributes(graph, shape, shards, layer, trunk, slots),
    )


def _recurrent(
    graph: Graph, shape: Shape, shards: int, layer: int, trunk: Weights, x: str, slots: int
) -> str:
    p, mixer = f"l{layer}.", shape.mixer(layer)
    assert not isinstance(mixer, Attention)
    (_in, width, _h), *_z, (_o, _h, inner) = mixer_matrices(mixer, shape.hidden)
    norm = _norm(graph, shape, p, trunk, "attention_norm")
    inputs = [x, norm, "pass", *graph.optional(p, trunk, "taps")]
    sizes = _mixer_attributes(graph, shape, shards, layer, trunk, slots)
    sizes |= {"width": width // shards, "inner": inner // shards, "taps": mixer.taps}
    if isinstance(mixer, DeltaNet):
        inputs += [graph.matrix(p, trunk, name, mixer.value_heads, shape.hidden) for name in RATES]
        inputs += graph.optional(p, trunk, "decay", "decay_bias", "head_norm")
        sizes |= {"gate_width": inner // shards, "heads": mixer.value_heads, "dim": mixer.head_dim}
        sizes |= {"grouped": int(mixer.grouped_output), "sigmoid_gate": int(mixer.sigmoid_gate)}
    return graph.add(type(mixer).__name__, inputs, [p + "mixed"], **sizes)


def _mixer_attributes(
    graph: Graph, shape: Shape, shards: int, layer: int, trunk: Weights, slots: int
) -> dict[str, float]:
    form = activation_form(trunk.ref, *trunk_matrices(shape, trunk.ref.tiled, layer)[0])
    place = {"layer": layer, "shards": shards, "slots": slots}
    gates = _gates(graph, shape, trunk, "attention")
    return {**place, **form._asdict(), "epsilon": float(shape.norm_epsilon), "gates": gates}


def _norm(graph: Graph, shape: Shape, prefix: str, weights: Weights, name: str) -> str:
    """Add the norm of a block's input, unless that is a part of its gates."""
    return "" if shape.streams else graph.optional(prefix, weights, name)[0]


def _gates(graph: Graph, shape: Shape, weights: Weights, block: str) -> int:
    return graph.struct(weights, stream_gates(shape, weights, block)) if shape.streams else 0


def _mixed(graph: Graph, shape: Shape, last: Weights, x: str, out: str) -> str:
    gates, epsilon = _gates(graph, shape, last, "output"), float(shape.norm_epsilon)
    return graph.add("MixStreams", [x], [out], gates=gates, N=shape.hidden, epsilon=epsilon)


def _ngrams(graph: Graph, manifest: Manifest, trunk: Weights, x: str) -> str:
    layer = graph.struct(trunk, ngram_layer(manifest, trunk))
    epsilon = float(manifest.shape.norm_epsilon)
    return graph.add("Ngrams", [x, "", "pass"], ["with_ngrams"], layer=layer, epsilon=epsilon)


def _picked(graph: Graph, shape: Shape, x: str) -> str:
    rows = graph.take("rows", I64, ["m"])
    if shape.streams:
        inputs = [x, "", "pass", rows]
        return graph.add("CollectStreams", inputs, ["picked"], streams=shape.streams.count)
    return graph.add("Gather", [x, rows], ["picked"], axis=0)


def _feed_forward(
    graph: Graph, manifest: Manifest, layer: int, trunk: Weights, x: str, out: str
) -> str:
    """Add the router and experts, whatever their widths, and the slices of a shared expert. Slices
    have the same gate weight, in a dense model 1: swiglu(x) = sum of swiglu_slice(x)."""
    shape, shared, tensors = manifest.shape, manifest.layer_shared_slices[layer], trunk.tensors
    p, routing = f"l{layer}.", shape.routing or Routing("softmax", False)
    norm = _norm(graph, shape, p, trunk, "ffn_norm")
    others = graph.optional(p, trunk, "router.correction", "shared_score", "router.scale")
    router = shape.routes(layer) and graph.matrix(p, trunk, "router", shape.routed, shape.hidden)
    if shape.post_norms:
        others.append(graph.constant(p + "norms", np.stack([tensors[n] for n in PARALLEL_NORMS])))
    return graph.add(
        "FeedForward",
        [x, norm, "pass", router or "", *others],
        [out],
        layer=layer,
        gates=_gates(graph, shape, trunk, "ffn"),
        first_part=layer * (shape.parts + manifest.shared_slices),
        count=shape.parts,
        shared=shared,
        shared_width=shared and shape.shared_width_of(layer) // shared,
        routed=shape.routed,
        chosen=0 if layer < shape.dense_layers else shape.top_k // shape.slices,
        layer_scale=float(tensors["layer_scale"][0]) if shape.post_norms else 1.0,
        router_epsilon=float(routing.epsilon),
        sigmoid=routing.score == "sigmoid",
        renormalise=routing.renormalise,
        scale=float(routing.scale),
        epsilon=float(shape.norm_epsilon),
        **_expert_attributes(shape),
    )


def _expert_attributes(shape: Shape) -> dict[str, float]:
    swiglu = {name: float(value) for name, value in asdict(shape.activation).items()}
    return {"width": shape.part_width, **swiglu}


# ---- sessions -------------------------------------------------------------------------------


class GraphSession:
    """Keeps a compiled graph, and the weights in memory that its kernels read."""

    def __init__(self, ort_session: ort.InferenceSession, weights: Sequence[object]) -> None:
        self.ort = ort_session
        self._weights = weights


def use_threads(count: int) -> None:
    """Give all sessions one arena, and `count` threads for the kernels and for ONNX Runtime's own
    operators. Call it once, before the first session.

    With an arena each, every session would keep the activations of the longest prompt.
    """
    ort.set_default_logger_severity(3)
    ort.set_global_thread_pool_sizes(count, 1)
    set_threads(count)
    memory = ort.OrtMemoryInfo(
        "Cpu", ort.OrtAllocatorType.ORT_ARENA_ALLOCATOR, 0, ort.OrtMemType.DEFAULT
    )
    ort.create_and_register_allocator(memory, ort.OrtArenaCfg(ARENA))


def make_session(graph: Graph) -> GraphSession:
    """Compile a graph."""
    model = onnx_messages.model(
        "coeld", graph.nodes, graph.inputs, graph.outputs, OPSETS, graph.constants
    )
    return GraphSession(open_model(model), [*graph.weights, *graph.structs])


def open_model(model: bytes | str) -> ort.InferenceSession:
    """Open a serialised model, or the file of one."""
    options = ort.SessionOptions()
    options.use_per_session_threads = False
    options.log_severity_level = 3
    options.add_session_config_entry("session.use_env_allocators", "1")
    options.register_custom_ops_library(library())
    return ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])
