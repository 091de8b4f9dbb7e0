"""Sets of lots on the wire: the same lots come out, in few bytes, and nonsense is refused."""

from random import Random
from typing import Any

import msgspec
import pytest

from coeld.common.ids import Lot, NodeId
from coeld.common.lot_sets import LOTS_PER_RECORD_MAX, lot_runs, pack, ranges, unpack
from coeld.common.records import Record, read_record


@pytest.mark.parametrize("seed", range(60))
def test_what_is_packed_comes_out_again(seed: int) -> None:
    rng = Random(seed)
    experts, share = rng.choice([8, 128, 300]), rng.choice([0.05, 0.5, 0.95, 1.0])
    items = [
        (Lot(layer, expert), (rng.choice([0, 0, 0, 1]), 7 << rng.choice([0, 44])))
        for layer in sorted(rng.sample(range(1024), 6))
        for expert in range(rng.choice([0, 4096 - experts]), 4096)[:experts]
        if rng.random() < share
    ]
    assert unpack(pack(items)) == items, f"seed={seed}"


def test_scattered_experts_of_a_layer_take_one_row_and_whole_layers_one_run() -> None:
    scattered = [(Lot(3, expert), ()) for expert in range(0, 128, 2)]
    assert pack(scattered) == [(3, 0, b"\x55" * 16)]
    assert pack((Lot(3, expert), ()) for expert in range(128)) == [(3, 0, 128)]
    assert lot_runs([Lot(0, 0), Lot(0, 1), Lot(1, 2)]) == [[0, 0, 2], [1, 2, 1]]


def served(rows: object) -> tuple[Lot, ...]:
    """What a record that arrives with these rows serves."""
    record: list[Any] = msgspec.msgpack.decode(Record(NodeId("a" * 16), 1, 1).data)
    record[Record.__struct_fields__.index("serving")] = rows
    return read_record(msgspec.msgpack.encode(record)).serving


@pytest.mark.parametrize(
    "rows",
    [
        [[0, 0, b""]],
        [[0, 0, b"\0"]],
        [[0, 0, "1f"]],
        [[0, 0, b"\xff" * 513]],
        [[0, 4095, b"\2"]],
        [[0, 4000, 4000]],
        [[0, 0, 0]],
        [[0, 0, True]],
        [[0, 0, 1.5]],
        [[1024, 0, 1]],
        [[0, 0, 2], [0, 1, 1]],
        [[0, 1, b"\5"], [0, 3, 1]],
        [*([layer, 0, 4096] for layer in range(8)), [8, 0, 1]],
        [[0, 0, 1, 1]],
        [[0, 0]],
        "no row",
    ],
)
def test_rows_that_name_no_lots_or_too_many_or_one_twice_are_refused(rows: object) -> None:
    with pytest.raises(ValueError, match=r"lot|name|Expected"):
        served(rows)


def test_as_many_lots_as_a_record_may_name_are_taken() -> None:
    assert len(served([[layer, 0, b"\xff" * 512] for layer in range(8)])) == LOTS_PER_RECORD_MAX


def test_ranges_are_of_consecutive_layers() -> None:
    assert ranges({5, 1, 2, 7, 6}) == ((1, 3), (5, 8))
    assert ranges({1, 2, 3, 4}, {0, 3, 9}) == ((1, 3), (3, 5))
    assert ranges(()) == ()
