"""Builds ONNX graphs that dequantize and apply tiled matrices, in standard operators only.

They make a blob a model that any ONNX runtime evaluates, and are the reference for the kernels.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coeld.store.onnx_messages import FLOAT, INT32, OnnxNode
from coeld.store.shape import Activation, TensorRef
from coeld.store.tile_formats import RUN, TILE_FORMATS, TILE_ROWS, Grid, Scales, Signs, TileFormat
from coeld.store.tiles import QUADS, SIGN, grid_codes, group_table


class TiledGraph:
    """Collects the nodes and constants of a graph. Methods return the name of their result."""

    def __init__(self, tensors: Mapping[str, TensorRef]) -> None:
        self._tensors = tensors
        self.nodes: list[OnnxNode] = []
        self.constants: dict[str, NDArray[Any]] = {}
        self._names: dict[tuple[object, ...], str] = {}

    def expert(self, x: str, gate_weight: str, activation: Activation, out: str) -> str:
        tiled = "gate.w" in self._tensors
        if tiled:
            gate, up = self.linear(x, "gate"), self.linear(x, "up")
        else:
            both, end = self._row_major(x, "fc1"), [self._tensors["fc1.w"].shape[1]]
            gate, up = (self._op("Slice", both, [first], end, [1], [2]) for first in (0, 1))
        if limit := np.float32(activation.limit):
            gate, up = self._op("Min", gate, limit), self._op("Clip", up, -limit, limit)
        argument = self._op("Mul", gate, np.float32(activation.alpha))
        if activation.cubic:
            square = self._op("Mul", self._op("Mul", gate, gate), np.float32(activation.cubic))
            argument = self._op("Mul", argument, self._op("Add", square, np.float32(1)))
        sigmoid = self._op("Sigmoid", argument)
        up = self._op("Add", up, np.float32(activation.beta))
        hidden = self._op("Mul", self._op("Mul", gate, sigmoid), up)
        y = self.linear(hidden, "down") if tiled else self._row_major(hidden, "fc2")
        return self._op("Mul", y, gate_weight, out=out)

    def linear(self, x: str, name: str, out: str = "") -> str:
        """Computes x @ W.T + b, including the zero rows that pad the last tile."""
        matrix = self._tensors[f"{name}.w"]
        fmt = TILE_FORMATS[matrix.format]
        bias = [f"{name}.b"] if f"{name}.b" in self._tensors else []
        weight = self._dequantize(f"{name}.w", fmt)
        alpha = float(fmt.unit * matrix.multiplier)
        weight = self._op("Reshape", weight, [matrix.shape[0] * TILE_ROWS, -1])
        return self._op("Gemm", x, weight, *bias, out=out, transB=1, alpha=alpha)

    def _row_major(self, x: str, name: str) -> str:
        """Computes x @ W.T + b of an expert's matrix that is not tiled."""
        weight = f"{name}.w"
        _, n, row_bytes = self._tensors[weight].shape
        if scales := self._tensors.get(f"{name}.s"):
            other = self._tensors["fc2.w" if name == "fc1" else "fc1.w"].shape[1]
            bits = 8 * row_bytes // (other if name == "fc1" else other // 2)
            levels = self._op("Cast", self._levels(weight, bits), to=FLOAT)
            levels = self._op("Sub", levels, np.float32(1 << bits - 1))
            blocks = self._op("Reshape", levels, [n, scales.shape[-1], -1])
            weight = self._op("Mul", blocks, self._op("Reshape", f"{name}.s", [n, -1, 1]))
            x = self._in_int8(x, scales.shape[-1])
        bias = [f"{name}.b"] if f"{name}.b" in self._tensors else []
        return self._op("Gemm", x, self._op("Reshape", weight, [n, -1]), *bias, transB=1)

    def _in_int8(self, x: str, blocks: int) -> str:
        """Rounds activations block by block, as QMoE does."""
        x = self._op("Reshape", x, [0, blocks, -1])
        step = self._op("Div", self._op("ReduceMax", self._op("Abs", x), [2]), np.float32(127))
        step = self._op("Max", step, np.float32(1e-30))
        rounded = self._op("Mul", self._op("Round", self._op("Div", x, step)), step)
        return self._op("Reshape", rounded, [0, -1])

    def _levels(self, packed: str, bits: int) -> str:
        """Unpacks a bit stream, lowest bit first, into uint8 (levels / 8, 8)."""
        groups = self._op("Reshape", packed, [-1, bits])
        byte, bit = np.divmod(np.arange(8) * bits, 8)
        low = self._op("Gather", groups, byte, axis=1)
        low = self._op("BitShift", low, bit.astype(np.uint8), direction="RIGHT")
        high = self._op("Gather", groups, np.minimum(byte + 1, bits - 1), axis=1)
        high = self._op("Mul", high, (256 >> bit).astype(np.uint8))
        return self._op("BitwiseAnd", self._op("BitwiseOr", low, high), np.uint8((1 << bits) - 1))

    def _dequantize(self, data: str, fmt: TileFormat) -> str:
        """Computes the weights, shaped (tiles, rows, blocks, groups, quads, 4)."""
        if fmt.grid:
            return self._dequantize_grid(data, fmt, fmt.grid)
        groups = [0, 0, -1, fmt.group // 4, TILE_ROWS, 4]
        codes = self._op("Reshape", self._codes(data, fmt), groups)
        values = self._gather(np.array(fmt.values, np.float32), codes)
        values = self._op("Mul", values, self._group_factors(data, fmt, "d"))
        if fmt.minimums:
            values = self._op("Add", values, self._group_factors(data, fmt, "m"))
        return self._op("Transpose", values, perm=[0, 4, 1, 2, 3, 5])

    def _dequantize_grid(self, data: str, fmt: TileFormat, grid: Grid) -> str:
        """Computes the weights, shaped (tiles, rows, blocks, runs, groups, weights). All fields are
        first brought into the shape (tiles, blocks, runs, rows, …)."""
        runs = fmt.block // RUN
        indices = self._numbers(self._field(data, fmt, "codes", -1), grid.index_bits)
        indices = self._op("Reshape", indices, [0, 0, runs, -1, TILE_ROWS, 1])
        codes = self._entries(grid, self._op("Transpose", indices, perm=[0, 1, 2, 4, 3, 5]))
        groups = [0, 0, 0, 0, -1, fmt.group]
        codes = self._op("Reshape", codes, groups)
        factor = self._float16(self._field(data, fmt, "d", 1, TILE_ROWS, 1, 2))
        if fmt.scales == Scales.ODD:
            signs, scales = self._signs_and_scales(data, fmt)
            if signs:
                signs = self._op("Reshape", signs, groups) if "signs" in fmt.fields else signs
                codes = self._op("Add", codes, self._op("Mul", signs, np.float32(SIGN)))
            odd = self._op("Sum", scales, scales, np.float32(1))
            factor = self._op("Mul", factor, odd)
        values = self._op("Mul", self._gather(np.array(fmt.values, np.float32), codes), factor)
        return self._op("Transpose", values, perm=[0, 3, 1, 2, 4, 5])

    def _entries(self, grid: Grid, indices: str) -> str:
        """Computes the codes of indices (…, 1). Every blob has its own grid, so it is packed."""
        if not grid.source:
            return self._digits(indices, 3, grid.entry)
        codes = grid_codes(grid._replace(signs=Signs.NONE))
        width = int(codes.max()).bit_length()
        packed = np.packbits(codes[..., None] >> np.arange(width) & 1, bitorder="little")
        table = self._numbers(self._constant(packed.reshape(1, 1, -1)), width)
        table = self._op("Reshape", table, [-1, grid.entry])
        if grid.signs == Signs.IN_INDEX:
            table = self._op("Concat", table, self._op("Add", table, np.float32(SIGN)), axis=0)
        return self._op("Gather", table, self._op("Cast", indices, to=INT32))

    def _signs_and_scales(self, data: str, fmt: TileFormat) -> tuple[str, str]:
        """Computes the signs as 0 or 1 ("" if the grid has them), and each group's s (…, groups,
        1)."""
        signs, scales = "", []
        if "signs" in fmt.fields:
            bits = self._digits(self._bytes(data, fmt, "signs", -1, TILE_ROWS, 4, 1), 2, 8)
            signs = self._op("Reshape", bits, [0, 0, 0, 0, 8, 4])
            if fmt.signs == Signs.CHAINED:
                top = self._op("Gather", signs, [7], axis=4)
                scales.append(self._op("MatMul", top, _powers(2, 4)[:, None]))
                chain = self._op("Slice", signs, [0], [7], [4])
                ends = (self._op("Pad", chain, pads, "", [4]) for pads in ([0, 1], [1, 0]))
                signs = self._op("Abs", self._op("Sub", *ends))
            signs = self._op("Reshape", signs, [0, 0, 0, 0, 4, 2, 4])
            signs = self._op("Transpose", signs, perm=[0, 1, 2, 3, 6, 5, 4])
        if "scales" in fmt.fields:
            halves = self._digits(self._bytes(data, fmt, "scales", -1, TILE_ROWS, 1), 16, 2)
            halves = self._op("Transpose", halves, perm=[0, 1, 2, 4, 3])
            halves = self._op("Reshape", halves, [0, 0, fmt.block // RUN, -1, TILE_ROWS, 1])
            scales.append(self._op("Transpose", halves, perm=[0, 1, 2, 4, 3, 5]))
        if fmt.signs == Signs.IN_SCALE:
            signs = self._op("Floor", self._op("Div", scales[0], np.float32(SIGN)))
            scales[0] = self._op("Mod", scales[0], np.float32(SIGN), fmod=1)
        return signs, self._op("Concat", *scales, axis=4)

    def _numbers(self, stream: str, width: int) -> str:
        """Splits bytes (a, b, n) into numbers of so many bits, lowest first, as floats (a, b,
        -1)."""
        stream = self._op("Cast", self._op("Unsqueeze", stream, [3]), to=FLOAT)
        bits = self._op("Reshape", self._digits(stream, 2, 8), [0, 0, -1, width])
        return self._op("MatMul", bits, _powers(2, width))

    def _digits(self, numbers: str, base: int, count: int) -> str:
        """Splits floats (…, 1) into their digits (…, count), lowest first."""
        whole = self._op("Floor", self._op("Div", numbers, _powers(base, count)))
        return self._op("Mod", whole, np.float32(base), fmod=1)

    def _bytes(self, data: str, fmt: TileFormat, name: str, *shape: int) -> str:
        return self._op("Cast", self._field(data, fmt, name, *shape), to=FLOAT)

    def _codes(self, data: str, fmt: TileFormat) -> str:
        """Extracts the codes as uint8 (tiles, blocks, runs, quads, rows × 4)."""
        lines = self._field(data, fmt, "codes", fmt.block // RUN, fmt.bits, -1)
        planes = []
        for first, width in fmt.planes:
            line, bit = np.divmod(np.arange(QUADS) * width, 8)
            plane = self._op("Gather", lines, first + line, axis=3)
            plane = self._op("BitShift", plane, bit.astype(np.uint8)[:, None], direction="RIGHT")
            plane = self._op("BitwiseAnd", plane, np.uint8((1 << width) - 1))
            planes.append(self._op("BitShift", plane, np.uint8(first), direction="LEFT"))
        return self._op("BitwiseOr", *planes) if len(planes) > 1 else planes[0]

    def _group_factors(self, data: str, fmt: TileFormat, of: str) -> str:
        """Computes the scales ("d") or minimums ("m"), shaped (tiles, blocks, groups, 1, rows,
        1)."""
        name, table = group_table(fmt, of)
        factors = []
        if of in fmt.fields:
            factors.append(self._float16(self._field(data, fmt, of, 1, 1, TILE_ROWS, 2)))
        if name in fmt.fields:
            stored = self._field(data, fmt, name, -1, 1, TILE_ROWS, 1)
            factors.append(self._gather(table, stored))
        return self._op("Mul", *factors) if len(factors) > 1 else factors[0]

    def _float16(self, pairs: str) -> str:
        """This opset has no bit cast, but a float16 is linear in its low byte."""
        low, high = (self._op("Gather", pairs, [byte], axis=-1) for byte in (0, 1))
        first = np.arange(256, dtype=np.uint16) << 8
        first[first & 0x7C00 == 0x7C00] = 0  # infinities and NaN are never stored
        base, following = ((first + i).view(np.float16).astype(np.float32) for i in (0, 1))
        step = self._gather(following - base, high)
        rest = self._op("Mul", step, self._op("Cast", low, to=FLOAT))
        return self._op("Add", self._gather(base, high), rest)

    def _field(self, data: str, fmt: TileFormat, name: str, *shape: int) -> str:
        where = fmt.fields[name]
        field = self._op("Slice", data, [where.start], [where.stop], [2])
        return self._op("Reshape", field, [0, 0, *shape])

    def _gather(self, table: NDArray[Any], index: str) -> str:
        return self._op("Gather", table, self._op("Cast", index, to=INT32))

    def _op(self, op: str, *inputs: Any, out: str = "", **attributes: Any) -> str:
        names = [x if isinstance(x, str) else self._constant(np.asarray(x)) for x in inputs]
        self.nodes.append(OnnxNode(op, names, [out or f"t{len(self.nodes)}"], "", attributes))
        return self.nodes[-1].outputs[0]

    def _constant(self, value: NDArray[Any]) -> str:
        key = value.dtype, value.shape, value.tobytes()
        name = self._names.setdefault(key, f"c{len(self._names)}")
        self.constants[name] = value
        return name


def _powers(base: int, count: int) -> NDArray[np.float32]:
    return (base ** np.arange(count)).astype(np.float32)
