"""Graphs for ONNX Runtime: consecutive layers, some experts; and the sessions that run them.

Matrices are not in a graph. The operators that multiply with them (coeld.engine.native) are told
where they are by a small table, and a graph remembers whose memory its tables name. All sessions
share one pool of threads and one arena.
"""

import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import onnxruntime as ort
from msgspec.structs import replace
from numpy.typing import NDArray

from coeld.datapath.ports import Rows
from coeld.engine.native import library, structs
from coeld.engine.weights import Weights
from coeld.store import onnx_messages
from coeld.store.onnx_messages import FLOAT, INT64, Node, Value
from coeld.store.shape import Shape, cache_dtype, expert_matrices, matrix_form, trunk_matrices

F32, I64 = FLOAT, INT64
Table = NDArray[np.int64]
STEP: Final = 2.0**-11
"""Of sums (coeld/engine/native/layers.h): it errs a tenth as much as activations in int8 do."""
STEP_FLOAT32: Final = 2.0**-26
"""Of a model in float32: below its last bit."""
MICROSOFT: Final = "com.microsoft"
DOMAINS: Final = {
    **dict.fromkeys(("Attention", "Experts", "Linear", "Norm", "Route"), "coeld"),
    "QuickGelu": MICROSOFT,
}
"""Of operators that are not ONNX's own."""
OPSETS: Final = {"": 21, MICROSOFT: 1, "coeld": 1}
ARENA: Final = {
    "max_mem": 0,  # no limit of its own
    "arena_extend_strategy": 1,  # as much as is asked for, not the next power of two
    "initial_chunk_size_bytes": -1,  # default
    "max_dead_bytes_per_chunk": -1,  # default
}


@dataclass(slots=True)
class Graph:
    """Under construction: nodes, inputs, outputs and constants."""

    nodes: list[Node] = field(default_factory=list)
    inputs: list[Value] = field(default_factory=list)
    outputs: list[Value] = field(default_factory=list)
    constants: dict[str, NDArray[Any]] = field(default_factory=dict)
    weights: list[Weights] = field(default_factory=list)
    """What has to stay in memory for as long as the graph may run."""

    def add(self, op: str, inputs: Sequence[str], outputs: Sequence[str], **attributes: Any) -> str:
        """One node; the name of its first output."""
        self.nodes.append(Node(op, list(inputs), list(outputs), DOMAINS.get(op, ""), attributes))
        return outputs[0]

    def constant(self, name: str, value: NDArray[Any]) -> str:
        self.constants[name] = value
        return name

    def take(self, name: str, dtype: int, shape: Sequence[str | int]) -> str:
        self.inputs.append(Value(name, dtype, shape))
        return name

    def give(self, name: str, dtype: int, shape: Sequence[str | int]) -> None:
        self.outputs.append(Value(name, dtype, shape))

    def matmul(self, x: str, out: str, weights: Weights, name: str, n: int, k: int) -> str:
        """out = x @ W.T + b, where W is matrix `name` (n, k) of a blob and b its bias if any."""
        self.weights.append(weights)
        where = self.constant(f"{out}.matrix", np.array(weights.matrix(name, n, k), np.int64))
        return self.add("Linear", [x, where, "pass" if name == "head" else ""], [out], N=n)

    def norm(self, x: str, out: str, weight: NDArray[Any], epsilon: float) -> str:
        inputs = [x, self.constant(f"{out}.weight", weight)]
        return self.add("Norm", inputs, [out], epsilon=float(epsilon))


# ---- graphs ---------------------------------------------------------------------------------


