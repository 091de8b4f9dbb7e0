"""The kernel that limits a token's experts, against slow numpy."""

import ctypes

import numpy as np
import pytest

from coeld.engine.batch import UNPRUNED
from coeld.engine.native import library

KERNELS = ctypes.CDLL(library())
KERNELS.coeld_prune_gates.argtypes = [*[ctypes.c_void_p] * 2, *[ctypes.c_int64] * 2]


@pytest.mark.parametrize("seed", range(10))
def test_the_largest_gates_remain_and_are_scaled_towards_their_former_sum(seed: int) -> None:
    rng = np.random.default_rng(seed)
    experts = int(rng.choice([8, 32, 512]))
    limits = rng.choice([*range(1, 10), UNPRUNED], 40).astype(np.uint8)
    gates = np.zeros((len(limits), experts), np.float32)
    for row in gates:
        row[rng.permutation(experts)[:8]] = rng.integers(1, 7, 8) / 28  # with ties
    found = gates.copy()
    KERNELS.coeld_prune_gates(found.ctypes.data, limits.ctypes.data, *found.shape)
    for before, after, limit in zip(gates, found, limits, strict=True):
        kept = before.copy()
        kept[np.argsort(-before, kind="stable")[limit:]] = 0
        assert np.allclose(after, kept * (before.sum() / kept.sum()) ** 0.25, 1e-6, 0), f"{seed=}"
        assert limit < 8 or np.array_equal(after, before), f"{seed=}"
