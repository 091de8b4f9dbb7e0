"""Splits ggml's quantized blocks into codes and scales, without changing a value.

Each parser takes blocks (count, bytes) and returns the fields of the format of the same name
(coeld.store.tile_formats). The block formats are defined in ggml's ggml-common.h.
"""

from collections.abc import Callable
from math import gcd
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from coeld.engine.model.ggml_rows import block_size
from coeld.store.tiles import Bytes, Fields

MXFP4_EXPONENT_MAX: Final = 251
"""Above it, a block's largest value overflows float32."""


def parse(kind: str, rows: Bytes) -> Fields:
    """Returns the fields of rows of a tensor. Raises OverflowError if a scale is not finite."""
    blocks = np.ascontiguousarray(rows).reshape(-1, block_size(kind)[1])
    fields = PARSERS[kind](blocks)
    if not all(np.isfinite(fields[name]).all() for name in fields.keys() & {"d", "m"}):
        raise OverflowError
    return fields


def _half(blocks: Bytes, at: int) -> NDArray[np.float16]:
    return blocks[:, at : at + 2].view("<f2")


def _bits(packed: Bytes, width: int, stride: int) -> Bytes:
    """Unpacks bit fields into bytes: the lowest field of `stride` bytes, then the next, and so
    on."""
    source = np.ascontiguousarray(packed).reshape(-1)
    out = np.empty((len(source) // stride, 8 // width), f"V{stride}")
    words = source.view(f"<u{gcd(len(source), 8)}")  # numpy shifts bytes slowly
    mask = int.from_bytes(bytes([(1 << width) - 1]) * words.itemsize)
    for field in range(8 // width):
        shifted = words >> field * width
        shifted &= mask
        out[:, field] = shifted.view(out.dtype)
    return out.view(np.uint8).reshape(len(packed), -1)


def _with_high(low: Bytes, high: Bytes, shift: int) -> Bytes:
    """Puts further bits above those of `low`. Changes both arrays."""
    words = high.view("<u8")
    words <<= shift
    low |= high
    return low


def _q4_0(b: Bytes) -> Fields:
    return {"d": _half(b, 0), "codes": _bits(b[:, -16:], 4, 16)}


def _q5_0(b: Bytes) -> Fields:
    high = np.unpackbits(b[:, -20:-16], axis=1, bitorder="little")
    return {"d": _half(b, 0), "codes": _with_high(_bits(b[:, -16:], 4, 16), high, 4)}


def _q2_k(b: Bytes) -> Fields:
    codes = _bits(b[:, 16:80], 2, 32)
    return {"d": _half(b, 80), "m": -_half(b, 82), "scales": b[:, :16], "codes": codes}


def _q3_k(b: Bytes) -> Fields:
    codes = _with_high(_bits(b[:, 32:96], 2, 32), _bits(b[:, :32], 1, 32), 2)
    scales = _bits(b[:, 96:104], 4, 8) | _bits(b[:, 104:108], 2, 4) << 4
    return {"d": _half(b, 108), "scales": scales - 32, "codes": codes}


def _q4_k(b: Bytes) -> Fields:
    words = b[:, 4:16].view("<u4").T.copy()
    first, rest = words[:2], np.stack([words[2], words[2] >> 4])
    six_bits = np.stack([first & 0x3F3F3F3F, rest & 0x0F0F0F0F | first >> 2 & 0x30303030], axis=-1)
    scales, minimums = six_bits.view(np.uint8)
    return {
        "d": _half(b, 0),
        "m": -_half(b, 2),
        "scales": scales,
        "minimums": minimums,
        "codes": _bits(b[:, -128:], 4, 32),
    }


def _q5_k(b: Bytes) -> Fields:
    fields = _q4_k(b)
    return fields | {"codes": _with_high(fields["codes"], _bits(b[:, 16:48], 1, 32), 4)}


def _q6_k(b: Bytes) -> Fields:
    codes = _with_high(_bits(b[:, :128], 4, 64), _bits(b[:, 128:192], 2, 32), 4)
    return {"d": _half(b, 208), "scales": b[:, 192:208], "codes": codes}


def _iq4_xs(b: Bytes) -> Fields:
    scales = _bits(b[:, 4:8], 4, 1) | _bits(b[:, 2:4], 2, 1) << 4
    return {"d": _half(b, 0), "scales": scales - 32, "codes": _bits(b[:, 8:], 4, 16)}


def _mxfp4(b: Bytes) -> Fields:
    if b[:, 0].max() > MXFP4_EXPONENT_MAX:
        raise OverflowError
    return {"scales": b[:, :1], "codes": _bits(b[:, 1:], 4, 16)}


def _nvfp4(b: Bytes) -> Fields:
    """ggml reads the scale 0x7F (NaN) as 0."""
    return {"scales": b[:, :4] * (b[:, :4] != 0x7F), "codes": _bits(b[:, 4:], 4, 8)}


def _small(b: Bytes, bits: int) -> Fields:
    return {"d": _half(b, 0), "codes": _bits(b[:, 2:], bits, 1)}


def _tq2_0(b: Bytes) -> Fields:
    return {"d": _half(b, 64).repeat(2, axis=1), "codes": _bits(b[:, :64], 2, 32)}


def _tq1_0(b: Bytes) -> Fields:
    """A byte is a fraction whose digits in base 3 are the codes, five or in the last bytes four."""
    parts = (b[:, None, :32], 5), (b[:, None, 32:48], 5), (b[:, None, 48:52], 4)
    moved = [part * 3 ** np.arange(n, dtype=np.uint8)[:, None] for part, n in parts]
    codes = np.hstack([each.reshape(len(b), -1) for each in moved]).astype(np.uint16) * 3 >> 8
    return {"d": _half(b, 52), "codes": codes.reshape(-1, 8) @ 3 ** np.arange(8, dtype=np.uint16)}


def _indices(low: Bytes, high: NDArray[Any]) -> NDArray[np.uint16]:
    return np.asarray(low | high.astype(np.uint16).reshape(low.shape) << 8)


def _pairs(scales: NDArray[Any]) -> Bytes:
    """Packs numbers of four bits, two to a byte."""
    return np.asarray(scales[:, ::2] | scales[:, 1::2] << 4, np.uint8)


_PLACES: Final = np.array([0, 8, 16, 24, 4, 12, 20, 28])
_SPREAD: Final = ((np.arange(256)[:, None] >> np.arange(8) & 1) @ (1 << _PLACES)).astype("<u4")
"""Moves the signs of a run's first eight weights from a byte to their places in a sign word."""


def _sign_words(signs: NDArray[Any], table: NDArray[np.uint32] = _SPREAD) -> NDArray[np.uint32]:
    """`signs` has a number for each eight weights, and `table` their bits in a word."""
    first, second, third, fourth = table[signs.reshape(len(signs), -1, 4)].transpose(2, 0, 1)
    return np.asarray(first | second << 1 | third << 2 | fourth << 3)


def _chained(signs: NDArray[Any], scales: NDArray[Any]) -> NDArray[np.uint32]:
    """Encodes Signs.CHAINED. `signs` has seven bits for each eight weights."""
    chains = _SPREAD.copy()
    for shift in 4, 8, 16:
        chains ^= chains << shift
    return np.asarray(_sign_words(signs, chains & 0x0FFFFFFF) | scales.astype(np.uint32) << 28)


def _xxs(b: Bytes, indices: Bytes, words: Bytes) -> Fields:
    """A word has four times seven signs, and the scale."""
    word = np.ascontiguousarray(words).reshape(len(b), -1).view("<u4")
    signs = word[..., None] >> np.arange(0, 28, 7, dtype=np.uint32) & 127
    return {"d": _half(b, 0), "signs": _chained(signs, word >> 28), "codes": indices}


def _iq2_xxs(b: Bytes) -> Fields:
    runs = b[:, 2:].reshape(len(b), -1, 8)
    return _xxs(b, runs[..., :4], runs[..., 4:])


def _iq2_xs(b: Bytes) -> Fields:
    words, scales = b[:, 2:66].view("<u2"), b[:, 66:]
    signs = _chained(words >> 9, scales & 15)
    return {"d": _half(b, 0), "scales": _pairs(scales >> 4), "signs": signs, "codes": words & 511}


def _iq2_s(b: Bytes) -> Fields:
    signs, indices = _sign_words(b[:, 34:66]), _indices(b[:, 2:34], _bits(b[:, 66:74], 2, 1))
    return {"d": _half(b, 0), "scales": b[:, 74:], "signs": signs, "codes": indices}


def _iq3_s(b: Bytes) -> Fields:
    signs, indices = _sign_words(b[:, 74:106]), _indices(b[:, 2:66], _bits(b[:, 66:74], 1, 1))
    return {"d": _half(b, 0), "scales": b[:, 106:], "signs": signs, "codes": indices}


def _iq1_s(b: Bytes) -> Fields:
    words = b[:, 34:].view("<u2")
    indices = _indices(b[:, 2:34], words[..., None] >> np.arange(0, 12, 3, dtype=np.uint16) & 7)
    return {"d": _half(b, 0), "scales": _pairs(words >> 12), "codes": indices}


def _iq1_m(b: Bytes) -> Fields:
    """`d` is spread over the top nibbles of four words of scales."""
    words = b[:, 48:].view("<u2")
    d = (words >> 12 << np.arange(0, 16, 4)).sum(axis=1).astype("<u2").view("<f2")
    scales = (words[..., None] >> np.arange(0, 12, 3, dtype=np.uint16) & 7).reshape(len(b), -1)
    indices = _indices(b[:, :32], _bits(b[:, 32:48], 4, 1))
    return {"d": d, "scales": _pairs(scales), "codes": indices}


PARSERS: Final[dict[str, Callable[[Bytes], Fields]]] = {
    "Q4_0": _q4_0,
    "Q5_0": _q5_0,
    "Q8_0": lambda b: {"d": _half(b, 0), "codes": b[:, 2:]},
    "Q4_1": lambda b: _q4_0(b) | {"m": _half(b, 2)},
    "Q5_1": lambda b: _q5_0(b) | {"m": _half(b, 2)},
    "Q2_K": _q2_k,
    "Q3_K": _q3_k,
    "Q4_K": _q4_k,
    "Q5_K": _q5_k,
    "Q6_K": _q6_k,
    "IQ4_NL": _q4_0,
    "IQ4_XS": _iq4_xs,
    "MXFP4": _mxfp4,
    "NVFP4": _nvfp4,
    "IQ3_S": _iq3_s,
    "IQ3_XXS": lambda b: _xxs(b, b[:, 2:66], b[:, 66:]),
    "IQ2_S": _iq2_s,
    "IQ2_XS": _iq2_xs,
    "IQ2_XXS": _iq2_xxs,
    "IQ1_M": _iq1_m,
    "IQ1_S": _iq1_s,
    "TQ1_0": _tq1_0,
    "TQ2_0": _tq2_0,
    "Q2_0_G128": lambda b: _small(b, 2),
    "Q2_0": lambda b: _small(b, 2),
    "Q1_0": lambda b: _small(b, 1),
}
