"""The row codec: what comes out errs as was said, budgets are kept, and nothing bad gets in."""

import struct
import zlib

import numpy as np
import pytest

from coeld.compression.rows import (
    HALVINGS_MAX,
    SENSITIVITY_HOP,
    Codec,
    Encoded,
    LinkSpeed,
    decode,
    encode,
    encode_for,
    error_allowed,
    payload_bytes,
    relative_error,
)
from coeld.errors import FrameError
from lab.sizes import sized

SHAPES = [(1, 1), (1, 64), (3, 7), (5, 100), (2, 576), (17, 130), (4, 1024), (1, 4096)]
LAN = LinkSpeed(0.0003, 125e6)
WIFI = LinkSpeed(0.004, 37e6)
FAR = LinkSpeed(0.02, 2.5e6)


def rows_like_activations(seed: int, rows: int, hidden: int) -> np.ndarray:
    """Gaussian, channels of very different loudness, one row of zeros now and then."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((rows, hidden)) * np.exp(rng.standard_normal(hidden))
    x *= np.exp(3 * rng.standard_normal((rows, 1)))
    if seed % 3 == 0:
        x[rng.integers(rows)] = 0
    return x.astype(np.float32)


def size_of(encoded: Encoded) -> int:
    return sum(piece.nbytes for piece in encoded.pieces)


def received(codec: Codec, encoded: Encoded, like: np.ndarray) -> np.ndarray:
    out = np.full_like(like, np.nan)
    decode(codec, b"".join(encoded.pieces), out)
    return out


def errs_like_float16(x: np.ndarray, out: np.ndarray, error: float) -> bool:
    """Its error is relative to each value, so large channels do not disturb the others."""
    return bool((np.abs(out - x) <= error * np.abs(x) + 2.0**-25).all())


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("seed", range(sized(len(SHAPES), 16)))
def test_error_and_size_are_those_that_were_said(codec: Codec, seed: int) -> None:
    x = rows_like_activations(seed, *SHAPES[seed % len(SHAPES)])
    before = x.copy()
    encoded = encode(codec, x, 0.05)
    found = relative_error(x, received(codec, encoded, x))
    assert np.array_equal(x, before)
    if codec is Codec.FLOAT16:  # a constant for values spread over a mantissa
        assert errs_like_float16(x, received(codec, encoded, x), encoded.error * 2.5)
    else:
        assert found == pytest.approx(encoded.error, rel=1e-3, abs=1e-6)
    least, most = payload_bytes(codec, *x.shape)
    assert least <= size_of(encoded) <= most


def test_float32_is_not_copied_and_half_precision_saturates() -> None:
    x = np.array([[1.0, 1e-9, 7e4, -1e6]], np.float32)
    (piece,) = encode(Codec.FLOAT32, x).pieces
    assert np.shares_memory(np.frombuffer(piece, np.float32), x)
    encoded = encode(Codec.FLOAT16, x)
    assert received(Codec.FLOAT16, encoded, x).tolist() == [[1.0, 0.0, 65504.0, -65504.0]]
    assert encoded.error > 0.5


@pytest.mark.parametrize("error", [0.02, 0.1, 0.2])
def test_steps_err_as_told_and_cost_about_the_entropy(error: float) -> None:
    x = np.random.default_rng(3).standard_normal((64, 1024), np.float32)
    encoded = encode(Codec.STEPS, x, error)
    assert encoded.error == pytest.approx(error, rel=0.1)
    _values, counts = np.unique(np.rint(x / (error * 12**0.5)), return_counts=True)
    share = counts / counts.sum()
    assert size_of(encoded) * 8 / x.size <= -(share * np.log2(share)).sum() + 0.5


def test_steps_keep_exceptions_exactly() -> None:
    x = np.ones((2, 600), np.float32)
    x[1, 7], x[1, 8] = 512345.67, -1e6
    out = received(Codec.STEPS, encode(Codec.STEPS, x, 0.001), x)
    assert (out[1, 7], out[1, 8]) == (x[1, 7], x[1, 8])


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("number", [np.nan, np.inf])
def test_numbers_that_are_none_are_refused(codec: Codec, number: float) -> None:
    payload = bytearray(b"".join(encode(codec, np.ones((1, 8), np.float32), 0.1).pieces))
    payload[:4] = (
        struct.pack("<ee", number, 1) if codec is Codec.FLOAT16 else struct.pack("<f", number)
    )
    with pytest.raises(FrameError, match=r"NaN|not a number"):
        decode(codec, payload, np.empty((1, 8), np.float32))


def test_a_bomb_is_not_unpacked() -> None:
    coder = zlib.compressobj(9, zlib.DEFLATED, -15)
    bomb = coder.compress(bytes(50_000_000)) + coder.flush()
    payload = struct.pack("<fI", 1.0, len(bomb)) + bomb
    assert len(payload) < payload_bytes(Codec.STEPS, 1, 60_000)[1]
    with pytest.raises(FrameError, match="needed"):
        decode(Codec.STEPS, payload, np.empty((1, 60_000), np.float32))


def test_one_row_travels_whole_and_a_prompt_in_steps_unless_the_link_is_quick() -> None:
    x, error = rows_like_activations(1, 256, 1024), error_allowed(0.02, 4, SENSITIVITY_HOP)
    assert encode_for(WIFI, x[:1], error) is None
    for link in (LAN, WIFI, FAR):
        coded = encode_for(link, x, error)
        assert coded is not None
        assert coded[0] is Codec.STEPS
        assert encode_for(link, x, 0.0) is None
    for unknown_or_quick in (None, LinkSpeed(0.0001, 1e9)):
        assert encode_for(unknown_or_quick, x, error) is None


@pytest.mark.parametrize("seed", range(40))
def test_what_is_sent_is_within_the_error_allowed(seed: int) -> None:
    rng = np.random.default_rng(seed)
    x = (rng.standard_normal((64, 192)) * np.exp(2 * rng.standard_normal(192))).astype(np.float32)
    error = float(np.exp(rng.uniform(-9, -1)))
    coded = encode_for(FAR, x, error)
    assert coded is not None
    assert size_of(coded[1]) <= 2 * x.size + 4 * len(x)
    if coded[0] is Codec.FLOAT16:
        assert errs_like_float16(x, received(*coded, x), 2.0**-11)
    else:
        assert relative_error(x, received(*coded, x)) <= error * 1.001


@pytest.mark.parametrize("hidden", [640, 2560])
@pytest.mark.parametrize("huge", [1e2, 1e3, 1e5])
def test_a_huge_channel_in_every_row_does_not_set_the_step(hidden: int, huge: float) -> None:
    x = np.random.default_rng(5).standard_normal((64, hidden), np.float32)
    x[:, 0] = huge
    coded = encode_for(FAR, x, 0.06)
    assert coded is not None
    assert coded[0] is Codec.STEPS
    assert np.std(received(*coded, x) - x) < 2.1 * 0.06
    assert coded[1].error == pytest.approx(0.06, rel=0.05)


def test_quiet_channels_are_as_precise_as_typical_ones() -> None:
    x = np.random.default_rng(6).standard_normal((64, 640), np.float32)
    x[:, :64] /= 32
    wrong = received(Codec.STEPS, encode(Codec.STEPS, x, 0.06), x) - x
    assert 32 * np.std(wrong[:, :64]) == pytest.approx(np.std(wrong[:, 64:]), rel=0.1)


@pytest.mark.parametrize("halvings", [-1, HALVINGS_MAX + 1])
def test_a_channel_with_an_impossible_step_is_refused(halvings: int) -> None:
    packed = zlib.compress(struct.pack("4b", 0, halvings, 1, 1), wbits=-15)
    payload = struct.pack("<fI", 1.0, len(packed)) + packed
    with pytest.raises(FrameError, match="out of range"):
        decode(Codec.STEPS, payload, np.empty((1, 2), np.float32))


def test_rows_beyond_half_precision_travel_whole_where_steps_are_too_coarse() -> None:
    x = rows_like_activations(1, 64, 1024)
    x[:, 0] = 1e6
    assert encode_for(FAR, x, 0.001) is None


def test_what_places_of_any_sensitivity_may_lose_adds_up_to_the_budget() -> None:
    places = np.linspace(0.05, 2, 60)
    spent = sum(c * error_allowed(0.02, 60, c) ** 2 for c in places)
    assert spent == pytest.approx(0.02)
