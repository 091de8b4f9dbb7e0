"""Mirrors the kernels' arguments, which layers.h and step.h declare and explain."""

from ctypes import CFUNCTYPE, Structure, addressof, c_float, c_int32, c_int64, c_uint8, c_uint32
from enum import IntEnum
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from coeld.sizing.shares import GROUP_MAX
from coeld.store.tile_formats import TILE_FORMATS, Grid
from coeld.store.tiles import grid_codes

MATRIX_FIELDS: Final = 6
"""A Matrix has this many int64 fields (Weights.matrix)."""
PART_FIELDS: Final = 4 * MATRIX_FIELDS + 2
"""A Part has the fields of its matrices, its session and its holders."""
LAST_BIAS: Final = 3 * MATRIX_FIELDS + 4
"""This field of a Part is `last.bias`."""
SILENT: Final = CFUNCTYPE(c_int64, c_int64, c_int64)
NEXT_WAVE: Final = CFUNCTYPE(c_int64, c_int64, c_int64)


def int64_fields(names: str) -> list[tuple[str, Any]]:
    """Return fields that are int64, or addresses."""
    return [(name, c_int64) for name in names.split()]


class TileDescriptor(Structure):
    _fields_ = (
        ("geometry", c_int32 * 9),
        ("zero", c_int32),
        ("multiplier", c_float),
        ("table", c_uint8 * 16),
        ("grid", c_int64),
    )


_formats: Final[dict[tuple[str, float], TileDescriptor]] = {}
_grids: Final[dict[Grid, NDArray[np.uint8]]] = {}
"""These are never freed, because weight tables hold their addresses."""


def format_address(name: str, multiplier: float) -> int:
    """Return the address of a tiled format's descriptor (tiled.h). Any thread may call this."""
    key = name, multiplier
    return addressof(_formats.get(key) or _formats.setdefault(key, _describe(*key)))


def _describe(name: str, multiplier: float) -> TileDescriptor:
    fmt = TILE_FORMATS[name]
    table = tuple((value + fmt.zero) % 256 for value in fmt.codebook)
    grid = _grids.setdefault(fmt.grid, _packed(fmt.grid)).ctypes.data if fmt.grid else 0
    return TileDescriptor(fmt.geometry, fmt.zero, multiplier * fmt.unit, table, grid)


def _packed(grid: Grid) -> NDArray[np.uint8]:
    """Return a grid as the kernels read it, with four bytes for each entry."""
    codes = grid_codes(grid)
    return np.ascontiguousarray(codes[:, :4] | codes[:, 4:] << 4 if grid.entry == 8 else codes)


class KernelSegment(NamedTuple):
    """Mirrors a Segment, whose fields are all int64 or addresses."""

    pages: int
    position: int
    tokens: int
    images: int = 0
    image_count: int = 0
    draft: int = 0
    live: int = 0
    keep: int = 0
    pruned_start: int = 0
    pruned_stop: int = 0
    page_percent: int = 0


class PagerHooks(Structure):
    _fields_ = ("next", NEXT_WAVE), *int64_fields("asking wave parts")


class Pass(Structure):
    _fields_ = (
        *int64_fields("experts shards group pager gpu cosine sine segments segment_count"),
        *int64_fields("first_logit logits"),
        ("page", c_int64 * 5),
        *int64_fields("limits plans pruned_layers ngrams embedded"),
        *int64_fields("outputs output_count gates row_counts"),
        ("step", c_float),
        ("coarse", c_float),
        ("tight", c_int32),
        *int64_fields("neuron_rows own_shards shards_seen context_ns reusing_rows"),
    )


class GpuHooks(Structure):
    """Mirrors a struct of gpu.h. It is all zero until coeld.engine.model.ort fills it in."""

    _fields_ = int64_fields("linear experts linear_rows_min experts_rows_min calls")


class GroupMember(Structure):
    _fields_ = (
        *int64_fields("wire work busy_us buffer have sent until taken due"),
        *int64_fields("next heard_busy_us delay_us delays"),
    )


class Group(Structure):
    _fields_ = (
        *int64_fields("me count room exchange fault culprit since_us"),
        *int64_fields("sent_bytes received_bytes values seal partner"),
        *int64_fields("spin_us preload_bytes spin_misses preload has_turn"),
        ("turn", c_int64 * 4),
        ("silent", SILENT),
        ("members", GroupMember * GROUP_MAX),
        *int64_fields("has_cpu_quota ended_us"),
    )


class RankReport(Structure):
    _fields_ = ("checksum", c_uint32), ("used_gpu", c_uint32)


class PassResults(Structure):
    _fields_ = (
        *int64_fields("rows top borders own logits reports counts count_values floor_place"),
        ("floor_factor", c_float),
        ("floor_offset", c_float),
    )


class Fault(IntEnum):
    SOUND = 0
    GONE = 1
    LATE = 2
    WRONG = 3
    REJECTED = 4
    STOPPED = 5
    OVERFLOWED = 6
