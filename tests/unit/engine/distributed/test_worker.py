"""What makes no sense is refused in words, before any kernel sees it."""

import numpy as np
import pytest

from coeld.common.errors import PeerError
from coeld.engine.batch import Batch, Opening, Segment
from coeld.engine.distributed import frames
from coeld.engine.distributed.frames import Forward, Lead, Open, Plan, RankInfo
from tests.harness.span_devices import LAYERS, LOTS, A, B, C, released, routed

RANKS = RankInfo(A, 1, ("127.0.0.1", 1), b"\1"), RankInfo(B, 1, ("127.0.0.1", 1), b"\1")
OPENED = Lead(0, LAYERS, False), Open(Opening([(1, []), (2, [])]))


def forward(*segments, hidden=None, **batch) -> Forward:
    packed = None if hidden is None else frames.pack_rows(np.asarray(hidden, np.float32))
    return Forward(Batch([Segment(*each) for each in segments], **batch), packed)


@pytest.mark.parametrize(
    ("requests", "why"),
    [
        ([frames.Reply()], "malformed"),
        ([Plan(1, 7, RANKS, 0, 1)], "a group that cannot be"),
        ([Plan(1, 1, (RANKS[0]._replace(work=0),) * 2, 0, 1)], "malformed"),
        ([Plan(1, 1, (RANKS[0]._replace(held=b""),) * 2, 0, 1)], "a group that cannot be"),
        ([Plan(1, 1, RANKS, 0, 1)], "lacks experts"),
        ([Lead(1, LAYERS + 1, False)], "a stage that cannot be"),
        ([OPENED[0]] * 2, "a stage that cannot be"),
        ([forward((1, 0, [5], 1))], "has no stage"),
        ([*OPENED, OPENED[1]], "one twice"),
        ([OPENED[0], Open(Opening([(n, []) for n in range(65)]))], "too many"),
        ([OPENED[0], Open(Opening([(1, [])], 4))], "of 4 bits"),
        ([*OPENED, Open(Opening([(3, [])], 8))], "of 8 bits"),
        ([*OPENED, forward((3, 0, [5], 1))], "a segment that cannot be"),
        ([*OPENED, forward((1, 1, [5], 1))], "a segment that cannot be"),
        ([*OPENED, forward((1, 0, [5], 2))], "a segment that cannot be"),
        ([*OPENED, forward((1, 0, [10**6], 1))], "a segment that cannot be"),
        ([*OPENED, forward((1, 0, [5], 1, 0, [(0, 9, 9), (1, 9, 9)]))], "a segment that cannot be"),
        ([*OPENED, forward((1, 0, [], 0))], "malformed"),
        ([*OPENED, forward((1, 0, [5] * 513, 1))], "a batch that cannot be"),
        ([*OPENED, forward((1, 0, [5], 1), (1, 0, [5], 1))], "a batch that cannot be"),
        ([*OPENED, forward((1, 0, [5], 1), (2, 0, [5], 1), error=0.1)], "a batch that cannot be"),
        ([*OPENED, forward((1, 0, [5], 1), hidden=[[1.0] * 63])], "252 bytes"),
        ([*OPENED, forward((1, 0, [5], 1), hidden=[[np.nan] * 64])], "NaN"),
        ([Lead(1, 2, False), OPENED[1], forward((1, 0, [5], 1))], "expected activations"),
        ([frames.Relay(C)], "not in the route table"),
    ],
)
def test_a_bad_request_ends_its_own_connection_only(device, expected, requests, why) -> None:
    caller, there = routed([device(A), device(B)])
    with caller.peers.connect([B])[0] as peer:
        for request in requests[:-1]:
            peer.ask(request)
            caller.peers.replies([peer])
        peer.ask(requests[-1])
        with pytest.raises(PeerError, match=why):
            caller.peers.replies([peer])
    assert released(there)
    assert there.answer() == expected


def test_a_stage_whose_experts_have_no_owner_refuses_at_once(device) -> None:
    caller, _there = routed([device(A, lots=[]), device(B, lots=LOTS[1:])])
    with caller.peers.connect([B])[0] as peer:
        peer.ask(OPENED[0])
        with pytest.raises(PeerError, match="no owner"):
            caller.peers.replies([peer])
