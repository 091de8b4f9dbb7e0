"""Loads the kernels in C: matrices and experts over weights as the store has them.

They exist because no library has them: ONNX Runtime's own want each weight converted first, hold it
in memory once for every graph that uses it, and read it more slowly than memory gives it.

    attention/    the attention operator: dense, sparse and pruned
    operators/    recurrent mixers, experts, the head, and the loop that runs them
    kernels/      matrix products and tiled attention, once for each instruction set
    allreduce/    sums among the ranks of a group, and the TLS connections that carry them
    support/      functions that Python calls directly: disk reads, memory speed, scale search

Read `kernels/rows.h` first, then `operators/layers.h`, then `operators/ops.c`.

A layer is two operators, mixer and feed-forward, which also all-reduce. They find weights and KV
pages through tables of addresses, so a layer can come, go or change its bit width between passes.
No bit depends on the processor: matrix kernels use integers within a block and then one fixed order
of float32 additions, and attention merges partitions of 256 tokens at fixed positions, in order.
"""

import ctypes
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

TYPES: Final[dict[str, Any]] = {
    "p": ctypes.c_void_p,
    "i": ctypes.c_int64,
    "f": ctypes.c_float,
    "s": ctypes.c_char_p,
}


@cache
def library() -> str:
    """Return the path of the compiled kernels. Raises ImportError when there are none."""
    folder = Path(__file__).parent
    found = max(folder.glob("_kernels*.so"), default=None)  # the plain name comes last
    if found is None:
        raise ImportError(
            f"coeld was installed without its kernels: there is no {folder}/_kernels.so. Install a "
            "wheel of coeld, or install it again where there is a C compiler (apt install gcc)."
        )
    return str(found)


@cache
def function(name: str, result: str, parameters: str) -> Callable[..., Any]:
    """Return a function of the kernels. Each letter is one of TYPES."""
    prototype = ctypes.CFUNCTYPE(TYPES.get(result), *(TYPES[letter] for letter in parameters))
    return prototype((name, ctypes.CDLL(library())))


def use(name: str | None) -> str | None:
    """Use the kernels called `name` ("plain", "avx2", …) from now on, or with None those that
    COELD_KERNELS names, else the best ones here. Return the name in use, or None if this processor
    cannot run them."""
    choose = ctypes.CDLL(library()).coeld_use
    choose.restype = ctypes.c_char_p
    choose.argtypes = [ctypes.c_char_p]
    found: bytes | None = choose(name.encode() if name else None)
    return found.decode() if found else None


def set_threads(count: int) -> None:
    """Set the number of threads that share the kernels' tasks."""
    ctypes.CDLL(library()).coeld_set_threads(count)


def check_preference() -> str | None:
    """Return a warning if COELD_KERNELS names kernels that are not in use."""
    preferred = os.environ.get("COELD_KERNELS")
    if not preferred or preferred == in_use():
        return None
    return (
        f"COELD_KERNELS={preferred}: this processor cannot run kernels of that name, so it uses "
        f"{in_use()}. Unset the variable, or name one of plain, avx2, avxvnni, avx512, vnni, neon "
        "and dotprod."
    )


def in_use() -> str:
    """Return the name of the kernels that compute now."""
    name = ctypes.CDLL(library()).coeld_in_use
    name.restype = ctypes.c_char_p
    return str(name().decode())


def read_memory(values: NDArray[np.float32]) -> None:
    """Read an array once, as fast as this thread can. Python's lock is free meanwhile."""
    sums = ctypes.CDLL(library()).coeld_sum
    sums.restype = ctypes.c_uint64
    sums.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
    sums(values.ctypes.data, values.nbytes // 8)


def search_scales(
    weight: NDArray[np.float32],
    importance: NDArray[np.float32],
    candidates: NDArray[np.float32],
    bits: int,
    block: int,
) -> tuple[NDArray[np.uint8], NDArray[np.float32]]:
    """Return levels (N, K) and scales (N, K/block) of a matrix; see
    coeld.engine.model.quantizer."""
    n, k = weight.shape
    assert (importance.shape, k % block) == ((k,), 0)
    assert block <= 128, "BLOCK_MAX of scale_search.c"
    inputs = [np.ascontiguousarray(each, np.float32) for each in (weight, importance, candidates)]
    outputs = np.empty((n, k), np.uint8), np.empty((n, k // block), np.float32)
    search = ctypes.CDLL(library()).coeld_search_scales
    search.restype, search.argtypes = None, [ctypes.c_void_p] * 5 + [ctypes.c_int64] * 5
    arrays: list[NDArray[np.generic]] = [*inputs, *outputs]
    search(*(each.ctypes.data for each in arrays), n, k, bits, block, len(candidates))
    return outputs
