"""Splits ggml's quantized blocks into codes and scales, without changing a value.

Each parser takes blocks (count, bytes) and returns the fields of the format of the same name
(coeld.store.tile_formats). The block formats are defined in ggml's ggml-common.h.
"""

from collections.abc import Callable
from typing import Any, Final

import gguf
import numpy as np
from numpy.typing import NDArray

from coeld.store.tile_formats import TILE_FORMATS
from coeld.store.tiles import Bytes, Fields

Type = gguf.GGMLQuantizationType
ONE: Final = (0x00, 0x3C)
"""These are the bytes of 1.0 in float16."""
MXFP4_EXPONENT_MAX: Final = 251
"""Above it, a block's largest value overflows float32."""


def parse(kind: str, rows: Bytes) -> Fields:
    """Returns the fields of rows of a tensor. Raises OverflowError if a scale is not finite."""
    blocks = np.ascontiguousarray(rows).reshape(-1, gguf.GGML_QUANT_SIZES[Type[kind]][1])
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
    for field in range(8 // width):
        out[:, field] = (source >> field * width & (1 << width) - 1).view(out.dtype)
    return out.view(np.uint8).reshape(len(packed), -1)


def _q4_0(b: Bytes) -> Fields:
    return {"d": _half(b, 0), "codes": _bits(b[:, -16:], 4, 16)}


def _q5_0(b: Bytes) -> Fields:
    high = np.unpackbits(b[:, -20:-16], axis=1, bitorder="little")
    return {"d": _half(b, 0), "codes": _bits(b[:, -16:], 4, 16) | high << 4}


def _q2_k(b: Bytes) -> Fields:
    codes = _bits(b[:, 16:80], 2, 32)
    return {"d": _half(b, 80), "m": -_half(b, 82), "scales": b[:, :16], "codes": codes}


def _q3_k(b: Bytes) -> Fields:
    codes = _bits(b[:, 32:96], 2, 32) | _bits(b[:, :32], 1, 32) << 2
    scales = _bits(b[:, 96:104], 4, 8) | _bits(b[:, 104:108], 2, 4) << 4
    return {"d": _half(b, 108), "scales": scales - 32, "codes": codes}


def _q4_k(b: Bytes) -> Fields:
    scales, minimums, rest = (b[:, at : at + 4].copy() for at in (4, 8, 12))
    return {
        "d": _half(b, 0),
        "m": -_half(b, 2),
        "scales": np.hstack([scales & 63, rest & 15 | scales >> 6 << 4]),
        "minimums": np.hstack([minimums & 63, rest >> 4 | minimums >> 6 << 4]),
        "codes": _bits(b[:, -128:], 4, 32),
    }


def _q5_k(b: Bytes) -> Fields:
    fields = _q4_k(b)
    fields["codes"] |= _bits(b[:, 16:48], 1, 32) << 4
    return fields


def _q6_k(b: Bytes) -> Fields:
    codes = _bits(b[:, :128], 4, 64) | _bits(b[:, 128:192], 2, 32) << 4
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


# The remaining types encode several weights together. The gguf package decodes them with d = 1,
# which gives integers; dividing by the group scales leaves the entries of a scalar codebook.


def _expand(kind: str, unscaled: Bytes, scales: NDArray[Any]) -> Fields:
    fmt, scales = TILE_FORMATS[kind], scales.astype(np.int8)
    values = gguf.quants.dequantize(unscaled, Type[kind]).reshape(*scales.shape, -1)
    entries = (values / (scales * np.float32(fmt.unit))[..., None]).astype(np.int8)
    codes = np.zeros(256, np.uint8)
    codes[list(fmt.codebook)] = range(len(fmt.codebook))
    return {"scales": scales, "codes": codes[entries]}


def _joint(kind: str, b: Bytes, scales: NDArray[Any], d_at: int = 0) -> Fields:
    unscaled = b.copy()
    unscaled[:, d_at : d_at + 2] = ONE
    return {"d": _half(b, d_at)} | _expand(kind, unscaled, scales)


def _odd(stored: NDArray[Any]) -> NDArray[Any]:
    return np.asarray(2 * stored + 1)


def _iq1_s(b: Bytes) -> Fields:
    """A group's shift of ±1/8 becomes the sign of its scale."""
    high = b[:, 35::2]
    return _joint("IQ1_S", b, _odd(high >> 4 & 7) * np.where(high >> 7, -1, 1))


def _iq1_m(b: Bytes) -> Fields:
    """`d` is spread over the top nibbles of four words of scales."""
    unscaled = b.copy()
    words = unscaled[:, 48:].view("<u2")
    d = (words >> 12 << np.arange(0, 16, 4)).sum(axis=1).astype("<u2").view("<f2")
    scales = _odd(words[..., None] >> np.arange(0, 12, 3) & 7).reshape(len(b), -1)
    words[...] = words & 0x0FFF | np.array([0, 0, 0xC000, 0x3000])
    return {"d": d} | _expand("IQ1_M", unscaled, scales)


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
    "IQ3_S": lambda b: _joint("IQ3_S", b, _odd(_bits(b[:, -4:], 4, 1))),
    "IQ3_XXS": lambda b: _joint("IQ3_XXS", b, _odd(b[:, 69::4] >> 4)),
    "IQ2_S": lambda b: _joint("IQ2_S", b, _odd(_bits(b[:, -8:], 4, 1))),
    "IQ2_XS": lambda b: _joint("IQ2_XS", b, _odd(_bits(b[:, -8:], 4, 1))),
    "IQ2_XXS": lambda b: _joint("IQ2_XXS", b, _odd(b[:, 9::8] >> 4).repeat(2, axis=1)),
    "IQ1_M": _iq1_m,
    "IQ1_S": _iq1_s,
    "TQ1_0": lambda b: _joint("TQ1_0", b, np.ones((len(b), 8)), d_at=52),
    "TQ2_0": lambda b: _joint("TQ2_0", b, np.ones((len(b), 8)), d_at=64),
}
