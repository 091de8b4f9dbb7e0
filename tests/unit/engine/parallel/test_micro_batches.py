"""A group runs a long chunk as two micro-batches: real engines on a tiny model."""

import socket
from random import Random

import numpy as np
import pytest

from coeld.engine.core.request import Scoring
from coeld.engine.model.batch import Batch, ImageSpan, Segment
from coeld.engine.parallel import pass_inputs
from coeld.engine.parallel.micro_batches import can_split, halves
from coeld.engine.parallel.transport import client, frames
from coeld.engine.parallel.transport.sockets import arrives
from coeld.errors import PeerRefused
from coeld.sizing.lot_sets import LotForm
from lab.engines.layouts import Span
from lab.engines.span_devices import (
    DEADLINE_S,
    HIGH,
    LAYERS,
    LOW,
    A,
    B,
    C,
    D,
    TokenCollector,
    drain,
    gathered,
    random_tokens,
    routed,
)

PROMPT = random_tokens(Random(0), 301)


@pytest.fixture
def splits(monkeypatch) -> list:
    """Lists the segments that any rank has split."""
    found = []
    monkeypatch.setattr(
        pass_inputs, "halves", lambda segment: found.append(segment) or halves(segment)
    )
    return found


def hidden_states(asked, first: int):
    rows = []
    listener = TokenCollector()
    scoring = Scoring("s", PROMPT, 0, listener, take=rows.append, logits=False, first=first)
    asked.scheduler.submit(scoring)
    asked.finish()
    return np.vstack(rows)


@pytest.mark.parametrize("first", [0, 100, 300])
@pytest.mark.parametrize("count", [2, 3])
def test_no_bit_changes_whichever_micro_batch_has_outputs(device, splits, count, first) -> None:
    devices = gathered([device(node) for node in (A, B, C)[:count]])
    devices[0].scheduler.chunk_tokens_min = 256
    np.testing.assert_array_equal(hidden_states(devices[0], first), hidden_states(device(D), first))
    assert len(splits) == count


@pytest.mark.parametrize("count", [2, 3])
def test_no_sums_follow_a_reply_to_meet_that_is_read_late(device, splits, monkeypatch, count):
    """Each rank that has sent Meet stays descheduled for as long as data keeps arriving."""
    replies, met = client.Peers.replies, set()
    ask = client.Peer.ask

    def note_meet(peer, request, *more):
        ask(peer, request, *more)
        if isinstance(request, frames.Meet):
            met.add(peer)

    def read_late(peers, awaited, *more):
        for peer in met.intersection(awaited):
            peer.flush()
            assert arrives(peer.sock, DEADLINE_S)
            reply_bytes = sum(map(len, frames.pack_message(frames.PeerReply())))
            peer.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, reply_bytes + 1)
            arrives(peer.sock, 0.1)
            peer.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        return replies(peers, awaited, *more)

    monkeypatch.setattr(client.Peer, "ask", note_meet)
    monkeypatch.setattr(client.Peers, "replies", read_late)
    devices = gathered([device(node) for node in (A, B, C)[:count]])
    devices[0].scheduler.chunk_tokens_min = 256
    assert devices[0].answer(prompt=PROMPT) == device(D).answer(prompt=PROMPT)
    assert len(splits) == count
    assert [each.failed for each in devices] == [[]] * count
    assert not devices[0].scheduler.router.avoided


@pytest.mark.parametrize("own", [False, True])
def test_a_group_splits_unless_a_rank_reads_its_own_experts_from_disk(device, splits, own) -> None:
    asked, other = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    if own:
        other.model.drop(HIGH)
    other.model.load(HIGH if own else LOW, LotForm.COLD)
    asked.scheduler.chunk_tokens_min = 256
    assert asked.answer(prompt=PROMPT) == device(D).answer(prompt=PROMPT)
    assert bool(splits) is not own


def test_a_group_that_is_not_the_last_stage_hands_on_all_rows(device, splits, monkeypatch) -> None:
    route = [Span((A, B), 0, 1), Span(C, 1, LAYERS)]
    asked, *_ = routed([device(node) for node in (A, B, C)], route)
    monkeypatch.setattr(asked.scheduler, "_chunk_tokens", lambda _pipeline: 512)
    assert asked.answer(prompt=PROMPT) == device(D).answer(prompt=PROMPT)
    assert splits


@pytest.mark.parametrize("failing", [0, 1])
def test_a_micro_batch_that_fails_stops_the_other_and_leaves_no_wrong_cache(
    device, splits, monkeypatch, failing: int
) -> None:
    devices = gathered([device(node) for node in (A, B, C)])
    devices[0].scheduler.chunk_tokens_min = 256
    runner, failures = devices[1].model.runner, [PeerRefused("once")]
    forward = runner.forward

    def fail_after_one_layer(layers, x, args, tokens, *more):
        if failures and (tokens == len(PROMPT)) == failing:
            forward(range(1), x, args, tokens, *more)
            raise failures.pop()
        return forward(layers, x, args, tokens, *more)

    monkeypatch.setattr(runner, "forward", fail_after_one_layer)
    expected = device(D).answer(prompt=PROMPT)
    for asked in devices:
        assert asked.ask(prompt=PROMPT, cache_prompt=True).listener.tokens == expected
    assert (failures, devices[0].failed) == ([], [])
    drain(*devices)


def test_only_one_long_segment_without_bidirectional_images_is_split() -> None:
    long = Segment(1, 0, PROMPT, 1)
    assert can_split(Batch([long]))
    assert can_split(Batch([long._replace(images=(ImageSpan(140, 4, 4, row_frequencies=2),))]))
    assert not can_split(Batch([long._replace(images=(ImageSpan(140, 4, 4, True),))]))
    assert not can_split(Batch([long._replace(keys=PROMPT[:255])]))
    assert not can_split(Batch([long, Segment(2, 0, [5], 1)]))
