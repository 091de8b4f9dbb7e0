"""Quantizes float weights, symmetrically and in blocks along the input dimension.

At 8 bits a block's scale is max|w| / 127. Below, it is searched for among candidates of either
sign, because the lowest level -2**(bits-1) reaches further than the highest, and then fitted to its
levels by least squares. The error may be weighted by each input channel's mean square activation:
to first order that is the squared error of the output (the diagonal of the Hessian in Frantar et
al., "GPTQ", arXiv 2210.17323).

The result is the same on every machine: only operations that IEEE 754 rounds exactly, and sums in a
fixed order.
"""

import numpy as np

from coeld.compression.weights import STEPS, WIDTHS, Bytes, Floats, pack
from coeld.engine.model.native import search_scales
from coeld.errors import UnsupportedModel
from coeld.store import tiles
from coeld.store.tile_formats import RUN, TILE_FORMATS
from coeld.store.tiles import Tiled


def quantize(
    weight: Floats, bits: int, block: int, importance: Floats | None = None
) -> tuple[Bytes, Floats]:
    """Quantize (N, K) to w (N, K*bits/8) uint8 and scale (N, K/block) float32.

    `importance`, (K,), finite and not negative: weights of the squared error, per input channel.
    K must be a multiple of `block`, that one of 8, and all values finite. Error bounds, per weight
    and up to float32 rounding: at 8 bits max|weight in its block| / 254 (half a step). Below, for
    the whole block and weighted: never more than with scale max|w| / (2**(bits-1) - 1).
    """
    rows, columns = weight.shape
    assert bits in WIDTHS, f"{bits} bits"
    assert columns % block == 0, f"{columns} is no multiple of the block {block}"
    if bits == 8:
        steps, scale = _nearest(weight.reshape(rows, -1, block))
        return steps.reshape(rows, columns), scale
    levels, scale = _search(weight, bits, block, importance)
    return pack(levels, bits), scale


def quantize_tiled(weight: Floats, bits: int) -> Tiled:
    """Quantize (N, K) into the format Q4_0, Q5_0, Q6_0 or Q8_0. Raises UnsupportedModel."""
    if bits == 8:
        codes, scale = _nearest(weight.reshape(len(weight), -1, RUN))
        codes ^= 128
    else:
        codes, scale = _search(weight, bits, RUN)
    if np.abs(scale).max() > np.finfo(np.float16).max:
        raise UnsupportedModel(
            "this model has weights that are too large for float16 scales: add it with --bits 8 "
            "and without --trunk-bits."
        )
    name, fields = f"Q{bits}_0", {"d": scale.astype("<f2"), "codes": codes}
    return Tiled(tiles.pack(TILE_FORMATS[name], fields, len(weight)), name)


def _search(
    weight: Floats, bits: int, block: int, importance: Floats | None = None
) -> tuple[Bytes, Floats]:
    """Return levels (N, K) and scales (N, K/block)."""
    weights = np.ones(weight.shape[1], "f4") if importance is None else _normalised(importance)
    steps = (*STEPS[bits], (1 << bits - 1) - 1)
    candidates = np.array([sign * step for step in steps for sign in (1, -1)], np.float32)
    return search_scales(weight, weights, candidates, bits, block)


def _nearest(blocks: Floats) -> tuple[Bytes, Floats]:
    """Round blocks (N, K/B, B) to 8-bit steps of that shape, and scales (N, K/B)."""
    scale = np.abs(blocks).max(axis=2) / np.float32(127)
    # A block of (nearly) zeros has scale 0; dividing by 1 instead stores zeros.
    steps = blocks / np.where(scale > 0, scale, np.float32(1))[..., None]
    np.rint(steps, out=steps)
    np.clip(steps, -127, 127, out=steps)
    steps += 128
    return steps.astype(np.uint8), scale


def _normalised(importance: Floats) -> Floats:
    """Scale to at most 1. Channels that carry nothing count a millionth of the largest."""
    top = np.float32(importance.max())
    if not top > 0:
        return np.ones_like(importance)
    scaled: Floats = np.maximum(importance / top, np.float32(1e-6)).astype(np.float32)
    return scaled
