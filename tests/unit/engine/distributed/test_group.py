"""Tensor parallelism: real engines on a tiny model, with real sockets."""

import contextlib
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from coeld.common.errors import FrameError, Interrupted, PeerRefused, PeerSlow
from coeld.common.ids import NodeId
from coeld.common.routes import Group, Span
from coeld.common.shares import lot_bits
from coeld.common.store.store import Store
from coeld.engine.batch import Batch, Opening, Segment
from coeld.engine.bench.measure import logits_of
from coeld.engine.distributed import group, leases
from coeld.engine.distributed.client import Silence
from coeld.engine.distributed.frames import Plan, RankInfo, Reply
from coeld.engine.distributed.group import pack_logits, unpack_logits
from coeld.engine.distributed.mesh import Mesh, as_bytes
from coeld.engine.distributed.rank import Rank
from coeld.engine.distributed.worker import Worker
from coeld.engine.sampler import Sampler, Sampling
from tests.harness.importing import import_file
from tests.harness.span_devices import (
    DEADLINE_S,
    EXPERTS,
    HIGH,
    LAYERS,
    LOTS,
    LOW,
    TOKENS,
    A,
    B,
    C,
    D,
    Device,
    becomes,
    gathered,
    random_tokens,
    released,
    routed,
    table,
)
from tests.reference.tiny_gguf import write_tiny_llama


