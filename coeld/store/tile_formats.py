"""Defines the tiled weight format, which holds the values of every GGUF quantization type exactly.

    weight = (value * group scale + group minimum) * multiplier

A value is a code of 1 to 8 bits minus the zero point, or the code's entry in a codebook. A format
fixes these parameters; one kernel (coeld/engine/model/native/kernels/tiled.inc) serves all formats.

A matrix (N, K) is a uint8 tensor (ceil(N / 16), K / block, record bytes). A record is one block of
a tile of 16 rows. Its fields (`TileFormat.fields`) interleave the rows, so that a SIMD lane is a
row.

Codes are stored in runs of 32 per row, split into one or two bit planes. A plane of width p takes p
lines of 16 rows × 4 bytes. Codes 4j to 4j+3 lie in the row's four bytes of line j*p // 8, from bit
j*p % 8 on.

The types IQ1 to IQ3 and TQ1_0 store no codes, but indices into a *grid*, whose entries have four or
eight codes. The 16 rows' indices for the same columns form one bit stream, lowest bit first. Bit 3
of a code is its sign, and is mostly stored apart (`Signs`).
"""

from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Final, NamedTuple

TILE_ROWS: Final = 16
RUN: Final = 32
SUPER_BLOCK: Final = 256
COLUMNS_MAX: Final = 4096 * RUN
"""Matches RUNS_MAX of tiled.h."""


class Scales(IntEnum):
    """Selects how group scales and minimums are encoded, as in tiled.h."""

    F16 = 0
    """The scale is `d`, and the minimum is `m`."""
    INT8 = 1
    """The scale is `d` * `scales`, and the minimum is `m` * `minimums`."""
    UINT4 = 2
    """Works like INT8, but the minimums are the high nibbles of `scales`."""
    ODD = 3
    """The scale is `d` * (2s + 1). A byte of `scales` has the s of two groups, the first in its low
    half."""
    E8M0 = 4
    E4M3 = 5
    """`scales` are 8-bit floats."""


class Signs(IntEnum):
    """Selects where a format with a grid keeps bit 3 of its codes, as in tiled.h."""

    NONE = 0
    WORD = 1
    """A run has 32 bits of `signs`. Bit 8i + 4h + k belongs to its weight 8k + 4h + i."""
    CHAINED = 2
    """Of eight weights an even number is negative, so 28 bits suffice. With the stored word w, the
    signs are (w & 0x0FFFFFFF) ^ (w << 4). The top four bits are the s of the run's first group,
    which `scales` omits."""
    IN_SCALE = 3
    """Bit 3 of a group's s belongs to all its codes, and not to the scale."""
    IN_INDEX = 4
    """The top bit of an index belongs to all codes of its entry."""


class Grid(NamedTuple):
    source: str
    """Names the GGUF type that defines the entries. Without one, the codes are the digits of the
    index in base 3."""
    index_bits: int
    entry: int
    """An entry has this many codes."""
    signs: Signs


