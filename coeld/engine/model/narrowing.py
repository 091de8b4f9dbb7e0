"""Requantizes 8-bit experts to 4 bits while they are loaded, for swarms short of memory."""

import numpy as np

from coeld.common.compression.weights import requantize, unpack
from coeld.common.store import tiles
from coeld.common.store.layouts import LAYOUTS, TILE_ROWS
from coeld.common.store.shape import Shape, expert_matrices, narrow_ref
from coeld.engine.model.weights import Array, Weights


def narrowed(shape: Shape, stored: Weights) -> Weights:
    """The expert in 4 bits; itself if it has no narrow form."""
    narrow, tensors = narrow_ref(shape, stored.ref), stored.tensors
    if narrow is stored.ref:
        return stored
    made = {name: value.copy() for name, value in tensors.items() if name.endswith(".b")}
    for name, _n, _k in expert_matrices(shape, narrow.tiled):
        if narrow.tiled:
            made[f"{name}.w"] = _q8_0_to_q4_0(tensors[f"{name}.w"])
        else:
            w, s = requantize(tensors[f"{name}.w"][0], tensors[f"{name}.s"][0])
            made |= {f"{name}.w": w[None], f"{name}.s": s[None]}
    return Weights(narrow, made)


def _q8_0_to_q4_0(data: Array) -> Array:
    rows = len(data) * TILE_ROWS
    fields = tiles.unpack(LAYOUTS["Q8_0"], data, np.arange(rows))
    levels = fields["codes"].reshape(rows, -1) ^ np.uint8(128)
    w, scale = requantize(levels, fields["d"].reshape(rows, -1).astype(np.float32))
    return tiles.pack(LAYOUTS["Q4_0"], {"d": scale.astype("<f2"), "codes": unpack(w, 4)}, rows)
