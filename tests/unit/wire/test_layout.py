"""Blocks against a plain enumeration of lots, and which layouts are accepted."""

import zlib
from random import Random

import pytest
from msgspec.structs import replace

from coeld.ids import Lot
from coeld.sizing.lot_sets import lot_set
from coeld.wire.layout import Block, Layout, Participant, decode_layout, shares, stages

A, B, C, D = (letter * 16 for letter in "abcd")
LAYOUT = Layout(
    4,
    tuple(Participant(node, 1) for node in (A, B, C)),
    (Block(A, 0, 2, 0, 8), Block(B, 2, 4, 0, 3), Block(C, 2, 4, 3, 8)),
    ((Block(B, 0, 1, 0, 4), Block(C, 1, 2, 0, 4)), (Block(C, 2, 4, 0, 3),), ()),
)


@pytest.mark.parametrize("seed", range(50))
def test_a_block_is_a_range_of_lots_counted_expert_by_expert(seed: int) -> None:
    rng = Random(seed)
    first, count, experts = rng.randrange(5), rng.randint(1, 7), rng.randint(1, 9)
    lots = [Lot(layer, e) for e in range(experts) for layer in range(first, first + count)]
    begin, end = sorted(rng.sample(range(len(lots) + 1), 2))
    found = shares([Block(A, first, first + count, begin, end)], experts)
    assert found == {A: lot_set(lots[begin:end], experts)}


def test_standby_blocks_replace_a_device_unless_they_are_lost_too() -> None:
    assert [len(stage) for stage in stages(LAYOUT.blocks())] == [1, 2]
    assert [[b.device for b in stage] for stage in stages(LAYOUT.blocks([A]))] == [[B], [C], [B, C]]
    assert shares(LAYOUT.blocks([B]), 4) == {A: 0x00FF, C: 0xFF00}
    assert LAYOUT.blocks([C]) is LAYOUT.blocks([A, B]) is None
    assert (LAYOUT.standby_lots(C, [A]), LAYOUT.standby_lots(A)) == (0x00F0, 0)


def test_the_later_round_wins_then_the_wider_view_then_the_lower_price() -> None:
    partial_view = replace(LAYOUT, participants=LAYOUT.participants[:2], price_ns=1)
    ordered = [
        partial_view,
        replace(LAYOUT, price_ns=9),
        replace(LAYOUT, price_ns=8),
        replace(partial_view, generation=1),
    ]
    backwards = ordered[::-1]
    assert sorted(backwards, key=lambda layout: layout.bid_order) == ordered


def test_it_arrives_as_it_was_sent() -> None:
    assert decode_layout(LAYOUT.data, 4, 4) == LAYOUT


def with_block(at: int, **changes) -> bytes:
    blocks = [*LAYOUT.primary]
    blocks[at] = blocks[at]._replace(**changes)
    return replace(LAYOUT, primary=tuple(blocks), standby=((),) * 3).data


BAD = {
    "not compressed": b"layout",
    "not a layout": zlib.compress(b"\x07"),
    "a bomb": zlib.compress(b"\xdd\x00\x40\x00\x00" + bytes(1 << 22)),
    "another number of experts": replace(LAYOUT, experts=5).data,
    "no blocks": replace(LAYOUT, primary=(), standby=()).data,
    "a layer is missing": with_block(0, first=1, end=4),
    "a lot is missing": with_block(1, end=2),
    "a lot is there twice": with_block(1, end=4),
    "too many lots": with_block(2, end=9),
    "a stranger": with_block(0, device=D),
    "a standby too few": replace(LAYOUT, standby=((), ())).data,
    "a standby of other lots": replace(LAYOUT, standby=((), (Block(C, 2, 4, 0, 2),), ())).data,
    "its own standby": replace(LAYOUT, standby=((), (Block(B, 2, 4, 0, 3),), ())).data,
    "requantized layers that do not exist": replace(LAYOUT, requantized=(4,)).data,
    "escape codes": replace(LAYOUT, event="\x1b[31m").data,
}


@pytest.mark.parametrize("data", BAD.values(), ids=BAD)
def test_an_invalid_layout_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011
        decode_layout(data, 4, 4)