def layers_graph(
    shape: Shape, shards: int, trunk: Sequence[Weights], last: Weights, layers: range, head: bool
) -> Graph:
    """From the residual stream `x` (n, H) and the address of a `pass` to the residual stream `y`.

    With the `head`, `y` are the logits (m, V) of some `rows`, int64 (m,): only these go further
    than the last attention.
    """
    graph = Graph()
    x = graph.take("x", F32, ["n", shape.hidden])
    graph.take("pass", I64, [1])
    for layer in layers:
        ends = layer == layers[-1]
        x = attention(graph, shape, shards, layer, trunk[layer], x)
        x = _picked(graph, x) if ends and head else x
        out = "y" if ends and not head else f"l{layer}.y"
        x = _feed_forward(graph, shape, layer, trunk[layer], x, out)
    if head:
        x = x if layers else _picked(graph, x)
        x = graph.norm(x, "final", last.tensors["norm"], shape.norm_epsilon)
        graph.matmul(x, "y", last, "head", shape.vocab, shape.hidden)
    graph.give("y", F32, ["m", shape.vocab if head else shape.hidden])
    return graph


def some_experts(shape: Shape, experts: Sequence[Weights]) -> Callable[[Rows, Rows], Rows]:
    """What makes their sum (n, H) of rows (n, H) and gate weights (n, experts)."""
    graph, rows = Graph(weights=[*experts]), ("n", shape.hidden)
    inputs = [graph.take(name, F32, rows) for name in ("x", "residual")]
    inputs += graph.take("pass", I64, [1]), graph.take("gates", F32, ["n", len(experts)])
    graph.give(_experts(graph, replace(shape, experts=len(experts)), 0, inputs, "y"), F32, rows)
    session = make_session(graph)
    table = np.array([part_row(expert, expert_matrices(shape)) for expert in experts], np.int64)

    def run(x: Rows, gates: Rows) -> Rows:
        told = structs.Pass(table.ctypes.data, step=STEP)
        feeds = {"x": x, "residual": np.zeros_like(x), "gates": gates}
        y: Rows = session.ort.run(None, feeds | {"pass": np.array([ctypes.addressof(told)])})[0]
        return y

    return run


def part_row(weights: Weights, matrices: Sequence[tuple[str, int, int]]) -> list[int]:
    """Of an expert or a shard in a table; valid as long as the weights live."""
    return [*(field for matrix in matrices for field in weights.matrix(*matrix)), 0]


# ---- parts of a layer -----------------------------------------------------------------------


def attention(graph: Graph, shape: Shape, shards: int, layer: int, trunk: Weights, x: str) -> str:
    """The residual stream after it."""
    p, tensors = f"l{layer}.", trunk.tensors
    normed = graph.norm(x, p + "n", tensors["attention_norm"], shape.norm_epsilon)
    optional = [
        graph.constant(p + name, tensors[name]) if name in tensors else ""
        for name in ("q_norm", "k_norm", "sinks")
    ]
    return graph.add(
        "Attention",
        [normed, x, "pass", *optional],
        [p + "attended"],
        layer=layer,
        shards=shards,
        heads=shape.heads // shards,
        kv_heads=shape.kv_heads // shards,
        dim=shape.head_dim,
        window=shape.windows[layer] if shape.windows else 0,
        half=cache_dtype(trunk.ref) == "float16",
        scale=float(shape.attention_scale),
        epsilon=float(shape.norm_epsilon),
        **matrix_form(trunk.ref, *trunk_matrices(shape)[0])._asdict(),
    )


def _picked(graph: Graph, x: str) -> str:
    return graph.add("Gather", [x, graph.take("rows", I64, ["m"])], ["picked"], axis=0)


def _feed_forward(graph: Graph, shape: Shape, layer: int, trunk: Weights, x: str, out: str) -> str:
    p = f"l{layer}."
    normed = graph.norm(x, p + "normed", trunk.tensors["ffn_norm"], shape.norm_epsilon)
    if shape.shared_width:
        x = graph.add("Add", [x, _shared_expert(graph, shape, trunk, p, normed)], [p + "shared"])
    gates = _gates(graph, shape, p, trunk, normed, p + "gates") if shape.routing else ""
    return _experts(graph, shape, layer, [normed, x, "pass", gates], out)


