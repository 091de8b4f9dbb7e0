"""Defines the base class and the bounded field types of a manifest's parts."""

from typing import Annotated, Final

from msgspec import Meta, Struct

TAPS_MAX: Final = 16
"""A convolution has at most this many taps."""
NUMBER_MAX: Final = 1 << 40
"""No dimension comes close to this bound, which keeps arithmetic on a damaged manifest small."""

Count = Annotated[int, Meta(ge=1, lt=NUMBER_MAX)]
Size = Annotated[int, Meta(ge=0, lt=NUMBER_MAX)]
Factor = Annotated[float, Meta(gt=0, lt=NUMBER_MAX)]
Amount = Annotated[float, Meta(ge=0, lt=NUMBER_MAX)]
Taps = Annotated[int, Meta(ge=2, le=TAPS_MAX)]
Matrices = tuple[tuple[str, int, int], ...]
"""Lists matrices as (name, N, K)."""


class Record(Struct, frozen=True, forbid_unknown_fields=True):
    """Every part of a manifest derives from this class. Its types say what a file may hold."""
