"""Dequantizes rows of a tiled matrix in C. Every rank embeds each decoded token, and the many
numpy calls of coeld.store.tiles.dequantize would take about as long as its share of a layer."""

from collections.abc import Sequence
from ctypes import c_int64

import numpy as np
from numpy.typing import NDArray

from coeld.compression.rows import Rows
from coeld.engine.native import function
from coeld.engine.native.structs import layout_address
from coeld.store.layouts import TILE_ROWS


def tiled_rows(data: NDArray[np.uint8], layout: str, width: int, rows: Sequence[int]) -> Rows:
    """Return these rows of `width` values as float32. Raises IndexError."""
    if len(rows) and not 0 <= min(rows) <= max(rows) < len(data) * TILE_ROWS:
        raise IndexError("a row beyond the matrix")
    out, numbers = np.empty((len(rows), width), np.float32), (c_int64 * len(rows))(*rows)
    dequantize = function("coeld_dequantize", "", "ppipip")
    dequantize(
        data.ctypes.data, layout_address(layout, 1.0), width, numbers, len(rows), out.ctypes.data
    )
    return out
