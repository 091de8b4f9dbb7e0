"""Packs quantized matrices into the tiled format (coeld.store.tile_formats), and reads them
back."""

from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.store.tile_formats import RUN, TILE_FORMATS, TILE_ROWS, Scales, TileFormat

Bytes = NDArray[np.uint8]
Floats = NDArray[np.float32]
Fields = dict[str, NDArray[Any]]
"""Holds a matrix as `TileFormat.fields`, row after row. The codes take one byte each."""

DTYPES: Final = {"d": "<f2", "m": "<f2", "scales": "u1", "minimums": "u1", "codes": "<u4"}
"""Gives the unit in which each field interleaves the rows."""
QUADS: Final = RUN // 4


class Tiled(NamedTuple):
    """Holds a matrix in the tiled format."""

    data: Bytes
    format: str
    multiplier: float = 1.0


def pack(fmt: TileFormat, fields: Fields, rows: int) -> Bytes:
    """Returns the tensor for a matrix of so many rows. The last tile is padded with zeros."""
    data = np.empty(fmt.shape(rows, fields["codes"].size // rows), np.uint8)
    tiles, blocks, _ = data.shape
    for name in fmt.fields:
        value = np.ascontiguousarray(fields[name]).reshape(rows, -1).view(DTYPES[name])
        if name == "codes":
            value = _to_planes(fmt, value).reshape(rows, -1)
        if rows % TILE_ROWS:
            value = np.pad(value, ((0, -rows % TILE_ROWS), (0, 0)))
        by_tile = value.reshape(tiles, TILE_ROWS, blocks, -1)
        _field(fmt, data, name)[...] = by_tile.transpose(0, 2, 3, 1)
    return data


def unpack(fmt: TileFormat, data: Bytes, rows: NDArray[np.int64]) -> Fields:
    """Returns the fields of some rows, each (rows, blocks, per block)."""
    tile, row = np.divmod(rows, TILE_ROWS)
    fields = {name: _field(fmt, data, name)[tile, :, :, row] for name in fmt.fields}
    codes = _from_planes(fmt, fields["codes"]).view(np.uint8)
    return fields | {"codes": codes.reshape(len(rows), -1, fmt.block)}


def dequantize(matrix: Tiled, rows: NDArray[np.int64]) -> Floats:
    """Returns some rows as float32."""
    fmt = TILE_FORMATS[matrix.format]
    fields = unpack(fmt, matrix.data, rows)
    values = np.array(fmt.values, np.float32)[fields["codes"]].reshape(-1, fmt.group)
    values *= _group_factors(fmt, fields, "d")
    if fmt.minimums:
        values += _group_factors(fmt, fields, "m")
    values *= np.float32(fmt.unit * matrix.multiplier)
    return values.reshape(len(rows), -1)


def group_table(fmt: TileFormat, of: str) -> tuple[str, Floats]:
    """Returns the field with the groups' factors of "d" or "m", and the value of each of its
    bytes."""
    byte = np.arange(256, dtype=np.uint32)
    if fmt.scales == Scales.E8M0:
        return "scales", (byte << 23).view(np.float32)
    if fmt.scales == Scales.E4M3:
        return "scales", ((byte & 127) << 20).view(np.float32) * np.float32(2.0**120)
    if fmt.scales == Scales.UINT4:
        return "scales", (byte & 15 if of == "d" else byte >> 4).astype(np.float32)
    return "scales" if of == "d" else "minimums", byte.astype(np.int8).astype(np.float32)


def _group_factors(fmt: TileFormat, fields: Fields, of: str) -> Floats:
    name, table = group_table(fmt, of)
    factors = table[fields[name]] if name in fields else np.ones(1, np.float32)
    return np.multiply(factors, fields.get(of, 1), dtype=np.float32).reshape(-1, 1)


def _field(fmt: TileFormat, data: Bytes, name: str) -> NDArray[Any]:
    """Returns a view (tiles, blocks, per block, rows)."""
    return data[..., fmt.fields[name]].view(DTYPES[name]).reshape(*data.shape[:2], -1, TILE_ROWS)


def _bit_fields(fmt: TileFormat) -> list[tuple[int, int, int, int, np.uint32]]:
    """Returns where each plane keeps each four codes: (quad, bit of the code, line, bit of it,
    mask)."""
    return [
        (quad, first, first + quad * width // 8, quad * width % 8, mask)
        for first, width in fmt.planes
        for mask in [np.uint32(0x01010101 * ((1 << width) - 1))]
        for quad in range(QUADS)
    ]


def _to_planes(fmt: TileFormat, codes: NDArray[np.uint32]) -> NDArray[np.uint32]:
    quads = codes.reshape(-1, QUADS)
    lines = np.zeros((fmt.bits, len(quads)), np.uint32)
    for quad, first, line, bit, mask in _bit_fields(fmt):
        lines[line] |= (quads[:, quad] >> first & mask) << bit
    return lines.T


def _from_planes(fmt: TileFormat, planes: NDArray[np.uint32]) -> NDArray[np.uint32]:
    lines = planes.reshape(-1, fmt.bits)
    quads = np.zeros((len(lines), QUADS), np.uint32)
    for quad, first, line, bit, mask in _bit_fields(fmt):
        quads[:, quad] |= (lines[:, line] >> bit & mask) << first
    return quads
