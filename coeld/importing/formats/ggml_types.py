"""Knows the ggml tensor types that the `gguf` package does not decode.

Q1_0 and Q2_0 have no tiled format of their own. Their blocks are a float16 scale times integers
from -1 to 2, so they are widened to Q4_0, which holds every value exactly. Of other types, only the
names are known, for refusals.
"""

from typing import Final, NamedTuple

import gguf
import numpy as np

from coeld.store.tile_formats import RUN
from coeld.store.tiles import Bytes

WIDENED_TO: Final = "Q4_0"
WIDE_ZERO: Final = 8
"""This code of Q4_0 stands for 0."""


class SmallType(NamedTuple):
    """Describes a block: a float16 scale, then its codes, lowest bits first."""

    weights: int
    bits: int
    values: tuple[int, ...]
    """Gives the multiple of the scale that each code stands for."""

    @property
    def block_bytes(self) -> int:
        return 2 + self.weights * self.bits // 8

    @property
    def growth(self) -> float:
        """Returns the size of its widened form, relative to its own."""
        return (2 + RUN // 2) * (self.weights // RUN) / self.block_bytes


SMALL_TYPES: Final = {
    "Q1_0": SmallType(128, 1, (-1, 1)),
    "Q2_0": SmallType(64, 2, (-1, 0, 1, 2)),
    "Q2_0_G128": SmallType(128, 2, (-1, 0, 1, 2)),
}
"""Older Bonsai files have Q2_0_G128 under the number of Q2_0."""
Q2_0: Final = 42


def _numbered(first: int, names: str) -> dict[int, str]:
    return dict(enumerate(names.split(), first))


NAMES: Final[dict[int, str]] = {
    **_numbered(4, "Q4_2 Q4_3"),
    **_numbered(31, "Q4_0_4_4 Q4_0_4_8 Q4_0_8_8"),
    36: "I2_S",
    43: "F8_E4M3",
    **_numbered(64, "IQ1_XS IQ1_XXS IQ1_XXXS"),
    **_numbered(133, "Q6_0 IQ1_BN IQ2_BN Q8_K64 IQ2_K IQ3_K IQ4_K IQ5_K IQ6_K PQ2_0 PTQ1_0"),
    **_numbered(144, "IQ4_KS IQ2_KS IQ4_KSS"),
    **_numbered(151, "Q8_KV IQ5_KS IQ2_KT IQ3_KT IQ4_KT IQ3_KS IQ2_KL IQ1_KT"),
    202: "Q4_0_R8",
    206: "Q5_0_R4",
    208: "Q8_0_R8",
    **_numbered(210, "Q2_K_R4 Q3_K_R4 Q4_K_R4 Q5_K_R4 Q6_K_R4"),
    **_numbered(216, "IQ2_XXS_R4 IQ2_XS_R4 IQ3_XXS_R4 IQ1_S_R4 IQ4_NL_R4 IQ3_S_R4 IQ2_S_R4"),
    223: "IQ4_XS_R8",
    **_numbered(229, "IQ1_M_R4 BF16_R16"),
    233: "Q6_0_R4",
    335: "IQ2_BN_R4",
    **_numbered(337, "IQ2_K_R4 IQ3_K_R4 IQ4_K_R4 IQ5_K_R4"),
    344: "IQ4_KS_R4",
    352: "IQ5_KS_R4",
    **_numbered(398, "Q8_KV_R8 Q8_K_R8"),
    **{kind.value: kind.name for kind in gguf.GGMLQuantizationType},
    **_numbered(41, "Q1_0 Q2_0"),
}
"""Names the types of llama.cpp, those that it has removed, and those of its widely used forks."""


def widened_type(kind: str) -> str:
    """Returns the type of the blocks that `widened` makes of this type."""
    return WIDENED_TO if kind in SMALL_TYPES else kind


def widened(kind: str, rows: Bytes) -> Bytes:
    """Returns rows of one of the SMALL_TYPES as Q4_0, and all others unchanged."""
    if (small := SMALL_TYPES.get(kind)) is None:
        return rows
    blocks = rows.reshape(-1, small.block_bytes)
    codes_of_byte = np.arange(256)[:, None] >> np.arange(0, 8, small.bits) & (1 << small.bits) - 1
    table = (np.array(small.values) + WIDE_ZERO).astype(np.uint8)[codes_of_byte]
    halves = table.take(blocks[:, 2:], axis=0).reshape(-1, 2, RUN // 2)
    scales = blocks[:, :2].repeat(small.weights // RUN, axis=0)
    return np.hstack([scales, halves[:, 0] | halves[:, 1] << 4]).reshape(len(rows), -1)
