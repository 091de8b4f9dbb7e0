"""Requantizes 8-bit experts to 4 bits while they are loaded, for swarms short of memory."""

import numpy as np

from coeld.compression.weights import dequantize
from coeld.engine.model.quantizer import quantize, quantize_tiled
from coeld.engine.model.weights import Weights
from coeld.store import tiles
from coeld.store.shape import (
    REQUANTIZED_BITS,
    STORED_BITS,
    Shape,
    expert_matrices,
    matrix_form,
    requantized_ref,
)
from coeld.store.tiles import Tiled


def requantize(shape: Shape, stored: Weights) -> Weights:
    """Return the expert in 4 bits; itself if it has no requantized form."""
    requantized, tensors = requantized_ref(shape, stored.ref), stored.tensors
    if requantized is stored.ref:
        return stored
    made = {name: value.copy() for name, value in tensors.items() if name.endswith(".b")}
    for name, n, k in expert_matrices(shape, requantized.tiled):
        if requantized.tiled:
            values = tiles.dequantize(Tiled(tensors[f"{name}.w"], "Q8_0"), np.arange(n))
            made[f"{name}.w"] = quantize_tiled(values, REQUANTIZED_BITS).data
        else:
            values = dequantize(tensors[f"{name}.w"][0], tensors[f"{name}.s"][0], STORED_BITS)
            w, s = quantize(values, REQUANTIZED_BITS, matrix_form(stored.ref, name, n, k).block)
            made |= {f"{name}.w": w[None], f"{name}.s": s[None]}
    return Weights(requantized, made)
