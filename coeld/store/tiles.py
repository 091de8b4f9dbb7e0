"""Packs quantized matrices into the tiled format (coeld.store.tile_formats), and reads them
back."""

from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.store.tile_formats import RUN, TILE_FORMATS, TILE_ROWS, Grid, Scales, Signs, TileFormat

Bytes = NDArray[np.uint8]
Floats = NDArray[np.float32]
Fields = dict[str, NDArray[Any]]
"""Holds a matrix as `TileFormat.fields`, row after row. The codes take one byte each, and the
indices into a grid are uint16."""

DTYPES: Final = {
    "d": "<f2",
    "m": "<f2",
    "scales": "u1",
    "minimums": "u1",
    "signs": "<u4",
    "codes": "<u4",
}
"""Gives the unit in which each field interleaves the rows."""
QUADS: Final = RUN // 4
SIGN: Final = 8
"""This bit of a code is its sign, in the formats with a grid."""


class Tiled(NamedTuple):
    """Holds a matrix in the tiled format."""

    data: Bytes
    format: str
    multiplier: float = 1.0


def pack(fmt: TileFormat, fields: Fields, rows: int) -> Bytes:
    """Returns the tensor for a matrix of so many rows. The last tile is padded with zeros."""
    columns = fields["codes"].size // rows * (fmt.grid.entry if fmt.grid else 1)
    data = np.empty(fmt.shape(rows, columns), np.uint8)
    tiles, blocks, _ = data.shape
    for name in fmt.fields:
        value = np.ascontiguousarray(fields[name]).reshape(rows, -1)
        if rows % TILE_ROWS:
            value = np.pad(value, ((0, -rows % TILE_ROWS), (0, 0)))
        if name == "codes" and fmt.grid:
            indices = value.reshape(tiles, TILE_ROWS, blocks, -1)
            data[..., fmt.fields[name]] = _to_streams(indices, fmt.grid.index_bits)
            continue
        value = value.view(DTYPES[name])
        if name == "codes":
            _put_planes(fmt, value, _field(fmt, data, name))
        else:
            by_tile = value.reshape(tiles, TILE_ROWS, blocks, -1)
            _field(fmt, data, name)[...] = by_tile.transpose(0, 2, 3, 1)
    return data


def unpack(fmt: TileFormat, data: Bytes, rows: NDArray[np.int64]) -> Fields:
    """Returns the fields of some rows, each (rows, blocks, per block). With a grid too, there is a
    code for each weight, and a byte of `scales` for each group."""
    tile, row = np.divmod(rows, TILE_ROWS)
    by_row = (name for name in fmt.fields if name != "codes" or not fmt.grid)
    fields = {name: _field(fmt, data, name)[tile, :, :, row] for name in by_row}
    if fmt.grid:
        indices = _from_streams(data[..., fmt.fields["codes"]], fmt.grid.index_bits, tile, row)
        return _expanded(fmt, fields, grid_codes(fmt.grid)[indices])
    codes = _from_planes(fmt, fields["codes"]).view(np.uint8)
    return fields | {"codes": codes.reshape(len(rows), -1, fmt.block)}