def _experts(graph: Graph, shape: Shape, layer: int, inputs: Sequence[str], out: str) -> str:
    """One node for any number of them, whatever their widths. Slices are experts with the same gate
    weight, in a dense model always 1: swiglu(x) = sum over slices of swiglu_slice(x)."""
    act = shape.activation
    floats = {"alpha": float(act.alpha), "beta": float(act.beta), "limit": float(act.limit)}
    counts = {"layer": layer, "count": shape.experts, "width": shape.expert_width}
    return graph.add("Experts", inputs, [out], **counts, **floats)


def _shared_expert(graph: Graph, shape: Shape, weights: Weights, p: str, normed: str) -> str:
    """What the shared expert gives for the normed rows, gated by its own score if it has one."""
    width, hidden = shape.shared_width, shape.hidden
    for name in ("shared_gate", "shared_up"):
        graph.matmul(normed, p + name, weights, name, width, hidden)
    graph.add("QuickGelu", [p + "shared_gate"], [p + "shared_silu"], alpha=1.0)
    graph.add("Mul", [p + "shared_silu", p + "shared_up"], [p + "shared_h"])
    out = graph.matmul(p + "shared_h", p + "shared_down", weights, "shared_down", hidden, width)
    if "shared_score" not in weights.tensors:
        return out
    score = Weights.made({"score.w": weights.tensors["shared_score"]})
    graph.matmul(normed, p + "score", score, "score", 1, hidden)
    graph.add("Sigmoid", [p + "score"], [p + "open"])
    return graph.add("Mul", [out, p + "open"], [p + "shared_y"])


def _gates(graph: Graph, shape: Shape, p: str, trunk: Weights, normed: str, out: str) -> str:
    """The router: `normed` (n, H) to `out` (n, E). See manifest.Routing.

    Gate weights are dense, 0 for every expert that was not chosen: the form in which a kernel skips
    what is 0, and in which nothing remains to be known about the family's routing convention.
    """
    routing = shape.routing
    assert routing is not None, "a dense model has no router"
    logits = graph.matmul(normed, p + "router", trunk, "router", shape.routed, shape.hidden)
    correction = trunk.tensors.get("router.correction")
    inputs = [logits, "" if correction is None else graph.constant(p + "correction", correction)]
    return graph.add(
        "Route",
        inputs,
        [out],
        chosen=shape.top_k // shape.slices,
        sigmoid=routing.score == "sigmoid",
        renormalise=routing.renormalise,
        scale=float(routing.scale),
    )


# ---- sessions -------------------------------------------------------------------------------


class Session:
    """A compiled graph, and the weights in memory that its kernels read."""

    def __init__(self, ort_session: ort.InferenceSession, weights: Sequence[Weights]) -> None:
        self.ort = ort_session
        self._weights = weights


def use_threads(count: int) -> None:
    """Give all sessions one pool of `count` threads and one arena. Once, before the first session.

    With an arena each, every session would keep the activations of the longest prompt.
    """
    ort.set_default_logger_severity(3)
    ort.set_global_thread_pool_sizes(count, 1)
    memory = ort.OrtMemoryInfo(
        "Cpu", ort.OrtAllocatorType.ORT_ARENA_ALLOCATOR, 0, ort.OrtMemType.DEFAULT
    )
    ort.create_and_register_allocator(memory, ort.OrtArenaCfg(ARENA))


def make_session(graph: Graph) -> Session:
    """Compile a graph."""
    model = onnx_messages.model(
        "coeld", graph.nodes, graph.inputs, graph.outputs, OPSETS, graph.constants
    )
    return Session(open_model(model), graph.weights)


def open_model(model: bytes | str) -> ort.InferenceSession:
    """A serialised model, or the path of one."""
    options = ort.SessionOptions()
    options.use_per_session_threads = False
    options.log_severity_level = 3
    options.add_session_config_entry("session.use_env_allocators", "1")
    options.register_custom_ops_library(library())
    return ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])
