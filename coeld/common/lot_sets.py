"""Sets of lots as they travel in records: in few bytes, checked when they arrive. Pure.

A row names neighbours in one layer, (layer, first, count, …), or where an auction scatters the
experts of a layer over devices, all of them at once by bits, (layer, first, b"…", …): bit i, the
lowest first, stands for expert first + i. Lots with other extra numbers, of a claim, go into rows
of their own. What arrives is bounded before it grows, and names no lot twice.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import pairwise
from typing import Annotated, Any, Final

from msgspec import Meta

from coeld.common.ids import Lot
from coeld.common.routes import EXPERTS_PER_LAYER_MAX, LAYERS_MAX

LOTS_PER_RECORD_MAX: Final = 32768
"""A device may hold all of the largest models there are: 48 layers of 512 experts, 60 of 384."""

Layer = Annotated[int, Meta(ge=0, lt=LAYERS_MAX)]
Expert = Annotated[int, Meta(ge=0, lt=EXPERTS_PER_LAYER_MAX)]
Which = (
    Annotated[int, Meta(ge=1, le=EXPERTS_PER_LAYER_MAX)]
    | Annotated[bytes, Meta(min_length=1, max_length=EXPERTS_PER_LAYER_MAX // 8)]
)


def lot_runs(lots: Iterable[Lot]) -> list[list[int]]:
    """Sorted lots as rows [layer, first expert, count]: for people."""
    layers: dict[int, list[int]] = {}
    for layer, expert in lots:
        layers.setdefault(layer, []).append(expert)
    return [[layer, a, b - a] for layer, experts in layers.items() for a, b in ranges(experts)]


def pack(items: Iterable[tuple[Lot, tuple[Any, ...]]]) -> list[tuple[Any, ...]]:
    """Sorted lots with extra values as rows that `unpack` reads."""
    groups: dict[tuple[int, tuple[Any, ...]], list[int]] = {}
    for (layer, expert), extra in items:
        groups.setdefault((layer, extra), []).append(expert)
    rows: list[tuple[Any, ...]] = []
    for (layer, extra), experts in groups.items():
        first, span = experts[0], experts[-1] + 1 - experts[0]
        which: int | bytes = span
        if span > len(experts):
            bits = sum(1 << expert - first for expert in experts)
            which = bits.to_bytes((span + 7) // 8, "little")
        rows.append((layer, first, which, *extra))
    return rows


def unpack(rows: Iterable[Sequence[Any]]) -> list[tuple[Lot, tuple[Any, ...]]]:
    """Lots, sorted, each with the extra values of its row. Raises ValueError."""
    lots: list[tuple[Lot, tuple[Any, ...]]] = []
    for layer, first, which, *extra in rows:
        experts = _experts(first, which)
        if len(lots) + len(experts) > LOTS_PER_RECORD_MAX:
            raise ValueError(f"a record names more than {LOTS_PER_RECORD_MAX} lots")
        if not experts or experts[-1] >= EXPERTS_PER_LAYER_MAX:
            raise ValueError("a row names no expert, or one that cannot be")
        more = tuple(extra)
        lots += [(Lot(layer, expert), more) for expert in experts]
    lots.sort()
    if any(a[0] == b[0] for a, b in pairwise(lots)):
        raise ValueError("a record names a lot twice")
    return lots


def _experts(first: int, which: int | bytes) -> Sequence[int]:
    if isinstance(which, int):
        return range(first, first + which)
    bits = int.from_bytes(which, "little")
    return [first + i for i in range(bits.bit_length()) if bits >> i & 1]


def ranges(numbers: Collection[int], borders: Collection[int] = ()) -> tuple[tuple[int, int], ...]:
    """Layers or experts as (first, stop) of consecutive ones, ascending; none crosses a border."""
    found: list[tuple[int, int]] = []
    for number in sorted(numbers):
        if found and found[-1][1] == number and number not in borders:
            found[-1] = (found[-1][0], number + 1)
        else:
            found.append((number, number + 1))
    return tuple(found)
