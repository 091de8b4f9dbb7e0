"""Pipeline parallelism: real engines on a tiny model, with real sockets."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from coeld.engine.core import scheduler
from coeld.engine.model.limits import EngineLimits
from coeld.engine.parallel.rank import Rank
from coeld.engine.parallel.remote import RemoteStage
from coeld.errors import NoModel
from lab.engines.layouts import Span
from lab.engines.span_devices import (
    CHAIN,
    DEADLINE_S,
    EXPERTS,
    LOTS,
    PROMPT,
    TOKENS,
    A,
    B,
    C,
    D,
    drain,
    random_route,
    random_tokens,
    routed,
    table,
)
from lab.sizes import sized
from lab.waiting import until
from tests.harness.seeds import seeds


@pytest.fixture
def three(device):
    return routed([device(node) for node in (A, B, C)], CHAIN)


@pytest.mark.parametrize("seed", seeds(range(12), quick=5))
def test_any_route_gives_the_tokens_of_one_device(device, expected, seed: int) -> None:
    route = random_route(Random(seed))
    devices = routed([device(node) for node in (A, B, C)], route)
    assert devices[0].answer() == expected, f"{seed=} {route}"
    assert {*devices[0].calls()} == {span.device for span in route} - {A}
    until(lambda: not any(each.model.kv.bytes for each in devices))


def test_the_largest_rank_leads_a_group_for_a_device_outside_it(device, expected) -> None:
    here = [lot for lot in LOTS if lot.expert < 3]
    devices = [device(A), device(B, lots=here), device(C, lots=sorted({*LOTS} - {*here}))]
    routed(devices, [Span((B, C), 0, 2), Span(A, 2, 3)])
    assert devices[0].answer() == expected
    assert [each.calls() for each in devices] == [{C: TOKENS}, {}, {B: TOKENS}]


@pytest.mark.parametrize("remote", [False, True])
def test_time_is_counted_once_and_bytes_are_those_of_the_activations(device, tiny, remote) -> None:
    asked, _ = routed([device(A), device(B)], (Span(A, 0, 1), Span(B, 1, 3)) * remote)
    request, row_bytes = asked.ask(5), remote * 4 * tiny.shape.hidden
    for usage, took_s, sent, received in (
        (request.stats.prefill_usage, request.stats.prefill_s, len(PROMPT), 1),
        (request.stats.decode_usage, request.stats.decode_s, 4, 4),
    ):
        assert min(usage.trunk_s, usage.wire_s, usage.wait_s) >= 0
        assert 0 < usage.trunk_s + usage.wire_s + usage.wait_s <= took_s
        assert (usage.sent_bytes, usage.received_bytes) == (sent * row_bytes, received * row_bytes)
        assert (usage.wire_s > 0) == remote


def test_a_remote_stage_gets_its_next_batch_before_it_has_answered(device, monkeypatch) -> None:
    asked, other = routed([device(A), device(B)], (Span(A, 0, 1), Span(B, 1, 3)))
    prompt, submit, forward = random_tokens(Random(0), 300), RemoteStage.submit, Rank.forward
    expected, sent, second = device(C).answer(prompt=prompt), [], threading.Event()

    def submitting(self, *arguments):
        sent.append(submit(self, *arguments))
        if len(sent) == 2:
            second.set()
        return sent[-1]

    def late(self, *arguments):
        assert self._local is not other.model.local or second.wait(DEADLINE_S)
        return forward(self, *arguments)

    monkeypatch.setattr(RemoteStage, "submit", submitting)
    monkeypatch.setattr(Rank, "forward", late)
    assert (asked.answer(prompt=prompt), asked.failed) == (expected, [])


@pytest.mark.parametrize("turns", sized([0, 1, 3, 8], [0, 1, 2, 3, 8, 19]))
def test_a_device_that_goes_takes_nothing_of_the_answer_along(three, device, turns) -> None:
    prompt = random_tokens(Random(turns), 300)
    request = three[0].submit(prompt=prompt)
    for _ in range(turns):
        three[0].scheduler.turn()
    three[1].server.close()
    three[0].finish()
    assert (request.listener.tokens, three[0].failed) == (device(D).answer(prompt=prompt), [B])
    drain(three[0], three[2])


def test_a_replay_stops_before_the_stages_that_have_its_tokens(three, device) -> None:
    prompt = random_tokens(Random(0), 400)
    request = three[0].until(three[0].submit(prompt=prompt), 5)
    three[1].server.close()
    three[0].finish()
    assert request.listener.tokens == device(D).answer(prompt=prompt)
    assert three[0].calls()[C] == 4 + TOKENS - 1, "four chunks and each token, none twice"
    assert len(request.stalls.durations_s) == 1


@pytest.mark.parametrize("seed", seeds(range(12), quick=2))
def test_new_routes_and_lost_caches_leave_all_answers_as_they_are(device, seed: int) -> None:
    """With an odd seed, every new route is taken at once."""
    limits = EngineLimits(replay_s_max=math.inf) if seed % 2 else None
    rng, devices = Random(seed), [device(node, limits=limits) for node in (A, B, C)]
    prompts = [random_tokens(rng, rng.choice((1, 9, 70, 200))) for _ in range(4)]
    routed(devices, random_route(rng))
    requests = [devices[0].submit(prompt=each, cache_prompt=rng.random() < 0.5) for each in prompts]
    for _ in range(6):
        for _ in range(rng.randint(0, 12)):
            devices[0].scheduler.turn()
        routed(devices, random_route(rng))
        rng.choice(devices).model.kv.flush()
    devices[0].finish()
    alone = device(D)
    assert [r.listener.tokens for r in requests] == [alone.answer(prompt=p) for p in prompts], seed
    drain(*devices)


@pytest.mark.parametrize(("generated", "given_away"), [(5, False), (15, False), (15, True)])
def test_a_new_route_is_taken_if_the_replay_is_short_or_the_old_one_is_gone(
    device, expected, generated: int, given_away: bool
) -> None:
    """The replay takes 0.35 s after 5 tokens, and 0.61 s after 15."""
    devices = routed([device(node) for node in (A, B, C)], [Span(A, 0, 1), Span(B, 1, 3)])
    request = devices[0].until(devices[0].submit(), generated)
    devices[1].model.experts.drop(LOTS[EXPERTS:] if given_away else ())
    devices[0].follow(table(devices, [Span(A, 0, 1), Span(C, 1, 3)], generation=1))
    devices[0].finish()
    assert (request.listener.tokens, devices[0].failed) == (expected, [])
    assert (C in devices[0].calls()) == (generated == 5 or given_away)
    assert len(request.stalls.durations_s) == given_away


@pytest.mark.parametrize("prompts", [[PROMPT] * 6, [[7] * 500]], ids=["decode", "prefill"])
def test_all_stages_compute_at_once(three, monkeypatch, prompts) -> None:
    requests = [three[0].submit(prompt=prompt) for prompt in prompts]
    for request in requests[1:]:
        three[0].until(request, 3)
    together, forward = threading.Event(), Rank.forward

    def waiting(self, *arguments):
        if self.layers.start == 2 and not together.is_set():  # held until two more have begun
            until(lambda: len(three[0].scheduler._flights) == 3)
            together.set()
        return forward(self, *arguments)

    monkeypatch.setattr(Rank, "forward", waiting)
    for _ in three:  # earlier batches may have passed the last stage already
        three[0].scheduler.turn()
    assert together.is_set()
    monkeypatch.setattr(Rank, "forward", forward)
    three[0].finish()


def test_a_batch_that_is_aborted_counts_against_no_device(three, monkeypatch) -> None:
    aborted, forward, abort = threading.Event(), Rank.forward, RemoteStage.abort

    def waiting(self, batch, *arguments):
        if self.layers.start == 1 and batch.segments[0].position:
            aborted.wait(DEADLINE_S)
        return forward(self, batch, *arguments)

    monkeypatch.setattr(Rank, "forward", waiting)
    monkeypatch.setattr(RemoteStage, "abort", lambda self: (abort(self), aborted.set()))
    request = three[0].submit(prompt=random_tokens(Random(0), 3 * scheduler.CHUNK_TOKENS))
    three[0].scheduler.turn()
    request.cancelled.set()
    three[0].finish()
    assert (aborted.is_set(), three[0].failed) == (True, [])


def test_requests_share_the_passes_of_every_stage(three, expected) -> None:
    requests = [three[0].submit() for _ in range(9)]
    three[0].finish()
    assert [request.listener.tokens for request in requests] == [expected] * 9
    assert three[0].calls()[B] <= 3 * TOKENS + 3


def test_requests_come_and_go_while_others_are_in_flight(three, expected) -> None:
    requests = []
    for number in range(12):
        requests.append(three[0].submit(1 + 7 * number % TOKENS))
        for _ in range(number % 3):
            three[0].scheduler.turn()
        if number % 5 == 4:
            three[0].scheduler.active[0].cancelled.set()
    three[0].finish()
    for request in requests:
        length = request.generated if request.cancelled.is_set() else request.tokens_max
        assert request.listener.tokens == expected[:length]
    assert three[0].failed == []
    drain(*three)


def test_two_devices_that_run_each_others_layers_do_not_wait_for_each_other(
    device, expected
) -> None:
    devices = routed([device(A), device(B)], [Span(A, 0, 2), Span(B, 2, 3)])
    with ThreadPoolExecutor() as pool:
        assert [*pool.map(lambda each: each.answer(), devices)] == [expected] * 2


@pytest.mark.timing
def test_a_slow_stage_is_waited_for_however_long_it_computes(device, expected, monkeypatch) -> None:
    devices = [device(A, call_deadline_s=0.5), device(B)]
    routed(devices, [Span(A, 0, 1), Span(B, 1, 3)])
    request, forward = devices[0].until(devices[0].submit(), TOKENS - 1), Rank.forward
    devices[0].pongs.clear()

    def slow(self, *arguments):
        assert self.layers.start == 0 or until(lambda: devices[0].pongs[B] > 12)
        return forward(self, *arguments)

    monkeypatch.setattr(Rank, "forward", slow)
    devices[0].finish()
    assert request.listener.tokens == expected
    assert (devices[0].failed, request.stalls.durations_s) == ([], [])
    assert devices[0].pongs[B] > 12, "more than two deadlines have passed"


def test_failing_all_requests_leaves_nothing_pinned(three) -> None:
    errors, requests = [], [three[0].submit() for _ in range(5)]
    three[0].until(requests[0], 3)
    for request in requests:
        request.listener.failed = lambda _request, error: errors.append(str(error))
    three[0].scheduler.fail_all(NoModel("closed"))
    assert errors == ["closed"] * 5
    drain(*three)