@cache
def grid_codes(grid: Grid) -> Bytes:
    """Returns the codes (indices, entry) that each index stands for."""
    if not grid.source:
        indices = np.arange(1 << grid.index_bits)[:, None]
        return (indices // 3 ** np.arange(grid.entry) % 3).astype(np.uint8)
    import gguf  # it takes 7 MB, which other models are spared

    kind = getattr(gguf.quants, grid.source)
    kind.init_grid()
    codes = np.searchsorted(kind.grid_map, kind.grid.reshape(-1, grid.entry)).astype(np.uint8)
    return np.vstack([codes, codes | SIGN]) if grid.signs == Signs.IN_INDEX else codes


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
    if fmt.scales == Scales.ODD:
        return "scales", (2 * byte + 1).astype(np.float32)
    if fmt.scales == Scales.UINT4:
        return "scales", (byte & 15 if of == "d" else byte >> 4).astype(np.float32)
    return "scales" if of == "d" else "minimums", byte.astype(np.int8).astype(np.float32)


def _expanded(fmt: TileFormat, fields: Fields, entries: Bytes) -> Fields:
    """Gives the grid's entries their signs, and collects the scales."""
    runs = len(entries), entries.shape[1], fmt.block // RUN, -1
    codes, scales = entries.reshape(runs), []
    if "signs" in fields:
        word = fields["signs"][..., None]
        if fmt.signs == Signs.CHAINED:
            scales.append((word >> 28).astype(np.uint8))
            word = word & 0x0FFFFFFF ^ word << 4
        k, h, i = np.indices((4, 2, 4), np.uint32).reshape(3, RUN)
        codes |= (word >> 8 * i + 4 * h + k & 1).astype(np.uint8) * SIGN
    if "scales" in fields:
        halves = np.stack([fields["scales"] & 15, fields["scales"] >> 4], -1, dtype=np.uint8)
        scales.append(halves.reshape(runs))
    if fmt.signs == Signs.IN_SCALE:
        codes |= scales[0] & SIGN
        scales[0] &= SIGN - 1
    found = {"d": fields["d"], "codes": codes.reshape(*runs[:2], -1)}
    return found | ({"scales": np.concatenate(scales, -1).reshape(*runs[:2], -1)} if scales else {})


def _group_factors(fmt: TileFormat, fields: Fields, of: str) -> Floats:
    name, table = group_table(fmt, of)
    factors = table[fields[name]] if name in fields else np.ones(1, np.float32)
    factors = np.multiply(factors, fields.get(of, 1), dtype=np.float32).reshape(-1, 1)
    return factors.repeat(fmt.runs, axis=0)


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


def _to_streams(indices: NDArray[Any], bits: int) -> Bytes:
    """Packs indices (tiles, rows, blocks, per block) into (tiles, blocks, bytes)."""
    tiles, _rows, blocks, count = indices.shape
    streams = np.zeros((TILE_ROWS * bits // 8, tiles, blocks, count), np.uint8)
    for row in range(TILE_ROWS):
        first, shift = divmod(row * bits, 8)
        moved = indices[:, row].astype(np.uint32) << shift
        for byte in range((shift + bits + 7) // 8):
            streams[first + byte] |= (moved >> 8 * byte).astype(np.uint8)
    return np.moveaxis(streams, 0, -1).reshape(tiles, blocks, -1)


def _from_streams(
    field: Bytes, bits: int, tile: NDArray[np.int64], row: NDArray[np.int64]
) -> NDArray[np.uint32]:
    """Returns the indices (rows, blocks, per block) of these rows of these tiles."""
    streams = field.reshape(*field.shape[:2], -1, TILE_ROWS * bits // 8)
    first, shift = np.divmod(row * bits, 8)
    places = (np.minimum(first + byte, streams.shape[-1] - 1) for byte in range(3))
    low, middle, high = (streams[tile, :, :, at].astype(np.uint32) for at in places)
    moved = (low | middle << 8 | high << 16) >> shift.astype(np.uint32)[:, None, None]
    return np.asarray(moved & (1 << bits) - 1)


def _put_planes(fmt: TileFormat, codes: NDArray[np.uint32], field: NDArray[np.uint32]) -> None:
    """Fills a `_field` with codes that are given row after row. Neighbouring words are merged in
    pairs until their bytes are full, since numpy is fast only on contiguous arrays."""
    tiles, blocks, *_ = field.shape
    runs = field.reshape(tiles, blocks, -1, fmt.bits, TILE_ROWS)
    for first, width in fmt.planes:
        words, used = codes, width
        if len(fmt.planes) > 1:
            words = codes >> np.uint32(first)
            words &= 0x01010101 * ((1 << width) - 1)
        while used < 8:
            pairs = words.view("<u8")
            merged = pairs >> 32 - used
            merged |= pairs
            words, used = merged.astype("<u4"), 2 * used
        lines = words.reshape(tiles, TILE_ROWS, blocks, -1, width)
        runs[..., first : first + width, :] = lines.transpose(0, 2, 3, 4, 1)


def _from_planes(fmt: TileFormat, planes: NDArray[np.uint32]) -> NDArray[np.uint32]:
    lines = planes.reshape(-1, fmt.bits)
    quads = np.zeros((len(lines), QUADS), np.uint32)
    for quad, first, line, bit, mask in _bit_fields(fmt):
        quads[:, quad] |= (lines[:, line] >> bit & mask) << first
    return quads
