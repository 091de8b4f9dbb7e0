"""Represents sets of lots as integers: bit `layer * experts + expert` stands for one lot. Pure."""

import re
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final

from coeld.ids import Lot

LAYERS_MAX: Final = 1024
EXPERTS_PER_LAYER_MAX: Final = 4096
MODEL_LOTS_MAX: Final = 32768
"""One model may have this many lots, enough for 48 layers of 512 experts or 60 of 384."""

LotSet = int


class LotForm(IntEnum):
    """Describes how a device holds a lot."""

    STORED = 0
    """The lot is on its disk only."""
    COLD = 1
    """The lot is a standby: its attention is in memory, and its expert on disk."""
    RESIDENT = 2
    """The lot is in memory, unless the engine has to offload experts."""
    REQUANTIZED = 3
    """The lot is in memory, in 4 bits instead of 8."""


def lot_set(lots: Iterable[Lot], experts: int) -> LotSet:
    return sum({1 << layer * experts + expert for layer, expert in lots})


def layer_set(layers: Iterable[int], experts: int) -> LotSet:
    """Return all lots of these layers."""
    return sum((1 << experts) - 1 << layer * experts for layer in layers)


def members(lots: LotSet, experts: int) -> Iterator[Lot]:
    """Yield the lots in ascending order."""
    bits = enumerate(reversed(f"{lots:b}"))
    return (Lot(*divmod(index, experts)) for index, bit in bits if bit == "1")


def to_bytes(lots: LotSet) -> bytes:
    return lots.to_bytes((lots.bit_length() + 7) // 8, "little")


def from_bytes(data: bytes) -> LotSet:
    return int.from_bytes(data, "little")


def lot_runs(lots: LotSet, experts: int) -> list[list[int]]:
    """Return rows of [layer, first expert, count], as `/status` shows them."""
    bits = f"{lots:b}"[::-1]
    layers = (bits[at : at + experts] for at in range(0, len(bits), experts))
    return [
        [layer, run.start(), len(run[0])]
        for layer, row in enumerate(layers)
        for run in re.finditer("1+", row)
    ]
