"""Devices that compute each layer in step: real engines on a tiny model, with real sockets."""

import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from coeld.datapath import frames
from coeld.datapath.ports import Pass
from coeld.engine.companion import Companion
from coeld.engine.measure import logits_of
from coeld.engine.member import Member
from coeld.errors import FrameError, PeerError, PeerGone, PeerRefused, PeerSlow
from coeld.ids import NodeId
from coeld.peers.groups import Attach, Enquiry, Plan, Seat, answers, as_bytes
from coeld.routes import Group, Span
from tests.harness.span_devices import (
    DEADLINE_S,
    LAYERS,
    LOTS,
    TOKENS,
    A,
    B,
    C,
    gathered,
    guest_bytes_become,
    table,
)

D = NodeId("d" * 16)
LOW, HIGH = ([lot for lot in LOTS if lot.expert // 4 == half] for half in (0, 1))


def half_way(asked):
    listener = asked.submit()
    while len(listener.tokens) < TOKENS // 2:
        asked.model.scheduler.turn()
    return listener


@pytest.mark.parametrize("seed", range(8))
def test_wherever_experts_are_the_logits_are_those_of_one_device(device, expected, seed) -> None:
    rng = Random(seed)
    nodes = [A, B, C, D][: rng.randint(2, 4)]
    held = {node: {lot for lot in LOTS if rng.random() < seed / 7} for node in nodes}
    for lot in LOTS:
        held[rng.choice(nodes)].add(lot)
    devices = [device(node, lots=sorted(held[node])) for node in nodes]
    gathered(devices, [rng.randint(1, 3) for _ in nodes])
    assert devices[0].answer() == expected, f"{seed=}"
    assert all(guest_bytes_become(each, 0) for each in devices)
    tokens, rows = [rng.randrange(100) for _ in range(40)], range(37, 40)
    alone = logits_of(device(A).model, tokens, rows)
    np.testing.assert_array_equal(logits_of(devices[0].model, tokens, rows), alone)
    assert [devices[0].pool.stats()[node].calls for node in nodes[1:]] == [TOKENS + 1] * (
        len(nodes) - 1
    )


def test_a_device_that_holds_nothing_is_asked_like_any_other(device, expected) -> None:
    devices = [device(A, lots=[]), device(B, lots=LOW), device(C, lots=HIGH)]
    devices[0].follow(table(devices))
    assert devices[0].answer() == expected
    assert devices[0].model.experts.bytes == 0
    assert sum(each.model.experts.bytes for each in devices) == device(D).model.experts.bytes


def test_groups_are_joined_by_spans(device, expected) -> None:
    halves = [
        [lot for lot in half if (lot.layer > 0) == late] for late in (0, 1) for half in (LOW, HIGH)
    ]
    devices = [device(node, lots=lots) for node, lots in zip((A, B, C, D), halves, strict=True)]
    for each in devices:
        each.follow(table(devices, [Span(A, 0, 1), Span(C, 1, LAYERS)]))
    assert devices[0].answer() == expected
    assert [set(each.pool.stats()) for each in devices] == [{B, C}, set(), {D}, set()]


def test_a_span_is_computed_by_the_markets_group_also_if_its_leader_has_it_whole(
    device, expected
) -> None:
    early, late = ([lot for lot in LOW + HIGH if (lot.layer > 0) == is_] for is_ in (0, 1))
    held = {A: early, B: early, C: late, D: late}
    devices = [device(node, lots=lots) for node, lots in held.items()]
    routes = table(devices, [Span(A, 0, 1), Span(C, 1, LAYERS)])
    for each, partner in zip(devices, (B, A, D, C), strict=True):
        each.follow(replace(routes, group=Group((each.node, partner), (1, 1))))
    assert devices[0].answer() == expected
    assert [set(each.pool.stats()) for each in devices] == [{B, C}, set(), {D}, set()]


def test_groups_that_overlap_keep_their_tokens_apart(device) -> None:
    devices = [device(A, lots=LOW), device(B, lots=HIGH), device(C)]
    gathered(devices)
    prompts, alone = [[7, 8, 9], [20, 21], [33] * 20], device(D)
    with ThreadPoolExecutor() as pool:
        found = list(pool.map(lambda each, prompt: each.answer(prompt=prompt), devices, prompts))
    assert found == [alone.answer(prompt=prompt) for prompt in prompts]


def test_while_one_request_waits_for_its_group_another_goes_on(
    device, expected, monkeypatch
) -> None:
    devices = [device(A, lots=LOW, call_deadline_s=DEADLINE_S), device(B, lots=HIGH)]
    gathered(devices)
    held, step, let = devices[0].submit(prompt=[9] * 100), Companion._go_to, threading.Event()

    def holding(self, cache, position, tokens) -> None:
        assert position < 100 or let.wait(DEADLINE_S)
        step(self, cache, position, tokens)

    monkeypatch.setattr(Companion, "_go_to", holding)
    other = devices[0].submit()
    while len(other.tokens) < TOKENS:
        devices[0].model.scheduler.turn()
    assert (other.tokens, len(held.tokens)) == (expected, 1)
    let.set()
    devices[0].finish()
    assert held.tokens == device(D).answer(prompt=[9] * 100)


@pytest.mark.parametrize("count", [2, 3])
def test_a_lost_share_is_rebuilt_and_no_token_is_read_again(device, expected, count) -> None:
    devices = [device(node) for node in (A, B, C)[:count]]
    gathered(devices, (1, 9, 1)[:count])
    listener = half_way(devices[0])
    request = devices[0].model.scheduler.active[0]
    devices[1].server.close()
    devices[0].finish()
    assert listener.tokens == expected
    assert devices[0].failed == [B]
    assert request.quality.tokens == len(request.tokens) - 1


def test_a_device_that_freezes_is_the_one_that_is_blamed(device, expected, monkeypatch) -> None:
    devices, thawed = [device(node) for node in (A, B, C)], threading.Event()
    gathered(devices)
    listener, together = half_way(devices[0]), Companion.together

    def freezing(self, *said) -> None:
        if self._here is devices[1].model.here:
            thawed.wait(DEADLINE_S)
        together(self, *said)

    monkeypatch.setattr(Companion, "together", freezing)
    devices[0].finish()
    thawed.set()
    assert (listener.tokens, devices[0].failed) == (expected, [B])


def test_lots_move_in_mid_answer_and_nobody_is_blamed(device, expected) -> None:
    devices = [device(A, lots=LOW), device(B, lots=HIGH)]
    gathered(devices)
    listener = half_way(devices[0])
    request = devices[0].model.scheduler.active[0]
    for each, new, old in zip(devices, (HIGH, LOW), (LOW, HIGH), strict=True):
        each.model.experts.load(new)
        each.model.experts.drop(old)
    gathered(devices)
    devices[0].finish()
    assert (listener.tokens, devices[0].failed) == (expected, [])
    assert request.quality.tokens == len(request.tokens) - 1


def test_an_owner_that_was_not_in_the_group_reads_the_tokens_first(device, expected) -> None:
    devices = [device(A, lots=LOW), device(B, lots=HIGH), device(C, lots=HIGH)]
    devices[0].follow(table(devices))
    listener = half_way(devices[0])
    assert set(devices[0].pool.stats()) == {B}
    devices[1].server.close()
    devices[0].finish()
    assert listener.tokens == expected


def test_who_has_a_shorter_context_still_computes_its_share(device, expected) -> None:
    devices = [device(A, lots=LOW), device(B, context=16)]
    gathered(devices)
    assert (devices[0].answer(), devices[0].failed) == (expected, [])


SEATS = (Seat(A, 1, ("127.0.0.1", 1), b"\1"), Seat(B, 1, ("127.0.0.1", 1), b"\1"))


@pytest.mark.parametrize(
    ("said", "why"),
    [
        (frames.pack_group(b"{}"), "malformed GROUP"),
        (Plan(1, 7, SEATS), "a group that cannot be"),
        (Plan(1, 1, (Seat(A, 0, ("", 0), b""),) * 2), "malformed GROUP"),
        (Plan(1, 1, (Seat(A, 1, ("", 0), b""),) * 2), "a group that cannot be"),
        (Enquiry("abacus"), "computes otherwise"),
        (Attach(0, 1, 0, LAYERS, 0, 1), "a cache that cannot be"),
        (frames.pack_step(frames.Step(1, 0, 1, 1.0, 0.0), [1], None), "a step that cannot be"),
    ],
)
def test_what_makes_no_sense_is_refused_in_words(device, said, why) -> None:
    caller, there = device(A), device(B)
    with closing(caller.pool.partner(B, (there.server.host, there.server.port))) as partner:
        (partner.begin if isinstance(said, list) else partner.order)(said)
        with pytest.raises(PeerError, match=why):
            answers([partner], DEADLINE_S)


GROUP = 1000
REJECTION = bytes(24)


def share(exchange: int = GROUP, count: int = 64, value: float = 0.0) -> bytes:
    """The sums of one row of the tiny model, as float64."""
    packed = struct.pack(f"<H{count}d", 64, *[value] * count)
    return struct.pack("<IIIIq", exchange, 0, count, len(packed), 0) + packed


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        pytest.param(share() + share(GROUP + 1), None, id="sound"),
        pytest.param(share() + share(), FrameError, id="twice"),
        pytest.param(share(GROUP - 1), FrameError, id="of an earlier exchange or another group"),
        pytest.param(share(count=65), FrameError, id="of another shape"),
        pytest.param(share(value=float("nan")), FrameError, id="NaN"),
        pytest.param(share()[:40], PeerSlow, id="late"),
        pytest.param(REJECTION, PeerRefused, id="rejected"),
        pytest.param(b"", PeerGone, id="left"),
    ],
)
def test_a_share_that_is_wrong_ends_the_step_and_its_sender_is_told(device, sent, error) -> None:
    model = device(A, lots=[]).model
    seats = Seat(A, 1, ("", 0), b"\0"), Seat(B, 1, ("", 0), as_bytes((1 << len(LOTS)) - 1))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        member = Member(model.trunk, model.experts, Plan(GROUP, 0, seats), {1: ours.fileno()})
        theirs.sendall(sent) if sent else theirs.shutdown(socket.SHUT_WR)
        asked = Pass(model.trunk.new_cache(), model.trunk.embed([5]), range(1))
        if error is None:
            np.testing.assert_array_equal(member.run(asked, 0.01), asked.x)
            return
        with pytest.raises(error, match=B):
            member.run(asked, 0.01)
        ours.shutdown(socket.SHUT_WR)
        assert theirs.recv(100) == (REJECTION if error is FrameError else b"")
