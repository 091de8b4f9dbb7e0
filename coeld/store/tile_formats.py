"""Defines the tiled weight format, which holds the values of every GGUF quantization type exactly.

    weight = (value * group scale + group minimum) * multiplier

A value is a code of 2 to 8 bits minus the zero point, or the code's entry in a codebook. A format
fixes these parameters; one kernel (coeld/engine/native/kernels/tiled.inc) serves all formats.

A matrix (N, K) is a uint8 tensor (ceil(N / 16), K / block, record bytes). A record is one block of
a tile of 16 rows. Its fields (`TileFormat.fields`) interleave the rows, so that a SIMD lane is a
row.

Codes are stored in runs of 32 per row, split into one or two bit planes. A plane of width p takes p
lines of 16 rows × 4 bytes. Codes 4j to 4j+3 lie in the row's four bytes of line j*p // 8, from bit
j*p % 8 on.
"""

from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Final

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
    E8M0 = 3
    E4M3 = 4
    """`scales` are 8-bit floats."""


@dataclass(frozen=True)
class TileFormat:
    bits: int
    scales: Scales = Scales.F16
    group: int = RUN
    """This many weights share a scale."""
    minimums: bool = False
    zero: int = 0
    """Is subtracted from codes of fewer than 8 bits; 8-bit codes are signed. With a codebook, it is
    the offset that makes the entries unsigned 5-bit numbers, which x86 multiplies faster, or else
    0."""
    codebook: tuple[int, ...] = ()
    unit: float = 1.0
    """All weights are multiplied by this power of two."""

    @cached_property
    def block(self) -> int:
        """Returns the columns of a record. A matrix can be split only between records."""
        return SUPER_BLOCK if self.scales in (Scales.INT8, Scales.UINT4) else RUN

    @property
    def table_bits(self) -> int:
        return (5 if self.zero else 8) if self.codebook else 0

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
        one byte (groups, rows), `codes` (runs, lines, rows, 4)."""
        half = 2 if self.scales < Scales.E8M0 else 0
        groups = 0 if self.scales == Scales.F16 else self.block // self.group
        row_bytes = {
            "d": half,
            "m": half if self.minimums else 0,
            "scales": groups,
            "minimums": groups if self.minimums and self.scales == Scales.INT8 else 0,
            "codes": self.block * self.bits // 8,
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
_IQ2: Final = TileFormat(3, Scales.INT8, 16, codebook=_signed(0, 8, 25, 43), unit=1 / 8)
_TERNARY: Final = TileFormat(2, Scales.INT8, zero=1, codebook=(-1, 0, 1, 2))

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
    "IQ3_S": TileFormat(4, Scales.INT8, codebook=_signed(*range(1, 16, 2))),
    "IQ3_XXS": TileFormat(4, Scales.INT8, codebook=_signed(*range(4, 53, 8), 62), unit=1 / 4),
    "IQ2_S": _IQ2,
    "IQ2_XS": _IQ2,
    "IQ2_XXS": _IQ2,
    "IQ1_M": TileFormat(3, Scales.INT8, 16, codebook=_signed(0, 1, 7, 9), unit=1 / 8),
    "IQ1_S": TileFormat(2, Scales.INT8, zero=7, codebook=(-7, 0, 1, 9), unit=1 / 8),
    "TQ1_0": _TERNARY,
    "TQ2_0": _TERNARY,
}
"""Maps each GGUF type to the format that holds its values. Q6_0 is the 6-bit sibling of Q5_0.
Manifests store these names, so an entry never changes."""
