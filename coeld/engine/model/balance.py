"""Finds the factors that balance keys against queries before both are rounded to 8 bits.

Some models have key channels that are tens of times larger than the rest, which would take all the
precision. Dividing a key channel and multiplying the queries' by one factor changes no score, and
rounding errs least when both are equally large (as in Xiao et al., SmoothQuant, 2023).

Devices exchange cached keys, so the factors must be the same everywhere, to the last bit. They come
from the weights alone, through the kernels and elementwise IEEE operations.

Factors calibrated on a text are no more accurate, and would need a new import. Factors from the
prompt would make logits depend on its chunks.
"""

import hashlib
from functools import reduce
from typing import Final

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.model.graphs import linear_graph
from coeld.engine.model.weights import Weights
from coeld.store.shape import Attention, Shape, mixer_matrices

PROBES: Final = 16
"""This many rows of random signs are projected. They give each factor within about a tenth."""
FACTOR_MAX: Final = 256.0
POWER_MIN: Final = 1e-20


def key_balance(shape: Shape, mixer: Attention, trunk: Weights) -> Rows:
    """Return the factors (KV heads, head_dim) of a layer, whose whole blob `trunk` is."""
    rotated = 2 * len((mixer.rope or shape.rope).inverse_frequencies)
    queries, keys = (
        _power(x, trunk.tensors.get(norm), mixer.kv_heads, rotated)
        for x, norm in zip(_projected(shape, mixer, trunk), ("q_norm", "k_norm"), strict=True)
    )
    factors: Rows = np.sqrt(np.sqrt(keys) / np.sqrt(queries)).clip(1 / FACTOR_MAX, FACTOR_MAX)
    return np.ascontiguousarray(factors)


def _projected(shape: Shape, mixer: Attention, trunk: Weights) -> tuple[Rows, Rows]:
    """Return the queries and the keys (PROBES, heads, head_dim) of fixed random inputs."""
    noise = np.frombuffer(hashlib.shake_128().digest(PROBES * shape.hidden), np.int8)
    x = np.where(noise < 0, -1, 1).astype(np.float32).reshape(PROBES, -1)
    if not shape.streams:
        x *= trunk.tensors.get("attention_norm", 1)
    matrices = mixer_matrices(mixer, shape.hidden, trunk.ref.tiled)
    wanted = [each for each in matrices if each[0] in ("qkv", "q", "k")]
    y = np.hstack([linear_graph(trunk, *each).run(x) for each in wanted])
    q, k, _v = np.split(y, np.cumsum(mixer.projections[:2]), axis=1)
    without_gates = q.reshape(PROBES, mixer.heads, -1)[..., : mixer.head_dim]
    return without_gates, k.reshape(PROBES, mixer.kv_heads, -1)


def _power(x: Rows, norm: Rows | None, kv_heads: int, rotated: int) -> Rows:
    """Return the sum of squares in each channel of each KV head. RoPE mixes pairs of the first
    `rotated` channels. `reduce` fixes the order of additions, which np.sum does not."""
    dim, half = x.shape[2], rotated // 2
    if norm is not None:
        x = x * norm.reshape(-1, dim)
    by_head = reduce(np.add, x * x)
    power: Rows = reduce(np.add, by_head.reshape(kv_heads, -1, dim).swapaxes(0, 1))
    power[:, :rotated] = np.tile((power[:, :half] + power[:, half:rotated]) / 2, 2)
    return power + POWER_MIN
