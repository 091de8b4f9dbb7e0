"""Sizes the types in GGUF file names, such as Q4_K_M: a tensor type, and some wider matrices."""

import re
from dataclasses import replace
from typing import Final

from coeld.planning.shape import ShapeFile
from coeld.sizing.facts import ModelDemand
from coeld.store.tile_formats import TILE_FORMATS

TYPES: Final = "Q8_0", "Q6_K", "Q5_K", "Q5_0", "Q4_K", "Q4_0", "IQ4_XS", "IQ4_NL", "Q3_K", "Q2_K"
MIXED: Final = re.compile(r"(?<=_K)_(S|M|L|XL)\Z")
WIDER: Final = {
    "Q3_K_M": ("Q4_K", 1 / 2),
    "Q3_K_L": ("Q5_K", 1 / 2),
    "Q4_K_M": ("Q6_K", 1 / 6),
    "Q5_K_M": ("Q6_K", 1 / 6),
}
"""llama.cpp keeps about this share of the weights in this wider type. L and XL files, whose makers
choose tensor by tensor, count as the next smaller one here."""


def tensor_type(quant: str) -> str | None:
    """Return the type of most matrices, or None if it is not known."""
    kind = MIXED.sub("", quant.removeprefix("UD-"))
    return kind if kind in TYPES else None


def bits(quant: str) -> int:
    return TILE_FORMATS[str(tensor_type(quant))].bits


def demand(shape: ShapeFile, quant: str, slices: int | None) -> ModelDemand:
    """Size a model as a GGUF file of this type stores it. Raises UnsupportedModel."""
    name = quant.removeprefix("UD-")
    plain = shape.quantized_demand(str(tensor_type(name)), slices)
    wider = WIDER.get(name) or WIDER.get(re.sub("_X?L$", "_M", name))
    if wider is None:
        return plain
    kind, share = wider
    scale = 1 + share * (shape.quantized_demand(kind, slices).lot_bytes / plain.lot_bytes - 1)
    return scaled(plain, scale)


def scaled(demand: ModelDemand, scale: float) -> ModelDemand:
    """Make all matrices larger by that factor."""
    fields = (
        "lot_bytes",
        "requantized_lot_bytes",
        "attention_bytes",
        "head_bytes",
        "embedding_bytes",
    )
    sizes = {field: round(getattr(demand, field) * scale) for field in fields}
    each = tuple(
        tuple(tuple(round(size * scale) for size in layer) for layer in width)
        for width in demand.expert_sizes
    )
    return replace(demand, expert_sizes=each, **sizes)