def half_way(asked, **fields):
    return asked.until(asked.submit(**fields), TOKENS // 2)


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
    assert released(*devices)
    tokens, rows = [rng.randrange(100) for _ in range(40)], range(37, 40)
    alone = logits_of(device(A).model, tokens, rows)
    np.testing.assert_array_equal(logits_of(devices[0].model, tokens, rows), alone)
    assert devices[0].calls() == dict.fromkeys(nodes[1:], TOKENS + 1)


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
    assert [{*each.calls()} for each in devices] == [{B, C}, set(), {D}, set()]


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
    assert [{*each.calls()} for each in devices] == [{B, C}, set(), {D}, set()]


def test_groups_that_overlap_keep_their_tokens_apart(device) -> None:
    devices = [device(A, lots=LOW), device(B, lots=HIGH), device(C)]
    gathered(devices)
    prompts, alone = [[7, 8, 9], [20, 21], [33] * 20], device(D)
    with ThreadPoolExecutor() as pool:
        found = list(pool.map(lambda each, prompt: each.answer(prompt=prompt), devices, prompts))
    assert found == [alone.answer(prompt=prompt) for prompt in prompts]


def test_requests_share_the_passes_of_a_group(device, expected) -> None:
    asked, _ = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    requests = [asked.submit() for _ in range(8)]
    asked.finish()
    assert [request.listener.tokens for request in requests] == [expected] * 8
    assert asked.calls() == {B: TOKENS}


@pytest.mark.parametrize("count", [2, 3])
def test_a_lost_share_is_rebuilt_and_no_token_is_computed_again(device, count) -> None:
    devices = gathered([device(node) for node in (A, B, C)[:count]], (1, 9, 1)[:count])
    prompts = [random_tokens(Random(n), 40 * n + 1) for n in range(8)]
    requests = [devices[0].submit(prompt=prompt, cache_prompt=True) for prompt in prompts]
    devices[0].until(requests[-1], 2)
    devices[1].server.close()
    devices[0].finish()
    alone = device(D)
    assert [r.listener.tokens for r in requests] == [alone.answer(prompt=p) for p in prompts]
    assert devices[0].failed == [B]
    assert all(each.computed_tokens + each.reused == len(each.tokens) - 1 for each in requests)


def test_a_device_that_freezes_is_the_one_that_is_blamed(device, expected, monkeypatch) -> None:
    devices = gathered([device(node, call_deadline_s=1.0) for node in (A, B, C)])
    request, handle, thawed = half_way(devices[0]), Worker.handle, threading.Event()

    def freezing(self, asked):
        assert self._local is not devices[1].model.local or thawed.wait(DEADLINE_S)
        return handle(self, asked)

    monkeypatch.setattr(Worker, "handle", freezing)
    devices[0].finish()
    thawed.set()
    assert (request.listener.tokens, devices[0].failed) == (expected, [B])


def test_a_slow_rank_is_waited_for(device, expected, monkeypatch) -> None:
    devices = gathered([device(node, call_deadline_s=0.5) for node in (A, B, C)])
    request, forward = half_way(devices[0]), devices[1].model.runner.forward

    def slow(*arguments):
        assert becomes(lambda: devices[0].peers.pongs((B, None)) > 12)
        return forward(*arguments)

    monkeypatch.setattr(devices[1].model.runner, "forward", slow)
    devices[0].finish()
    assert (request.listener.tokens, devices[0].failed, request.stalls_s) == (expected, [], [])
    assert request.decode_s > 1


def test_a_rank_that_diverges_is_noticed_and_its_cache_never_used(device, expected) -> None:
    devices = gathered([device(node) for node in (A, B, C)])
    request, embed = half_way(devices[0], cache_prompt=True), devices[1].model.runner.embed
    devices[1].model.runner.embed = lambda tokens: embed(tokens) * np.float32(1.5)
    devices[0].finish()
    assert request.listener.tokens == expected
    assert devices[0].calls()[B] == TOKENS // 2 < devices[0].calls()[C]
    devices[1].model.runner.embed = embed
    assert devices[1].ask(1, request.tokens, cache_prompt=True).reused == 0


def test_lots_move_in_mid_answer_and_nobody_is_blamed(device, expected) -> None:
    devices = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    request = half_way(devices[0])
    for each, new, old in zip(devices, (HIGH, LOW), (LOW, HIGH), strict=True):
        each.model.experts.load(new)
        each.model.experts.drop(old)
    gathered(devices)
    devices[0].finish()
    assert (request.listener.tokens, devices[0].failed, request.stalls_s) == (expected, [], [])
    assert request.computed_tokens == len(request.tokens) - 1


def dropping(device, lots) -> threading.Thread:
    """The loader's thread, once it has withdrawn these lots."""
    thread = threading.Thread(target=device.model.drop, args=(lots,))
    thread.start()
    assert becomes(lambda: not device.model.leases.offered & lot_bits(lots, EXPERTS))
    return thread


@pytest.mark.parametrize("giver", [0, 1], ids=["leader", "other rank"])
def test_lots_are_dropped_only_when_the_group_has_let_go_however_old_the_routes(
    device, expected, monkeypatch, giver
) -> None:
    monkeypatch.setattr(group, "KEPT_S_MAX", 0)
    monkeypatch.setattr(leases, "LEASE_S", DEADLINE_S)
    devices = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    request = devices[0].until(devices[0].submit(), 1)
    for layer in range(LAYERS):
        moving = [lot for lot in (LOW, HIGH)[giver][::2] if lot.layer == layer]
        devices[1 - giver].model.load(moving)
        devices[0].until(request, request.generated + 1)
        thread = dropping(devices[giver], moving)
        assert devices[giver].model.experts.lots.issuperset(moving)
        devices[0].until(request, request.generated + 2)
        thread.join()
        assert devices[giver].model.experts.lots.isdisjoint(moving)
    assert len(request.stalls_s) == 0
    devices[0].finish()
    assert (request.listener.tokens, devices[0].failed) == (expected, [])
    assert request.computed_tokens == len(request.tokens) - 1


def test_a_group_that_has_just_been_formed_goes_on_though_shares_change(
    device, expected, monkeypatch
) -> None:
    monkeypatch.setattr(group, "KEPT_FORMINGS", 10**9)
    monkeypatch.setattr(group, "KEPT_S_MAX", DEADLINE_S)
    monkeypatch.setattr(leases, "LEASE_S", DEADLINE_S)
    asked, other = gathered([device(A), device(B)])
    request, pipeline = half_way(asked), asked.scheduler.pipeline
    thread = dropping(other, HIGH)
    asked.until(request, TOKENS - 1)
    assert asked.scheduler.pipeline is pipeline
    asked.finish()
    thread.join()
    assert (request.listener.tokens, other.model.experts.lots) == (expected, {*LOW})


def test_a_leader_that_has_fallen_silent_does_not_keep_lots_in_memory(
    device, expected, monkeypatch
) -> None:
    monkeypatch.setattr(leases, "LEASE_S", 0.01)
    asked, other = gathered([device(A), device(B)])
    request = half_way(asked)
    other.model.drop(HIGH)
    assert other.model.experts.lots == {*LOW}
    asked.finish()
    assert (request.listener.tokens, asked.failed) == (expected, [])


def test_a_rank_that_lacks_what_the_routes_say_is_replaced(device, expected) -> None:
    devices = routed([device(A, lots=LOW), device(B, lots=HIGH), device(C, lots=HIGH)])
    devices[1].model.drop(HIGH[:1])
    assert (devices[0].answer(), devices[0].failed) == (expected, [])
    assert devices[0].model.partners.recent[range(LAYERS)] == (A, C)


@pytest.fixture(scope="module")
def wide(tmp_path_factory):
    """A model whose sums have five tiles, so that ranks add up unequal shares of them."""
    folder = tmp_path_factory.mktemp("wide")
    store = Store(folder / "store")
    import_file(store, write_tiny_llama(folder / "m.gguf", 3, 320, 10, 2), "wide")
    return store.manifest("wide"), store


@pytest.mark.parametrize("ranks", [2, 3, 4, 7])
def test_a_prefill_sends_less_than_two_copies_of_its_sums_in_a_group_of_any_size(
    wide, ranks
) -> None:
    tokens, lots = random_tokens(Random(ranks), 100), wide[0].demand().lots()
    with contextlib.ExitStack() as stack:
        alone, *devices = (
            stack.enter_context(contextlib.closing(Device(*wide, NodeId(f"{at:016x}"), held)))
            for at, held in enumerate([lots, *(lots[at::ranks] for at in range(ranks))])
        )
        found = logits_of(gathered(devices)[0].model, tokens, range(100))
        np.testing.assert_array_equal(found, logits_of(alone.model, tokens, range(100)))
        sent_values = devices[0].ask(1, tokens).prefill_usage.sent_bytes * 8 / 16
    assert 0 < sent_values < 2 * len(tokens) * 320 * 2 * LAYERS


@pytest.mark.parametrize("top_k", [1, 3, 0])
def test_ranks_send_only_the_logits_that_the_sampler_can_choose(device, top_k: int) -> None:
    asked, _ = gathered([device(A), device(B)])
    sampling = Sampling(1.5, top_p=0.95, top_k=top_k, seed=3)
    expected = device(D).ask(sampler=Sampler(sampling)).tokens
    assert asked.ask(sampler=Sampler(sampling)).tokens == expected


def test_logits_equal_to_the_last_candidate_travel_too() -> None:
    logits = np.tile(np.arange(40, dtype=np.float32) // 3, (2, 1))
    output, indices = pack_logits(logits, 2)
    found = unpack_logits(Reply(output=output, indices=indices), 2, 40)
    assert np.array_equal(found, np.where(logits >= 12, logits, -np.inf))
    with pytest.raises(FrameError, match="beyond"):
        unpack_logits(Reply(output=output, indices=indices), 1, 40)


def test_an_owner_that_was_not_in_the_group_reads_the_tokens_first(device, expected) -> None:
    devices = [device(A, lots=LOW), device(B, lots=HIGH), device(C, lots=HIGH)]
    devices[0].follow(table(devices))
    listener = half_way(devices[0]).listener
    assert {*devices[0].calls()} == {B}
    devices[1].server.close()
    devices[0].finish()
    assert listener.tokens == expected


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
        pytest.param(b"", Interrupted, id="left"),
    ],
)
def test_a_share_that_is_wrong_ends_the_step_and_its_sender_is_told(device, sent, error) -> None:
    made = device(A, lots=[], call_deadline_s=0.05)
    ranks = RankInfo(A, 1, ("", 0), b"\0"), RankInfo(B, 1, ("", 0), as_bytes((1 << len(LOTS)) - 1))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        mesh = Mesh(made.model.runner, Plan(GROUP, 0, ranks, 0, 1))
        mesh.use({1: ours.fileno()}, Silence(made.peers, [(B, None)]))
        rank, batch = Rank(made.model.local, range(1), mesh, False), Batch([Segment(1, 0, [5], 1)])
        rank.open(Opening([(1, [])]))
        theirs.sendall(sent) if sent else theirs.shutdown(socket.SHUT_WR)
        if error is None:
            assert np.array_equal(rank.hidden_states(batch, None), made.model.runner.embed([5]))
            return
        with pytest.raises(error, match=B):
            rank.hidden_states(batch, None)
        ours.shutdown(socket.SHUT_WR)
        assert theirs.recv(100) == (REJECTION if error is FrameError else b"")
