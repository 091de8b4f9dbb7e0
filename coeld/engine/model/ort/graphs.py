"""Builds ONNX graphs of quantized matrices and experts. Pure.

In the worker, weights are run-time inputs, so one session serves all layers. In float16, only the
matrix products are: the activation and the sums stay in float32.

An expert takes two operators, its two matrix products. Gathering the rows, the activation and the
gated sum are done once for all experts of a run.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.ort.messages import MatMul, Program
from coeld.store import onnx_messages
from coeld.store.onnx_blobs import ACCURACY, MICROSOFT, OPSETS
from coeld.store.onnx_messages import FLOAT, FLOAT16, INT32, INT64, UINT8, OnnxNode, Value
from coeld.store.shape import Activation

SPLIT_MAX: Final = 7
"""One Split has at most this many outputs, since WebGPU guarantees a shader eight buffers."""
DOMAINS: Final = {"MatMulNBits": MICROSOFT, "QuickGelu": MICROSOFT}


class GpuGraph(NamedTuple):
    data: bytes
    weights: list[str]
    """Names the inputs that are weights, operand after operand."""
    operators: int
    """Counts the operators that compute or copy; a Reshape does neither."""


def build(program: Program, half: bool = False) -> GpuGraph:
    graph = _Builder(program, half)
    x = graph.input("x", FLOAT, "rows", program.matrices[0].k)
    if program.activation is None:
        y = graph.grouped_matmul(x, program.matrices[0])
    else:
        y = _experts(graph, x, program.activation)
    output = Value(y, FLOAT, ["rows", program.matrices[-1].n])
    data = onnx_messages.model("gpu", graph.nodes, graph.inputs, [output], OPSETS, graph.constants)
    names = [name for operand in graph.weights for name in operand]
    return GpuGraph(data, names, sum(node.op != "Reshape" for node in graph.nodes))


def constant_expert(
    matrices: tuple[MatMul, ...], activation: Activation, weights: Sequence[NDArray[Any]]
) -> bytes:
    """Build one expert from x to y. Its weights are constants, which ONNX Runtime can repack."""
    graph, (first, last) = _Builder(Program(matrices, int8=True), half=False), matrices
    graph.matmul(_swiglu(graph, graph.matmul("x", 0, first), last.k, activation), 0, last)
    graph.nodes[-1].outputs = ["y"]
    constants = graph.constants | dict(zip(graph.weights[0], weights, strict=True))
    x, y = (Value(name, FLOAT, ["rows", first.k]) for name in "xy")
    return onnx_messages.model("expert", graph.nodes, [x], [y], OPSETS, constants)


def split_sizes(rows: Sequence[int]) -> dict[str, NDArray[np.int64]]:
    """Return the inputs of a graph's Split nodes, for experts with so many rows. They stay on the
    CPU."""
    groups = [rows[at : at + SPLIT_MAX] for at in range(0, len(rows), SPLIT_MAX)]
    sizes = {"sizes": [*map(sum, groups)]} | {f"sizes{i}": some for i, some in enumerate(groups)}
    return {name: np.array(some, np.int64) for name, some in sizes.items() if len(some) > 1}


class _Builder:
    def __init__(self, program: Program, half: bool) -> None:
        self.program = program
        self._floats = FLOAT16 if half else FLOAT
        self.nodes: list[OnnxNode] = []
        self.inputs: list[Value] = []
        self.constants: dict[str, NDArray[Any]] = {}
        self.weights: list[list[str]] = [[] for _ in range(program.count)]
        sizes = split_sizes([1] * program.count)
        self._sizes = {self.input(name, INT64, len(a)): len(a) for name, a in sizes.items()}

    def input(self, name: str, dtype: int, *shape: int | str) -> str:
        self.inputs.append(Value(name, dtype, shape))
        return name

    def constant(self, value: Any, dtype: type = np.float32) -> str:
        name = f"c{len(self.constants)}"
        self.constants[name] = np.array(value, dtype)
        return name

    def many(self, op: str, inputs: Sequence[str], count: int, **attributes: Any) -> list[str]:
        outputs = [f"t{len(self.nodes)}.{i}" for i in range(count)]
        self.nodes.append(OnnxNode(op, [*inputs], outputs, DOMAINS.get(op, ""), attributes))
        return outputs

    def add(self, op: str, *inputs: str, **attributes: Any) -> str:
        return self.many(op, inputs, 1, **attributes)[0]

    def reshape(self, x: str, *shape: int) -> str:
        return self.add("Reshape", x, self.constant(shape, np.int64))

    def matmul(self, x: str, operand: int, matrix: MatMul) -> str:
        names = [
            self.input(
                f"w{len(self.inputs)}", self._floats if dtype == "float32" else UINT8, *shape
            )
            for dtype, shape in matrix.tensors()
        ]
        self.weights[operand] += names
        bias = ["", "", names[2]] if matrix.biased else []
        form = {"N": matrix.n, "K": matrix.k, "bits": matrix.bits, "block_size": matrix.block}
        accuracy = ACCURACY if self.program.int8 else 0
        return self.add("MatMulNBits", x, *names[:2], *bias, accuracy_level=accuracy, **form)

    def grouped_matmul(self, x: str, matrix: MatMul) -> str:
        """Multiply each expert's consecutive rows by its own matrix."""
        groups = enumerate(self._split(self._cast(x, self._floats), "sizes"))
        pieces = [piece for i, group in groups for piece in self._split(group, f"sizes{i}")]
        products = [self.matmul(piece, operand, matrix) for operand, piece in enumerate(pieces)]
        y = self.add("Concat", *products, axis=0) if len(products) > 1 else products[0]
        return self._cast(y, FLOAT)

    def _cast(self, x: str, to: int) -> str:
        return x if self._floats == FLOAT else self.add("Cast", x, to=to)

    def _split(self, x: str, sizes: str) -> list[str]:
        count = self._sizes.get(sizes)
        return self.many("Split", [x, sizes], count, axis=0) if count else [x]


def _experts(graph: _Builder, x: str, activation: Activation) -> str:
    """`which` lists each expert's rows. `back` lists each row's places in that list, and `gates`
    their weights."""
    first, last = graph.program.matrices
    gathered = graph.add("Gather", x, graph.input("which", INT32, "pairs"), axis=0)
    inner = _swiglu(graph, graph.grouped_matmul(gathered, first), last.k, activation)
    outputs = graph.grouped_matmul(inner, last)
    by_row = graph.add("Gather", outputs, graph.input("back", INT32, "rows", "most"), axis=0)
    summed = graph.add("MatMul", graph.input("gates", FLOAT, "rows", 1, "most"), by_row)
    return graph.reshape(summed, -1, last.n)


def _swiglu(graph: _Builder, pairs: str, width: int, activation: Activation) -> str:
    """Apply the activation to interleaved gate and up values."""
    gate, up = graph.many("Split", [graph.reshape(pairs, -1, width, 2)], 2, axis=2, num_outputs=2)
    if limit := activation.limit:
        gate = graph.add("Clip", gate, "", graph.constant(limit))
        up = graph.add("Clip", up, graph.constant(-limit), graph.constant(limit))
    if activation.beta:
        up = graph.add("Add", up, graph.constant(activation.beta))
    if activation.cubic:  # the calibration would notice other constants than GELU's
        gate = graph.add("Gelu", gate, approximate="tanh")
    else:
        gate = graph.add("QuickGelu", gate, alpha=float(activation.alpha))
    return graph.reshape(graph.add("Mul", gate, up), -1, width)
