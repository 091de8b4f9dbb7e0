"""Tensor parallelism: real engines on a tiny model, with real sockets."""

import contextlib
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random

import numpy as np
import pytest
from msgspec import structs

from coeld.engine.core.sampler import Sampler, Sampling
from coeld.engine.model.batch import Batch, Opening, Segment
from coeld.engine.parallel.incoming import IncomingCalls
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.rank import Rank
from coeld.engine.parallel.transport.client import Silence
from coeld.engine.parallel.transport.frames import GroupPlan, RankInfo
from coeld.engine.serving.bench.measure import logits_of
from coeld.errors import FrameError, Interrupted, Overflowed, PeerRefused, PeerSlow
from coeld.ids import NodeId
from coeld.sizing.lot_sets import LotForm
from coeld.store.store import Store
from coeld.wire.layout import Block
from lab.engines.layouts import Span, lots_of
from lab.engines.span_devices import (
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
    drain,
    gathered,
    random_tokens,
    routed,
)
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from lab.sizes import sized
from lab.waiting import until


def half_way(asked, **fields):
    return asked.until(asked.submit(**fields), TOKENS // 2)


@pytest.mark.parametrize("seed", sized((0, 2, 5, 7), range(8)))
def test_wherever_experts_are_the_logits_are_those_of_one_device(device, expected, seed) -> None:
    rng = Random(seed)
    nodes = [A, B, C, D][: rng.randint(2, 4)]
    held = {node: {lot for lot in LOTS if rng.random() < seed / 7} for node in nodes}
    for at, lot in enumerate(rng.sample(LOTS, len(LOTS))):
        held[nodes[at % len(nodes)]].add(lot)
    devices = [device(node, lots=sorted(held[node])) for node in nodes]
    gathered(devices, [rng.randint(1, 3) for _ in nodes])
    assert devices[0].answer() == expected, f"{seed=}"
    drain(*devices)
    tokens, rows = [rng.randrange(100) for _ in range(40)], range(37, 40)
    alone = logits_of(device(A).model, tokens, rows)
    np.testing.assert_array_equal(logits_of(devices[0].model, tokens, rows), alone)
    assert devices[0].calls() == dict.fromkeys(nodes[1:], TOKENS + 1)


def test_a_device_that_holds_nothing_is_asked_like_any_other(device, expected) -> None:
    devices = [device(A, lots=[]), device(B, lots=LOW), device(C, lots=HIGH)]
    gathered(devices)
    assert devices[0].answer() == expected
    assert devices[0].model.experts.bytes == 0
    assert sum(each.model.experts.bytes for each in devices) == device(D).model.experts.bytes


def test_groups_are_joined_by_spans(device, expected) -> None:
    halves = [
        [lot for lot in half if (lot.layer > 0) == late] for late in (0, 1) for half in (LOW, HIGH)
    ]
    devices = [device(node, lots=lots) for node, lots in zip((A, B, C, D), halves, strict=True)]
    routed(devices, [Span((A, B), 0, 1), Span((C, D), 1, LAYERS)])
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
def test_a_lost_share_is_restored_and_no_full_page_is_computed_again(device, count) -> None:
    devices = gathered([device(node) for node in (A, B, C)[:count]], (1, 9, 1)[:count])
    prompts = [random_tokens(Random(n), 40 * n + 1) for n in range(8)]
    requests = [devices[0].submit(prompt=prompt, cache_prompt=True) for prompt in prompts]
    devices[0].until(requests[-1], 2)
    drain(*devices)
    devices[1].server.close()
    devices[0].finish()
    alone = device(D)
    assert [r.listener.tokens for r in requests] == [alone.answer(prompt=p) for p in prompts]
    assert devices[0].failed == [B]
    assert all(
        each.stats.computed_tokens + each.stats.reused < len(each.tokens) + 64 for each in requests
    )


@pytest.mark.timing
def test_a_device_that_freezes_is_the_one_that_is_blamed(device, expected, monkeypatch) -> None:
    devices = gathered([device(node, call_deadline_s=1.0) for node in (A, B, C)])
    request, handle, thawed = half_way(devices[0]), IncomingCalls.handle, threading.Event()

    def freezing(self, asked):
        assert self._local is not devices[1].model.local or thawed.wait(DEADLINE_S)
        return handle(self, asked)

    monkeypatch.setattr(IncomingCalls, "handle", freezing)
    devices[0].finish()
    thawed.set()
    assert (request.listener.tokens, devices[0].failed) == (expected, [B])


@pytest.mark.timing
def test_a_slow_rank_is_waited_for(device, expected, monkeypatch) -> None:
    devices = gathered([device(node, call_deadline_s=0.5) for node in (A, B, C)])
    request, forward = half_way(devices[0]), devices[1].model.runner.forward
    devices[0].pongs.clear()

    def slow(*arguments):
        until(lambda: devices[0].pongs[B] > 12)
        return forward(*arguments)

    monkeypatch.setattr(devices[1].model.runner, "forward", slow)
    devices[0].finish()
    assert request.listener.tokens == expected
    assert (devices[0].failed, request.stalls.durations_s) == ([], [])
    assert devices[0].pongs[B] > 12, "more than two deadlines have passed"


def test_a_rank_that_diverges_is_noticed_and_its_cache_never_used(device, expected) -> None:
    devices = gathered([device(node) for node in (A, B, C)])
    request, embed = half_way(devices[0], cache_prompt=True), devices[1].model.runner.embed
    devices[1].model.runner.embed = lambda tokens: embed(tokens) * np.float32(1.5)
    devices[0].finish()
    assert request.listener.tokens == expected
    assert devices[0].calls()[B] == TOKENS // 2 < devices[0].calls()[C]
    assert [*devices[0].scheduler.router.avoided] == [B]
    assert "diverged" in devices[0].scheduler.router.avoided[B]
    devices[1].model.runner.embed = embed
    assert devices[1].ask(1, request.tokens, cache_prompt=True).stats.reused == 0


def test_lots_move_in_mid_answer_and_nobody_is_blamed(device, expected) -> None:
    devices = gathered([device(A, lots=LOW), device(B, lots=HIGH)])
    request = half_way(devices[0])
    for each, new, old in zip(devices, (HIGH, LOW), (LOW, HIGH), strict=True):
        each.model.experts.load(new)
        each.model.experts.drop(old)
    gathered(devices)
    devices[0].finish()
    assert request.listener.tokens == expected
    assert (devices[0].failed, request.stalls.durations_s) == ([], [])


def test_a_group_goes_on_without_a_replica_that_is_dropped_in_mid_answer(device, expected) -> None:
    asked, other = gathered([device(A), device(B)])
    request = half_way(asked)
    other.model.drop(LOW)
    asked.finish()
    assert (request.listener.tokens, asked.failed) == (expected, [])
    assert request.stats.computed_tokens == len(request.tokens) - 1


@pytest.mark.parametrize("rank", [0, 1])
def test_a_replica_that_becomes_cold_in_mid_answer_is_not_read(device, expected, rank) -> None:
    """A rank makes room in that way when it takes over a block."""
    devices = gathered([device(A), device(B)])
    asked, cooling = devices[0], devices[rank].model
    request = half_way(asked)
    cooling.load(lots_of(cooling.board.table.layout.primary[1 - rank], EXPERTS), LotForm.COLD)
    asked.finish()
    assert (request.listener.tokens, asked.failed) == (expected, [])
    assert request.stats.computed_tokens == len(request.tokens) - 1
    assert not cooling.offloader.meter.total.misses


def test_all_ranks_divide_their_work_anew_in_mid_answer(device, expected, monkeypatch) -> None:
    asked, _slow = gathered([device(A), device(B)], works=[900, 900])
    request, divide, shares = half_way(asked), Mesh.divide, []

    def recorded(mesh: Mesh, works) -> None:
        divide(mesh, works)
        first, second = map(len, mesh.vocabulary)
        shares.append((mesh.rank, [each.work for each in mesh.channels[0].members], first > second))

    monkeypatch.setattr(Mesh, "divide", recorded)
    asked.follow(structs.replace(asked.model.board.table, works={B: 1}))
    asked.finish()
    assert shares == [(0, [900, 1], True), (1, [900, 1], True)]
    assert (request.listener.tokens, asked.failed) == (expected, [])
    assert request.stats.computed_tokens == len(request.tokens) - 1


@pytest.fixture(scope="module")
def wide(tmp_path_factory):
    """A model whose sums have five tiles, so that ranks add up unequal shares of them."""
    folder = tmp_path_factory.mktemp("wide")
    store = Store(folder / "store")
    import_file(store, write_tiny_llama(folder / "m.gguf", 3, 320, 10, 2), "wide")
    return store.manifest("wide"), store


@pytest.mark.parametrize("ranks", sized([2, 3, 7], [2, 3, 4, 7]))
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
        sent_values = devices[0].ask(1, tokens).stats.prefill_usage.sent_bytes * 8 / 16
    assert 0 < sent_values < 2 * len(tokens) * 320 * 2 * LAYERS


@pytest.mark.parametrize("top_k", [1, 3, 0])
def test_ranks_send_only_the_logits_that_the_sampler_can_choose(device, top_k: int) -> None:
    asked, _ = gathered([device(A), device(B)])
    sampling = Sampling(1.5, top_p=0.95, top_k=top_k, seed=3)
    expected = device(D).ask(sampler=Sampler(sampling)).tokens
    assert asked.ask(sampler=Sampler(sampling)).tokens == expected


def test_an_owner_that_was_not_in_the_group_reads_the_tokens_first(device, expected) -> None:
    devices = [device(A, lots=LOW), device(B, lots=HIGH), device(C, lots=HIGH)]
    routed(devices, [Span((A, B), 0, LAYERS)])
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
        pytest.param(share(value=float("nan")), Overflowed, id="NaN"),
        pytest.param(share(count=32, value=float("nan")), PeerSlow, id="late after NaN"),
        pytest.param(share()[:40], PeerSlow, id="late"),
        pytest.param(REJECTION, PeerRefused, id="rejected"),
        pytest.param(b"", Interrupted, id="left"),
    ],
)
def test_a_share_that_is_wrong_ends_the_step_and_its_sender_is_told(device, sent, error) -> None:
    made = device(A, lots=[], call_deadline_s=0.05)
    ranks = RankInfo(A, 1, ("", 0), b""), RankInfo(B, 1, ("", 0), b"")
    blocks = Block(A, 0, 1, 0, 0), Block(B, 0, 1, 0, EXPERTS)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        mesh = Mesh(made.model.runner, GroupPlan(GROUP, 0, ranks, blocks))
        mesh.channels[0].use({1: ours.fileno()}, Silence(made.peers, [(B, None)], 0.0))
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
