"""Sums on the wire: every whole number comes back, and nothing else gets in."""

import ctypes
import mmap
import struct
from ctypes import c_int64, c_void_p
from random import Random

import numpy as np
import pytest

from coeld.engine.model.native import library, set_threads

BLOCK, ROOM = 128, 1 << 19
KERNELS = ctypes.CDLL(library())
KERNELS.coeld_pack.argtypes, KERNELS.coeld_pack.restype = [c_void_p, c_int64] * 2, c_int64
KERNELS.coeld_unpack.argtypes = [c_void_p, c_int64, c_void_p, c_int64]


def fenced(data: bytes) -> np.ndarray:
    """A copy behind which nothing can be read or written."""
    room = np.frombuffer(mmap.mmap(-1, ROOM + mmap.PAGESIZE), np.uint8)
    assert ctypes.CDLL(None).mprotect(c_void_p(room.ctypes.data + ROOM), c_int64(1), 0) == 0
    room[ROOM - len(data) : ROOM] = np.frombuffer(data, np.uint8)
    return room[ROOM - len(data) : ROOM]


def packed(sums: np.ndarray, tightly: bool = False) -> bytes:
    source, to = fenced(sums.tobytes()), fenced(bytes(sums.nbytes + 2 * -(-len(sums) // BLOCK)))
    return to[
        : KERNELS.coeld_pack(source.ctypes.data, len(sums), to.ctypes.data, tightly)
    ].tobytes()


def added(data: bytes, before: np.ndarray) -> np.ndarray | None:
    """None: it was refused."""
    source, sums = fenced(data), fenced(before.tobytes()).view(np.float64)
    taken = KERNELS.coeld_unpack(source.ctypes.data, len(data), sums.ctypes.data, len(sums))
    return sums if taken == 1 else None


def numbers(bits: int, count: int = BLOCK) -> np.ndarray:
    """With the least and the largest that so many bits hold."""
    if not bits:
        return np.zeros(count)
    limit = 1 << bits - 1
    some = np.random.default_rng(bits).integers(-limit, limit, count)
    return np.array([-limit, limit - 1, *some][:count], np.float64)


@pytest.mark.parametrize("bits", [*range(34), 52, 53])
def test_numbers_of_every_width_come_back_and_take_no_more_than_it(bits: int) -> None:
    width = bits if bits <= 32 else 64
    assert len(packed(numbers(bits))) == 2 + BLOCK * width // 8
    for count in (1, 127, 128, 129, 5 * BLOCK):
        before = numbers(20, count)
        for sums in (numbers(bits, count), -numbers(bits, count)):
            assert np.array_equal(added(packed(sums), before), before + sums)


@pytest.mark.parametrize("spread", [0.1, 1, 7, 300, 5000])
def test_tightly_packed_numbers_come_back_and_outliers_cost_little(spread: float) -> None:
    rng = np.random.default_rng(0)
    for _ in range(100):
        sums = np.rint(rng.standard_t(2, 5 * BLOCK + 3) * spread)
        assert np.array_equal(added(packed(sums, True), sums), 2 * sums)
        assert len(packed(sums, True)) < len(packed(sums)) + (spread > 300)
        size = rng.integers(300)
        rubbish = struct.pack("<H", 0x8000 | size << 4 | rng.integers(16)) + rng.bytes(size)
        taken = added(rubbish, np.zeros(BLOCK))
        assert taken is None or np.isfinite(taken).all()


MIXED = np.concatenate([*map(numbers, (3, 0, 40, 16, 20, 11)), numbers(5, 7)])


def test_each_block_has_a_width_of_its_own() -> None:
    assert len(packed(MIXED)) == 7 * 2 + 16 * (3 + 0 + 64 + 16 + 20 + 11) + 7 * 4
    assert np.array_equal(added(packed(MIXED), MIXED), 2 * MIXED)


@pytest.mark.parametrize("tightly", [False, True])
def test_several_threads_pack_the_same_bytes_within_the_same_room(tightly: bool) -> None:
    both = np.tile(MIXED, 41), numbers(50, 200 * BLOCK + 1)
    try:
        set_threads(3)
        together = [packed(sums, tightly) for sums in both]
    finally:
        set_threads(1)
    assert together == [packed(sums, tightly) for sums in both]


def test_more_or_less_than_is_due_is_refused() -> None:
    data = packed(MIXED)
    assert all(added(data[:size], MIXED) is None for size in range(len(data)))
    assert all(added(data + bytes(more), MIXED) is None for more in (1, 2, 4))
    assert all(added(data, np.zeros(len(MIXED) + n)) is None for n in (-BLOCK, -7, -1, 1, BLOCK))


@pytest.mark.parametrize(("width", "count"), [(17, 64), (63, 128), (33, 128), (128, 128), (8, 64)])
def test_widths_that_nobody_packs_are_refused(width: int, count: int) -> None:
    assert added(struct.pack("<H", width) + bytes(count * width // 8), np.zeros(count)) is None


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 1e300])
def test_what_is_no_number_in_float32_is_refused(value: float) -> None:
    for at in (0, BLOCK - 1, len(MIXED) - 1):
        sums = MIXED.copy()
        sums[at] = value
        assert added(packed(sums), MIXED) is None


def test_rubbish_is_refused_or_finite_and_nothing_beyond_it_is_touched() -> None:
    rng, taken = Random(1), 0
    for _ in range(2000):
        count, data = rng.choice((1, 100, 128, 130, 256)), b""
        for left in range(count, 0, -BLOCK):
            width = rng.choice((rng.randrange(36), 32, 64, rng.randrange(1 << 16)))
            size = min(left, BLOCK) * min(width, 64) // 8
            data += struct.pack("<H", width) + rng.randbytes(rng.choice((size, size, size // 2)))
        if (sums := added(data, np.zeros(count))) is not None:
            assert np.isfinite(sums).all(), data.hex()
            taken += 1
    assert 100 < taken < 1900
