"""What the kernels are told, as layers.h and step.h declare and explain it."""

from ctypes import Structure, c_float, c_int64
from enum import IntEnum
from typing import Any, Final

from coeld.shares import GROUP_MAX, SHARDS_MAX

PART_FIELDS: Final = 11
"""Of a Part, all int64: two matrices of five (Weights.matrix), and its holders."""
CACHE_FIELDS: Final = 2 + SHARDS_MAX
"""Of a Cache, all int64."""


def _numbers(names: str) -> list[tuple[str, Any]]:
    """Fields that are int64, or addresses."""
    return [(name, c_int64) for name in names.split()]


class Loss(Structure):
    _fields_ = ("allowed", c_float), ("made", c_float), ("count", c_int64)


class Pass(Structure):
    _fields_ = (
        *_numbers("experts shards caches group cosine sine position capacity"),
        ("pruning", Loss),
        ("fusion", Loss),
        ("step", c_float),
        ("coarse", c_float),
    )


class Member(Structure):
    _fields_ = _numbers("wire work first stop weights busy_us buffer have sent taken")


class Group(Structure):
    _fields_ = (
        *_numbers("me count room patience_us exchange fault culprit since_us"),
        *_numbers("sent_bytes received_bytes values"),
        ("members", Member * GROUP_MAX),
    )


class Fault(IntEnum):
    SOUND = 0
    GONE = 1
    LATE = 2
    WRONG = 3
    REJECTED = 4
