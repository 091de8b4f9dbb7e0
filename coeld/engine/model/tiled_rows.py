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


class TiledRows:
    """Reads a tiled matrix whose rows have `width` values."""

    def __init__(self, data: NDArray[np.uint8], layout: str, width: int) -> None:
        self._data, self._width = data, width
        self._matrix = data.ctypes.data, layout_address(layout, 1.0), width
        self._dequantize = function("coeld_dequantize", "", "ppipip")

    def take(self, rows: Sequence[int]) -> Rows:
        """Return these rows as float32. Raises IndexError."""
        if len(rows) and not 0 <= min(rows) <= max(rows) < len(self._data) * TILE_ROWS:
            raise IndexError("a row beyond the matrix")
        out = np.empty((len(rows), self._width), np.float32)
        self._dequantize(*self._matrix, (c_int64 * len(rows))(*rows), len(rows), out.ctypes.data)
        return out
