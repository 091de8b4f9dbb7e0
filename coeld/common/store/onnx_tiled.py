"""ONNX graphs that dequantize and apply tiled matrices, in standard operators only.

They make a blob a model that any ONNX runtime evaluates, and are the reference for the kernels.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coeld.common.store.layouts import LAYOUTS, RUN, TILE_ROWS, Layout
from coeld.common.store.onnx_messages import FLOAT, INT32, Node
from coeld.common.store.shape import Activation, TensorRef
from coeld.common.store.tiles import QUADS, group_table


class TiledGraph:
    """Nodes and constants under construction. Methods return the name of their result."""

    def __init__(self, tensors: Mapping[str, TensorRef]) -> None:
        self._tensors = tensors
        self.nodes: list[Node] = []
        self.constants: dict[str, NDArray[Any]] = {}
        self._names: dict[tuple[object, ...], str] = {}

    def expert(self, x: str, gate_weight: str, activation: Activation, out: str) -> str:
        gate, up = self.linear(x, "gate"), self.linear(x, "up")
        if limit := np.float32(activation.limit):
            gate, up = self._op("Min", gate, limit), self._op("Clip", up, -limit, limit)
        sigmoid = self._op("Sigmoid", self._op("Mul", gate, np.float32(activation.alpha)))
        up = self._op("Add", up, np.float32(activation.beta))
        hidden = self._op("Mul", self._op("Mul", gate, sigmoid), up)
        return self._op("Mul", self.linear(hidden, "down"), gate_weight, out=out)

    def linear(self, x: str, name: str, out: str = "") -> str:
        """x @ W.T + b, including the zero rows that pad the last tile."""
        matrix = self._tensors[f"{name}.w"]
        layout = LAYOUTS[matrix.layout]
        bias = [f"{name}.b"] if f"{name}.b" in self._tensors else []
        weight = self._dequantize(f"{name}.w", layout)
        alpha = float(layout.unit * matrix.multiplier)
        weight = self._op("Reshape", weight, [matrix.shape[0] * TILE_ROWS, -1])
        return self._op("Gemm", x, weight, *bias, out=out, transB=1, alpha=alpha)

    def _dequantize(self, data: str, layout: Layout) -> str:
        """(tiles, rows, blocks, groups, quads, 4)."""
        groups = [0, 0, -1, layout.group // 4, TILE_ROWS, 4]
        codes = self._op("Reshape", self._codes(data, layout), groups)
        values = self._look_up(np.array(layout.values, np.float32), codes)
        values = self._op("Mul", values, self._group_factors(data, layout, "d"))
        if layout.minimums:
            values = self._op("Add", values, self._group_factors(data, layout, "m"))
        return self._op("Transpose", values, perm=[0, 4, 1, 2, 3, 5])

    def _codes(self, data: str, layout: Layout) -> str:
        """uint8 (tiles, blocks, runs, quads, rows × 4)."""
        lines = self._field(data, layout, "codes", layout.block // RUN, layout.bits, -1)
        planes = []
        for first, width in layout.planes:
            line, bit = np.divmod(np.arange(QUADS) * width, 8)
            plane = self._op("Gather", lines, first + line, axis=3)
            plane = self._op("BitShift", plane, bit.astype(np.uint8)[:, None], direction="RIGHT")
            plane = self._op("BitwiseAnd", plane, np.uint8((1 << width) - 1))
            planes.append(self._op("BitShift", plane, np.uint8(first), direction="LEFT"))
        return self._op("BitwiseOr", *planes) if len(planes) > 1 else planes[0]

    def _group_factors(self, data: str, layout: Layout, of: str) -> str:
        """Scales ("d") or minimums ("m"): (tiles, blocks, groups, 1, rows, 1)."""
        factors, (name, table) = [], group_table(layout, of)
        if of in layout.fields:
            factors.append(self._float16(self._field(data, layout, of, 1, 1, TILE_ROWS, 2)))
        if name in layout.fields:
            stored = self._field(data, layout, name, -1, 1, TILE_ROWS, 1)
            factors.append(self._look_up(table, stored))
        return self._op("Mul", *factors) if len(factors) > 1 else factors[0]

    def _float16(self, pairs: str) -> str:
        """This opset has no bit cast, but a float16 is linear in its low byte."""
        low, high = (self._op("Gather", pairs, [byte], axis=-1) for byte in (0, 1))
        first = np.arange(256, dtype=np.uint16) << 8
        first[first & 0x7C00 == 0x7C00] = 0  # infinities and NaN are never stored
        base, following = ((first + i).view(np.float16).astype(np.float32) for i in (0, 1))
        step = self._look_up(following - base, high)
        rest = self._op("Mul", step, self._op("Cast", low, to=FLOAT))
        return self._op("Add", self._look_up(base, high), rest)

    def _field(self, data: str, layout: Layout, name: str, *shape: int) -> str:
        where = layout.fields[name]
        field = self._op("Slice", data, [where.start], [where.stop], [2])
        return self._op("Reshape", field, [0, 0, *shape])

    def _look_up(self, table: NDArray[Any], index: str) -> str:
        return self._op("Gather", table, self._op("Cast", index, to=INT32))

    def _op(self, op: str, *inputs: Any, out: str = "", **attributes: Any) -> str:
        names = [x if isinstance(x, str) else self._constant(np.asarray(x)) for x in inputs]
        self.nodes.append(Node(op, names, [out or f"t{len(self.nodes)}"], "", attributes))
        return self.nodes[-1].outputs[0]

    def _constant(self, value: NDArray[Any]) -> str:
        key = value.dtype, value.shape, value.tobytes()
        name = self._names.setdefault(key, f"c{len(self._names)}")
        self.constants[name] = value
        return name
