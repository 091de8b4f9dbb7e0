"""Encodes and decodes rows of activations, within a permitted error. Pure.

Each row is rounded to multiples of a step of its own, and the steps are coded. The ranks of a
tensor-parallel group do that in their kernels (`all_reduce_step`). Calls to pipeline stages have
these codecs:

| codec | payload for rows (n, H) | bits per value |
|---|---|---|
| FLOAT32 | float32 (n, H) | 32 |
| FLOAT16 | float16 (n, H); what is beyond its range becomes its largest | 16 |
| STEPS | float32 steps (n); uint32 size; coded int8 (1 + n, H); float32 exceptions | 3 to 8 |

All little-endian. The first coded row says how often each channel's step is halved. Steps are coded
with Huffman's code (zlib's), and the few values beyond 127 steps follow exactly: an entropy-coded
uniform quantiser is within 0.25 bits of the bound at every error (Gish and Pierce 1968).

Errors are relative: e is the root mean square of all differences, each divided by its row's scale
(`row_scales`), which is lower for quiet channels (`_halvings`). Errors of different causes are
independent, so their squares add up, and what they cost the model's output follows them:
KL = Σ c e² over a token's transfers, with c the sensitivity of the place. Equal parts for all
transfers are also what minimises the bits (every bit halves e, so the derivative of KL by bits,
2 ln 2 · c e², must be the same everywhere). For pruned tokens, c is measured by layer
(coeld.compression.depth); other tokens use the constants below.

A payload is bytes from outside: its size is compared with what its header promises before anything
is allocated, and NaN, Inf and sizes that do not fit are FrameErrors. Nothing here keeps state.

Losses apply only to the prompt of a request that allows them, in batches of its own. Between
pipeline stages, activations are quantized only if the link is slow.
"""

import zlib
from dataclasses import dataclass
from enum import IntEnum
from math import sqrt
from typing import Final

import numpy as np
from numpy.typing import NDArray

from coeld.errors import FrameError, NotFinite

Rows = NDArray[np.float32]
"""Rows have the shape (n, H)."""
Squares = NDArray[np.float64]
"""These have one value per row, so the shape (n,)."""
Errors = float | NDArray[np.float64]
"""This is e for all rows, or for each."""

SENSITIVITY_HOP: Final = 4.0
"""This is c of the residual stream, measured as 1.0 to 2.6 between layers and 4.6 after the
last."""
SENSITIVITY_SUM: Final = 0.65
"""This is c of an all-reduce, whose error is relative to the mean magnitude in the stream."""
ROUNDING_UNIT: Final = 0.001
ROUNDING_MAX: Final = 64
"""A schedule gives e in that unit, up to this many. Coarser steps save almost no further bits."""
LEVELS: Final = 127
"""A byte holds this many steps either way."""
ESCAPE: Final = -128
"""This code marks a value that is among the exceptions."""
CODER_BYTES: Final = 64
"""zlib may add this much to a few bytes."""
STEP_MAX: Final = float(np.finfo(np.float32).max) / 256
"""This limit keeps 127 steps finite."""
FLOAT16_ERROR: Final = 2.07e-4
"""float16 errs uniformly by up to half a unit in the last place. Over a mantissa that is uniform in
its logarithm, that gives 2^-10 * sqrt(1 / (24 ln 2) * 3 / 4) of each value."""
ERROR_MIN: Final = 0.01
ERROR_MAX: Final = 1.0
"""STEPS works in this range: below, most values are exceptions; above, nothing of a row is left."""
STEPS_MARGIN: Final = 0.97
"""Rounding errs a little more than step / sqrt(12) where few steps are used."""
LOUD_MAX: Final = 2.0
"""See `loudness`."""
SCALE_MEDIANS_MAX: Final = 3.0
"""A row's root mean square is 2 to 3 times its median magnitude in SmolLM2 and Granite, on which
SENSITIVITY_HOP was measured, and up to 28 times in Gemma 3 270M."""
MEDIAN_CHANNELS: Final = 256
"""The median is taken of at least this many evenly spaced channels, which is faster than of all."""
HALVINGS_MAX: Final = 7
"""See `_halvings`."""
STEPS_SAVE: Final = 0.85
"""STEPS saves this share of float32's bytes."""
STEPS_NS: Final = 16.0
"""Encoding and decoding one value take this long together."""
TIGHT_BYTES_PER_S_MAX: Final = 30e6
"""A group entropy-codes its sums only on slower links. That saves under two bits per value, which a
gigabit link carries faster than they are coded."""
GAIN_MIN: Final = 0.1
"""STEPS is used only if it saves at least this share of a transfer's time."""


class Codec(IntEnum):
    """Append only: the number is on the wire."""

    FLOAT32 = 1
    FLOAT16 = 2
    STEPS = 3


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    """Describes a measured link."""

    rtt_s: float
    bytes_per_s: float


