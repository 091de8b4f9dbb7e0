"""Turns an expert of 8 bits into two integer products over whole rows, where those are accurate.

With many rows, ONNX Runtime's `MatMulInteger` is up to three times as fast as its operators that
have a scale for each block of weights. So the weights are rounded again, to one scale for each
output, and each token gets one scale (native/operators/integer_experts.c).

Each product is a session of one node. The operators round the tokens and apply the activation:
with a dozen nodes for that, one token took longer than in the stored graph.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.model.native import function
from coeld.engine.model.native.sessions import CpuSession, IntegerExpert, IntegerProduct
from coeld.engine.model.native.structs import MATRIX_FIELDS
from coeld.engine.model.ort.hooks import view
from coeld.engine.model.ort.units import BIAS, BITS, FORMAT, Matrix
from coeld.errors import OnnxRuntimeError
from coeld.host.heap import ThreadBuffer
from coeld.store import onnx_messages
from coeld.store.onnx_blobs import OPSETS
from coeld.store.onnx_messages import INT32, UINT8, OnnxNode, Value

COARSER_MAX: Final = 2.0
"""A matrix keeps its blocks if whole rows would make its steps coarser by more than this factor,
which means that it has outliers. Granite's matrices reach 1.8."""
COLUMNS_MAX: Final = 1 << 15
"""Longer sums of products of bytes could overflow 32 bits."""
PROBE_SIZE: Final = 64
PROBE_ROWS: Final = (1, 2, PROBE_SIZE)
"""ONNX Runtime chooses its kernels by the number of rows."""

_levels: Final = ThreadBuffer()


def integer_expert(row: Sequence[int], width: int, hidden: int) -> IntegerExpert | None:
    """Return a slice or stripe, by its table row, or None if it has to keep its blocks. Raises
    OnnxRuntimeError."""
    first, last = (row[at * MATRIX_FIELDS : (at + 1) * MATRIX_FIELDS] for at in (0, 3))
    up, down = _row_scales(first, 2 * width, hidden), _row_scales(last, hidden, width)
    if up is None or down is None or (level_type := exact_level_type()) is None:
        return None
    return IntegerExpert(
        _product(first, hidden, up, level_type), _product(last, width, down, level_type)
    )


@cache
def exact_level_type() -> type | None:
    """Return the fastest type of weights whose products are exact on this processor, if any.

    On x86 without VNNI, products with signed weights are added in 16 bits, which saturates.
    """
    return next((each for each in (np.int8, np.uint8) if _is_exact(each)), None)


def _is_exact(level_type: type) -> bool:
    """Multiply the largest levels of both signs."""
    signs = np.random.default_rng(0).choice([-1, 1], (2, PROBE_SIZE, PROBE_SIZE))
    x, weights = 127 * signs[0].astype(np.float32), 127 * signs[1]
    levels: NDArray[Any] = (weights + (128 if level_type is np.uint8 else 0)).astype(level_type)
    try:
        product = IntegerProduct(_session(levels), PROBE_SIZE, np.ones(PROBE_SIZE, np.float32))
        return all(np.array_equal(product.run(x[:n]), x[:n] @ weights) for n in PROBE_ROWS)
    except OnnxRuntimeError:
        return False


def _row_scales(matrix: Matrix, n: int, k: int) -> Rows | None:
    """Return None if the matrix has to keep its blocks. Other formats than row-major 8 bits would
    grow in memory, or have not been smoothed."""
    if matrix[FORMAT] or matrix[BITS] != 8 or k > COLUMNS_MAX:
        return None
    stored, scales = np.array(matrix, np.int64), np.empty(n, np.float32)
    measure = function("coeld_row_scales", "f", "piip")
    return scales if measure(stored.ctypes.data, n, k, scales.ctypes.data) <= COARSER_MAX else None


def _product(matrix: Matrix, k: int, scales: Rows, level_type: type) -> IntegerProduct:
    n = len(scales)
    levels: NDArray[Any] = np.ndarray((k, n), level_type, _levels.take(k * n))
    stored = np.array(matrix, np.int64)
    arguments = n, k, scales.ctypes.data, level_type is np.int8, levels.ctypes.data
    if not function("coeld_round_matrix", "i", "piipip")(stored.ctypes.data, *arguments):
        raise MemoryError("there is no memory to convert an expert in")
    bias = view(matrix[BIAS], np.float32, n).copy() if matrix[BIAS] else None
    return IntegerProduct(_session(levels), k, scales, bias)


def _session(levels: NDArray[Any]) -> CpuSession:
    """ONNX Runtime copies external data twice, and data within a model four times."""
    k, n = levels.shape
    return CpuSession(_model(n, k, levels.dtype), external=("levels", levels))


@cache
def _model(n: int, k: int, dtype: np.dtype[Any]) -> bytes:
    """Return the model of a product whose levels (k, n) are external data."""
    zeros = ["zero"] if dtype == np.int8 else ["zero", "zero"]
    node = OnnxNode("MatMulInteger", ["x", "levels", *zeros], ["y"])
    x, y = Value("x", UINT8, ["rows", k]), Value("y", INT32, ["rows", n])
    constants = {"zero": np.array(128, np.uint8)}
    model = onnx_messages.model("product", [node], [x], [y], OPSETS, constants)
    return model + onnx_messages.external_initializer("levels", dtype, (k, n))
