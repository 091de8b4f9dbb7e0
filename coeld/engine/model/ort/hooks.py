"""Mirrors the structs of coeld/engine/model/native/operators/gpu.h, which explains them, and views
their memory."""

import ctypes
from collections.abc import Sequence
from functools import cache
from math import prod
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.native import library
from coeld.engine.model.native.structs import MATRIX_FIELDS, int64_fields

ROWS_FIELDS: Final = MATRIX_FIELDS + 3
"""A MatrixRows has this many fields."""
CALLBACK: Final = ctypes.CFUNCTYPE(None, ctypes.c_int64)


class GpuLinear(ctypes.Structure):
    _fields_ = int64_fields("table_row shard_mask matrices count shards summed rows x y team done")


class GpuExperts(ctypes.Structure):
    _fields_ = int64_fields(
        "table_row parts asking count width shared shared_width routed gates shared_gates "
        "rows hidden x y team done"
    )


def view(address: int, dtype: type, *shape: int) -> NDArray[Any]:
    """Return an array over memory of the kernels, which is valid during a callback."""
    size = prod(shape) * np.dtype(dtype).itemsize
    return np.ndarray(shape, dtype, memoryview((ctypes.c_char * size).from_address(address)))


def copy_weights(team: int, copies: Sequence[Sequence[int]]) -> None:
    """Copy on all threads of the operator that has called back, or with 0 on this one. Each copy
    has GpuCopy's fields."""
    table = np.array(copies, np.int64)
    _copy()(team, table.ctypes.data, len(table))


@cache
def _copy() -> Any:
    function = ctypes.CDLL(library()).coeld_gpu_copy
    function.restype, function.argtypes = None, [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int64]
    return function
