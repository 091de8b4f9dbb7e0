"""What makes no sense is refused in words, before any kernel sees it."""

import numpy as np
import pytest

from coeld.engine.model.batch import Batch, Opening, Segment
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.frames import Enquiry, Forward, GroupPlan, Lead, Open, RankInfo
from coeld.errors import PeerError
from coeld.wire.layout import Block
from lab.engines.span_devices import LAYERS, LOTS, A, B, C, drain, routed

RANKS = RankInfo(A, 1, ("", 0), b""), RankInfo(B, 1, ("", 0), b"")
WHOLE = (Block(B, 0, LAYERS, 0, len(LOTS)),)
HALVES = Block(A, 0, 1, 0, 4), Block(B, 0, 1, 4, 8)
OPENED = Lead(WHOLE, ()), Open(Opening([(1, []), (2, [])]))
BAD_STAGES = {
    "no block": (),
    "no layer": (Block(B, 1, 1, 0, 0),),
    "reversed layers": (Block(B, 2, 1, 0, 8),),
    "beyond the last layer": (Block(B, 1, LAYERS + 1, 0, len(LOTS)),),
    "beyond the last lot": (Block(B, 0, 1, 0, 9),),
    "a gap": (HALVES[0]._replace(end=3), HALVES[1]),
    "an overlap": (HALVES[0]._replace(end=5), HALVES[1]),
    "two stages": (Block(B, 0, 1, 0, 8), Block(A, 1, 2, 0, 8)),
    "of another device": (Block(A, 0, 1, 0, 8),),
}


def forward(*segments, hidden=None, **batch) -> Forward:
    packed = None if hidden is None else frames.pack_rows(np.asarray(hidden, np.float32))
    return Forward(Batch([Segment(*each) for each in segments], **batch), packed)


def assert_refused(caller, *requests, why: str) -> None:
    """All but the last are accepted."""
    with caller.peers.connect([B])[0] as peer:
        for request in requests[:-1]:
            peer.ask(request)
            caller.peers.replies([peer])
        peer.ask(requests[-1])
        with pytest.raises(PeerError, match=why):
            caller.peers.replies([peer])


@pytest.mark.parametrize(
    ("requests", "why"),
    [
        ([frames.PeerReply()], "malformed"),
        ([GroupPlan(1, 7, RANKS, HALVES)], "not those of its stage"),
        ([GroupPlan(1, 0, RANKS[::-1], HALVES)], "not those of its stage"),
        ([GroupPlan(1, 1, RANKS[1:] * 2, HALVES)], "not those of its stage"),
        ([GroupPlan(1, 1, (*RANKS, RANKS[0]._replace(node=C)), HALVES)], "not those of its stage"),
        ([GroupPlan(1, 1, (RANKS[0]._replace(work=0),) * 2, HALVES)], "malformed"),
        ([Lead(WHOLE, (-1,))], "malformed"),
        ([Enquiry(WHOLE, (1,) * 2000)], "malformed"),
        ([OPENED[0]] * 2, "an invalid stage"),
        ([forward((1, 0, [5], 1))], "has no stage"),
        ([*OPENED, OPENED[1]], "one twice"),
        ([OPENED[0], Open(Opening([(n, []) for n in range(65)]))], "too many"),
        ([OPENED[0], Open(Opening([(1, [])], 4))], "of 4 bits"),
        ([OPENED[0], Open(Opening([(1, [])], tenants=(1, 2)))], "tenants of other"),
        ([*OPENED, Open(Opening([(3, [])], 8))], "of 8 bits"),
        ([*OPENED, forward((3, 0, [5], 1))], "an invalid segment"),
        ([*OPENED, forward((1, 1, [5], 1))], "an invalid segment"),
        ([*OPENED, forward((1, 0, [5], 2))], "an invalid segment"),
        ([*OPENED, forward((1, 0, [10**6], 1))], "an invalid segment"),
        ([*OPENED, forward((1, 0, [5], 1, 0, [(0, 9, 9), (1, 9, 9)]))], "an invalid segment"),
        ([*OPENED, forward((1, 0, [5], 1, 0, (), (0, 1, b"1")))], "an invalid segment"),
        ([*OPENED, forward((1, 0, [], 0))], "malformed"),
        ([*OPENED, forward((1, 0, [5] * 513, 1))], "an invalid batch"),
        ([*OPENED, forward((1, 0, [5], 1), (1, 0, [5], 1))], "an invalid batch"),
        ([*OPENED, forward((1, 0, [5], 1), (2, 0, [5], 1), error=0.1)], "an invalid batch"),
        ([*OPENED, forward((1, 0, [5], 1), hidden=[[1.0] * 63])], "252 bytes"),
        ([*OPENED, forward((1, 0, [5], 1), hidden=[[np.nan] * 64])], "NaN"),
        (
            [Lead((Block(B, 1, 2, 0, 8),), ()), OPENED[1], forward((1, 0, [5], 1))],
            "expected activations",
        ),
        ([frames.Relay(C)], "not in the route table"),
    ],
)
def test_a_bad_request_ends_its_own_connection_only(device, expected, requests, why) -> None:
    caller, there = routed([device(A), device(B)])
    assert_refused(caller, *requests, why=why)
    drain(there)
    assert there.answer() == expected


def test_blocks_that_are_no_stage_of_this_device_are_refused(device, expected) -> None:
    caller, there = routed([device(A), device(B)])
    for blocks in BAD_STAGES.values():
        for request in Lead(blocks, ()), Enquiry(blocks, ()), GroupPlan(1, 1, RANKS, blocks):
            assert_refused(caller, request, why="an invalid stage")
    assert there.answer() == expected


@pytest.mark.parametrize("kind", [Lead, Enquiry])
def test_a_device_that_lacks_a_lot_of_its_block_refuses_at_once(device, kind) -> None:
    caller, _there = routed([device(A, lots=[]), device(B, lots=LOTS[1:])])
    assert_refused(caller, kind(WHOLE, ()), why="not loaded")


@pytest.mark.parametrize("kind", [Lead, Enquiry])
@pytest.mark.parametrize(("held", "wanted"), [((1,), ()), ((), (1,))])
def test_a_device_whose_lots_have_other_bits_refuses(device, kind, held, wanted) -> None:
    caller, there = routed([device(A, lots=[]), device(B, lots=[])])
    there.model.hold_everything(held)
    assert_refused(caller, kind(WHOLE, wanted), why="not loaded")
    with caller.peers.connect([B])[0] as peer:
        peer.ask(kind(WHOLE, held))
        assert len(caller.peers.replies([peer])) == 1


def test_a_stage_refuses_once_its_lots_have_been_loaded_in_other_bits(device) -> None:
    caller, there = routed([device(A, lots=[]), device(B)])
    with caller.peers.connect([B])[0] as peer:
        for request in OPENED:
            peer.ask(request)
            caller.peers.replies([peer])
        there.model.drop(LOTS)
        there.model.hold_everything([1])
        peer.ask(forward((1, 0, [5], 1)))
        with pytest.raises(PeerError, match="requantized"):
            caller.peers.replies([peer])