@dataclass(frozen=True, slots=True)
class Encoded:
    """Holds rows that are ready to be sent."""

    pieces: tuple[memoryview, ...]
    """These suit scatter/gather sending, and are views of the rows where nothing was changed."""
    error: float
    """This is e as defined above. It is computed, except for the constant of half precision."""


Coded = tuple[Codec, Encoded]


def error_allowed(kl: float, transfers: int, sensitivity: float) -> float:
    """Return the e of each of a token's `transfers` transfers, if together they may cost `kl`."""
    return min((kl / (transfers * sensitivity)) ** 0.5, ERROR_MAX)


def all_reduce_step(error: float, devices: int) -> float:
    """Return the step of an all-reduce's sums, if it may cost as much as a hop with that `error`.
    Each device errs by step / sqrt(12)."""
    return error * sqrt(SENSITIVITY_HOP / SENSITIVITY_SUM * 12 / devices)


def kl_of_hop(sent: float, received: float) -> float:
    """Estimate the nats that one token loses at a remote stage, by its errors both ways."""
    return SENSITIVITY_HOP * (sent * sent + received * received)


def kl_of_all_reduces(error: float, count: int) -> float:
    """Estimate the nats lost by `count` sums that are rounded to the steps that `error` allows."""
    return count * SENSITIVITY_HOP * error**2


def encode_for(link: LinkSpeed | None, x: Rows, errors: Errors) -> Coded | None:
    """Encode rows (n, H) for a link, within `errors`. Return None to send them as they are, also
    while the link is unknown: nothing is lost before it has proved slow."""
    error = errors if isinstance(errors, float | int) else sqrt(np.mean(errors**2))
    if error <= 0 or not encoding_saves_time(link, x):
        return None
    for codec in (Codec.STEPS, Codec.FLOAT16):
        if codec is Codec.FLOAT16 or error >= ERROR_MIN:
            encoded = encode(codec, x, errors * STEPS_MARGIN)
            if encoded.error <= max(error, FLOAT16_ERROR):
                return codec, encoded
    return None


def encoding_saves_time(link: LinkSpeed | None, x: Rows) -> bool:
    """Check that fewer bytes gain time. For one row of a decode step, the round trip dominates."""
    if link is None or not len(x):
        return False
    sent_s = x.nbytes / link.bytes_per_s
    gained_s = STEPS_SAVE * sent_s - x.size * STEPS_NS * 1e-9
    return gained_s > GAIN_MIN * (link.rtt_s / 2 + sent_s)


def payload_bytes(codec: Codec, rows: int, hidden: int) -> tuple[int, int]:
    """Return the least and the largest size of a payload, which are equal if it is fixed."""
    values = rows * hidden
    if codec is Codec.STEPS:
        return 4 * rows + 4, 4 * rows + 4 + 4 * values + hidden + CODER_BYTES
    size = (4 if codec is Codec.FLOAT32 else 2) * values
    return size, size


def encode(codec: Codec, x: Rows, error: Errors = 0.0) -> Encoded:
    """Encode finite rows (n, H) without changing them. `error` is the e that STEPS aims at."""
    x = np.ascontiguousarray(x, "<f4")
    if codec is Codec.STEPS:
        return _encode_steps(x, error)
    return _encode_float16(x) if codec is Codec.FLOAT16 else Encoded((_bytes(x),), 0.0)


def decode(codec: Codec, payload: memoryview | bytes, out: Rows) -> None:
    """Fill `out` (n, H), float32 and contiguous. Raises FrameError; `out` is rubbish then."""
    data = memoryview(payload).cast("B")
    least, most = payload_bytes(codec, *out.shape)
    if not least <= len(data) <= most:
        raise FrameError(f"{codec.name}: {len(data)} bytes for {len(out)} rows of {out.shape[1]}")
    if codec is Codec.STEPS:
        _decode_steps(data, out)
        return
    out[:] = np.frombuffer(data, "<f4" if codec is Codec.FLOAT32 else "<f2").reshape(out.shape)
    _check(out)


def relative_error(x: Rows, received: Rows) -> float:
    """Return e of two arrays (n, H)."""
    scales = row_scales(x)
    wrong = (x - received) * np.exp2(_halvings(x, scales), dtype=np.float32)
    return _error(_mean_squares(wrong), scales)