@dataclass(frozen=True)
class TileFormat:
    bits: int
    """Gives the width of a code. With a grid, it is only the number in the type's name."""
    scales: Scales = Scales.F16
    group: int = RUN
    """This many weights share a scale."""
    minimums: bool = False
    zero: int = 0
    """Is subtracted from codes of fewer than 8 bits; 8-bit codes are signed. With a codebook, it is
    the offset that makes the entries unsigned numbers of 5 to 7 bits, which x86 multiplies
    faster, or else 0."""
    codebook: tuple[int, ...] = ()
    unit: float = 1.0
    """All weights are multiplied by this power of two."""
    runs: int = 1
    """With Scales.F16, this many runs share `d`."""
    grid: Grid | None = None

    @cached_property
    def block(self) -> int:
        """Returns the columns of a record. A matrix can be split only between records."""
        two_levels = self.scales in (Scales.INT8, Scales.UINT4, Scales.ODD)
        return SUPER_BLOCK if two_levels else RUN * self.runs

    @property
    def table_bits(self) -> int:
        if self.codebook and self.zero:
            return max(5, (max(self.codebook) + self.zero).bit_length())
        return 8 if self.codebook else 0

    @property
    def signs(self) -> Signs:
        return self.grid.signs if self.grid else Signs.NONE

    @property
    def geometry(self) -> tuple[int, ...]:
        """Returns the fields of a Geometry of tiled.h."""
        grid = self.grid[1:] if self.grid else (0, 0, 0)
        own = self.bits, self.group, self.scales, self.minimums, self.table_bits, self.block // RUN
        return tuple(map(int, (*own, *grid)))

    @cached_property
    def values(self) -> tuple[int, ...]:
        """Returns the value of each code."""
        if self.bits == 8:
            return (*range(128), *range(-128, 0))
        return self.codebook or tuple(range(-self.zero, (1 << self.bits) - self.zero))

    @cached_property
    def planes(self) -> tuple[tuple[int, int], ...]:
        """Returns (first bit, width) of each bit plane. The first bit is also its first line."""
        low = 1 << (self.bits.bit_length() - 1)
        return ((0, low), (low, self.bits - low)) if self.bits > low else ((0, low),)

    @cached_property
    def fields(self) -> dict[str, slice]:
        """Returns the byte ranges in a record: `d` and `m` float16 (rows), `scales` and `minimums`
        one byte (groups, rows), `signs` uint32 (runs, rows), and `codes` (runs, lines, rows, 4) or
        the indices."""
        half = 2 if self.scales < Scales.E8M0 else 0
        groups = 0 if self.scales == Scales.F16 else self.block // self.group
        if self.scales == Scales.ODD:
            groups = (groups - (self.block // RUN if self.signs == Signs.CHAINED else 0)) // 2
        bits, per = (self.grid.index_bits, self.grid.entry) if self.grid else (self.bits, 1)
        row_bytes = {
            "d": half,
            "m": half if self.minimums else 0,
            "scales": groups,
            "minimums": groups if self.minimums and self.scales == Scales.INT8 else 0,
            "signs": self.block // 8 if self.signs in (Signs.WORD, Signs.CHAINED) else 0,
            "codes": self.block // per * bits // 8,
        }
        found, end = {}, 0
        for name, size in row_bytes.items():
            if size:
                start = end
                end += TILE_ROWS * size
                found[name] = slice(start, end)
        return found

    def shape(self, n: int, k: int) -> tuple[int, int, int]:
        """Returns the shape of the tensor that holds a matrix (n, k)."""
        return -(-n // TILE_ROWS), k // self.block, self.fields["codes"].stop


def _signed(*magnitudes: int) -> tuple[int, ...]:
    return (*magnitudes, *(-value for value in magnitudes))


_IQ4: Final = (-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113)
_FP4: Final = _signed(0, 1, 2, 3, 4, 6, 8, 12)
_Q2_OF_128: Final = TileFormat(2, zero=1, runs=4)


def _iq(bits: int, group: int, codebook: tuple[int, ...], unit: float, grid: Grid) -> TileFormat:
    return TileFormat(bits, Scales.ODD, group, False, max(codebook), codebook, unit, grid=grid)


_IQ1: Final = (-7, 1, 9, 0, 0, 0, 0, 0, -9, -1, 7, 0, 0, 0, 0, 0)
"""The grid's -1, 0 and 1 are shifted by 1/8, in the direction that the sign gives."""
_IQ2: Final = _signed(8, 25, 43, 0, 0, 0, 0, 0)
_IQ3_XXS: Final = _signed(*range(2, 27, 4), 31)
_IQ3_S: Final = _signed(*range(1, 16, 2))

_WIDE_IQ2: Final = TileFormat(3, Scales.INT8, 16, codebook=_signed(0, 8, 25, 43), unit=1 / 8)
_WIDE_TERNARY: Final = TileFormat(2, Scales.INT8, zero=1, codebook=(-1, 0, 1, 2))
_WIDENED: Final = {
    "IQ3_S": TileFormat(4, Scales.INT8, codebook=_IQ3_S),
    "IQ3_XXS": TileFormat(4, Scales.INT8, codebook=_signed(*range(4, 53, 8), 62), unit=1 / 4),
    "IQ2_S": _WIDE_IQ2,
    "IQ2_XS": _WIDE_IQ2,
    "IQ2_XXS": _WIDE_IQ2,
    "IQ1_M": TileFormat(3, Scales.INT8, 16, codebook=_signed(0, 1, 7, 9), unit=1 / 8),
    "IQ1_S": TileFormat(2, Scales.INT8, zero=7, codebook=(-7, 0, 1, 9), unit=1 / 8),
    "TQ1_0": _WIDE_TERNARY,
    "TQ2_0": _WIDE_TERNARY,
}
"""Store formats 3 to 6 hold these types with a code for each weight. They are only read."""

LOW_BIT_FORMATS: Final = {
    "IQ3_S": _iq(3, 32, _IQ3_S, 1, Grid("IQ3_S", 9, 4, Signs.WORD)),
    "IQ3_XXS": _iq(3, 32, _IQ3_XXS, 1 / 2, Grid("IQ3_XXS", 8, 4, Signs.CHAINED)),
    "IQ2_S": _iq(2, 16, _IQ2, 1 / 8, Grid("IQ2_S", 10, 8, Signs.WORD)),
    "IQ2_XS": _iq(2, 16, _IQ2, 1 / 8, Grid("IQ2_XS", 9, 8, Signs.CHAINED)),
    "IQ2_XXS": _iq(2, 32, _IQ2, 1 / 8, Grid("IQ2_XXS", 8, 8, Signs.CHAINED)),
    "IQ1_M": _iq(1, 16, _IQ1, 1 / 8, Grid("IQ1_S", 12, 8, Signs.IN_INDEX)),
    "IQ1_S": _iq(1, 32, _IQ1, 1 / 8, Grid("IQ1_S", 11, 8, Signs.IN_SCALE)),
    "TQ1_0": TileFormat(2, zero=1, runs=8, grid=Grid("", 13, 8, Signs.NONE)),
    "TQ2_0": _Q2_OF_128,
    "Q2_0_G128": _Q2_OF_128,
    "Q2_0": TileFormat(2, zero=1, runs=2),
    "Q1_0": TileFormat(1, zero=1, codebook=(-1, 1), runs=4),
}
"""These need store format 7."""

TILE_FORMATS: Final = {
    "Q4_0": TileFormat(4, zero=8),
    "Q5_0": TileFormat(5, zero=16),
    "Q6_0": TileFormat(6, zero=32),
    "Q8_0": TileFormat(8),
    "Q4_1": TileFormat(4, minimums=True),
    "Q5_1": TileFormat(5, minimums=True),
    "Q2_K": TileFormat(2, Scales.UINT4, 16, minimums=True),
    "Q3_K": TileFormat(3, Scales.INT8, 16, zero=4),
    "Q4_K": TileFormat(4, Scales.INT8, minimums=True),
    "Q5_K": TileFormat(5, Scales.INT8, minimums=True),
    "Q6_K": TileFormat(6, Scales.INT8, 16, zero=32),
    "IQ4_NL": TileFormat(4, codebook=_IQ4),
    "IQ4_XS": TileFormat(4, Scales.INT8, codebook=_IQ4),
    "MXFP4": TileFormat(4, Scales.E8M0, zero=12, codebook=_FP4, unit=1 / 2),
    "NVFP4": TileFormat(4, Scales.E4M3, 16, zero=12, codebook=_FP4, unit=1 / 2),
    **LOW_BIT_FORMATS,
    **{f"{kind} widened": fmt for kind, fmt in _WIDENED.items()},
}
"""Maps each GGUF type to the format that holds its values. Q6_0 is the 6-bit sibling of Q5_0.
Stores hold these formats, so none ever changes."""


def format_name(kind: str, record_bytes: int) -> str:
    """Returns the format of a stored matrix. A manifest names only its type, and the size of a
    record shows whether an older release has widened it."""
    widened = kind in _WIDENED and _WIDENED[kind].fields["codes"].stop == record_bytes
    return f"{kind} widened" if widened else kind