def row_scales(x: Rows) -> Squares:
    """Return each row's root mean square, limited to SCALE_MEDIANS_MAX times its median magnitude.

    In some models every token has a few huge channels, which the norms' weights then scale down.
    They must not set the step for the channels that hold the information.
    """
    rms: Squares = np.sqrt(_mean_squares(x))
    sample = np.abs(x[:, :: max(1, x.shape[1] // MEDIAN_CHANNELS)])
    middle = sample.shape[1] // 2
    medians = np.partition(sample, middle)[:, middle].astype(np.float64)
    return np.where(medians > 0, np.minimum(rms, SCALE_MEDIANS_MAX * medians), rms)


def loudness(scales: Squares) -> Squares:
    """Return the scale of each row's error: its own, but at most LOUD_MAX typical ones.

    The first token of a text gets results 100 times as large as all others, in a few channels;
    noise of that size in its other channels destroys what the model keeps there ("attention sink").
    """
    typical = float(np.median(scales))
    return np.minimum(scales, LOUD_MAX * typical) if typical > 0 else scales


def _mean_squares(x: Rows) -> Squares:
    squares: Squares = np.einsum("ij,ij->i", x, x, dtype=np.float64)
    squares /= x.shape[1]
    return squares


def _error(wrong: Squares, scales: Squares) -> float:
    """Return e, given each row's mean squared error. A row of zeros has the scale 1."""
    return float(np.sqrt(np.mean(wrong / np.where(scales > 0, scales, 1) ** 2)))


def _bytes(array: NDArray[np.generic]) -> memoryview:
    return array.reshape(-1).view(np.uint8).data


def _check(values: Rows) -> None:
    if not np.isfinite(values).all():
        raise NotFinite("rows contain NaN or Inf")


def _encode_float16(x: Rows) -> Encoded:
    limit = np.finfo(np.float16).max
    half = np.clip(x, -limit, limit).astype("<f2")
    if np.abs(x).max(initial=0) <= limit:
        return Encoded((_bytes(half),), FLOAT16_ERROR)
    return Encoded((_bytes(half),), relative_error(x, half.astype(np.float32)))


def _halvings(x: Rows, scales: Squares) -> NDArray[np.int8]:
    """Return how often to halve each channel's step, so that a quiet channel is as precise as a
    typical one. Gemma's norms amplify its quietest channels 30 times as much as the others."""
    weights = np.divide(1, scales, out=np.zeros_like(scales), where=scales > 0)
    means = np.einsum("i,ij->j", weights, np.abs(x))
    ratios = np.divide(np.median(means), means, out=np.ones_like(means), where=means > 0)
    halvings: NDArray[np.int8] = np.rint(np.log2(ratios.clip(1, 2**HALVINGS_MAX))).astype(np.int8)
    return halvings


def _encode_steps(x: Rows, error: Errors) -> Encoded:
    """A uniform quantiser of step s errs by s / sqrt(12) per value."""
    scales = row_scales(x)
    steps: Rows = (loudness(scales) * (np.minimum(error, ERROR_MAX) * 12**0.5)).astype(np.float32)
    divisor: Rows = np.where(steps > 0, steps, np.float32(1))
    scaled: Rows = x / divisor[:, None]
    halvings = _halvings(x, scales)
    scaled *= np.exp2(halvings, dtype=np.float32)
    rounded = np.rint(scaled)
    outside = np.abs(rounded) > LEVELS
    rounded[outside] = ESCAPE
    coder = zlib.compressobj(1, zlib.DEFLATED, -15, 9, zlib.Z_HUFFMAN_ONLY)
    packed = coder.compress(_bytes(np.vstack([halvings, rounded.astype(np.int8)])))
    packed += coder.flush()
    scaled -= rounded
    scaled[outside] = 0
    wrong = _mean_squares(scaled) * np.square(steps, dtype=np.float64)
    size = np.array([len(packed)], "<u4")
    pieces = (_bytes(steps), _bytes(size), memoryview(packed), _bytes(x[outside]))
    return Encoded(pieces, _error(wrong, scales))


def _decode_steps(data: memoryview, out: Rows) -> None:
    rows, hidden = out.shape
    steps = np.frombuffer(data, "<f4", rows)
    if not ((steps >= 0) & (steps <= STEP_MAX)).all():
        raise FrameError("a step is negative, too large or not a number")
    (size,) = np.frombuffer(data, "<u4", 1, 4 * rows).tolist()
    body = data[4 * rows + 4 :]
    if size > len(body):
        raise FrameError("coded steps are longer than their frame")
    table = np.frombuffer(_unpack(body[:size], out.size + hidden), np.int8).reshape(-1, hidden)
    halvings, coded = table[0], table[1:]
    if not ((halvings >= 0) & (halvings <= HALVINGS_MAX)).all():
        raise FrameError("a channel's step is out of range")
    np.multiply(coded, steps[:, None], out=out)
    out *= np.exp2(-halvings, dtype=np.float32)
    outside = coded == ESCAPE
    if len(body) - size != 4 * int(np.count_nonzero(outside)):
        raise FrameError("exceptions do not match the coded steps")
    exceptions = np.frombuffer(body[size:], "<f4")
    _check(exceptions)
    out[outside] = exceptions


def _unpack(packed: memoryview, size: int) -> bytes:
    """Decompress exactly `size` bytes, so that a decompression bomb is unpacked no further."""
    decoder = zlib.decompressobj(-15)
    try:
        plain = decoder.decompress(packed, size + 1)
    except zlib.error as exc:
        raise FrameError(f"coded steps cannot be read: {exc}") from exc
    if len(plain) != size or not decoder.eof or decoder.unused_data:
        raise FrameError(f"{len(plain)} coded steps, {size} are needed")
    return plain
