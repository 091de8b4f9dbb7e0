"""Copies of the KV cache between real engines: what a loss or a move costs, and that the logits
stay those of one device."""

import threading
from functools import partial
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.core.request import Request
from coeld.engine.model import native
from coeld.engine.model.kv_cache.epochs import RETURN_MARGIN_S
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.limits import EngineLimits
from coeld.engine.parallel.kv_copies.copier import Copier
from coeld.engine.parallel.kv_copies.copy_session import CopyService, RemoteCopies
from coeld.errors import Interrupted, PeerGone
from lab.engines.layouts import Span
from lab.engines.span_devices import (
    CHAIN,
    GROUP,
    LAYERS,
    A,
    B,
    C,
    D,
    drain,
    following,
    random_tokens,
    routed,
    table,
)
from lab.sizes import sized
from lab.waiting import until
from tests.harness.cached_turns import begin, coverage, resumes_at, turn
from tests.harness.first_family import first_family
from tests.harness.kv_pages import all_counted
from tests.harness.tiny_stores import CACHE_FAMILIES, store_fixture

PROMPT = random_tokens(Random(0), 4 * PAGE_TOKENS + 30)
FULL = 4 * PAGE_TOKENS
SLOW = pytest.mark.slow
tiny_store = store_fixture(*CACHE_FAMILIES)


@pytest.fixture
def three(device, route):
    """The first is the standby of the others, and the second is that of the first."""
    return routed([device(node) for node in (A, B, C)], route)


@pytest.fixture
def no_fetching(monkeypatch) -> None:
    monkeypatch.setattr("coeld.engine.parallel.router.Router.sources", lambda _: ())


@pytest.mark.parametrize(("lost", "shared"), [(1, True), (2, False)])
def test_a_loss_costs_only_the_tokens_after_the_last_page(three, exact, lost, shared) -> None:
    request = three[0].until(begin(three[0], PROMPT, 8, shared), 4)
    drain(*three)
    assert coverage(three[0]) == (len(PROMPT) + 3, FULL)
    assert resumes_at(three[0], request, three.pop(lost)) == FULL
    assert exact(request)
    drain(*three)
    assert all(all_counted(each.model.kv) for each in three)
    assert shared or until(lambda: not any(each.model.kv.bytes for each in three))


def test_an_answer_knows_the_size_of_the_copies_that_it_causes(three, monkeypatch) -> None:
    sizes, store = [], RemoteCopies.store

    def counting(remote: RemoteCopies, index: int, copy, gpu: bool) -> bool:
        sizes.append(copy.data.nbytes)
        return store(remote, index, copy, gpu)

    monkeypatch.setattr(RemoteCopies, "store", counting)
    request = turn(three[0], PROMPT)
    drain(*three)
    assert request.stats.kv_copy_bytes == sum(sizes) > 0


def test_a_standby_outside_the_route_takes_over_a_cache_of_8_bits(device, route) -> None:
    devices = routed([device(node, kv_bits=8) for node in (D, A, B, C)], route)
    request = devices[1].until(begin(devices[1], PROMPT), 3)
    drain(*devices)
    assert resumes_at(devices[1], request, devices[3]) == FULL
    alone = turn(device(A, kv_bits=8), PROMPT)
    assert np.array_equal(request.sampler.logits, alone.sampler.logits)


def test_the_next_turn_is_cached_after_the_asked_device_and_then_its_standby_are_lost(
    three, exact, no_fetching
) -> None:
    history = turn(three[0], PROMPT).tokens
    drain(*three)
    three.pop(0).close()
    drain(*routed(three, [Span(B, 0, LAYERS)]))
    three.pop(0).close()
    request = turn(three[0], [*history, 5])
    assert request.stats.reused == FULL
    assert exact(request)


def test_a_move_is_prepared_in_the_background_and_frees_the_old_holder(
    three, device, route, exact, no_fetching
) -> None:
    turn(three[0], PROMPT[: FULL - 2], 3)
    history = [*turn(three[0], PROMPT).tokens, 5]
    drain(*three)
    devices = [*three, new := device(D)]
    after = table(devices, [Span(D, 0, LAYERS)])
    following(devices, replace(table(devices, route), upcoming=after.layout.primary))
    drain(*devices)
    assert new.model.kv.copies.bytes
    drain(*following(devices[::-1], after))
    assert not any(each.model.kv.copies.conversations() for each in three[1:])
    request = turn(new, history)
    assert request.stats.reused == FULL
    assert exact(request)


def test_a_coordinator_with_the_whole_model_keeps_its_pages_when_all_others_are_lost(
    three, exact, no_fetching
) -> None:
    request = three[2].until(begin(three[2], PROMPT, 8), 4)
    drain(*three)
    three[0].close()
    assert resumes_at(three[2], request, three[1]) == FULL
    assert exact(request)


@pytest.mark.parametrize(("length", "replayed"), [(119, range(4)), (90, range(27, 92))])
def test_a_planned_switch_waits_for_a_page_that_fills_soon(device, exact, length, replayed):
    devices = asked, _leaving = routed([device(A), device(B)], [Span(B, 0, LAYERS)])
    request = asked.until(begin(asked, PROMPT[:length], 16), 2)
    following(devices, replace(asked.model.board.table, absent=frozenset({B})))
    asked.finish()
    assert {block.device for block in asked.scheduler.pipeline.route.stages[0]} == {A}
    assert request.stats.computed_tokens - (len(request.tokens) - 1) in replayed
    assert exact(request)


@pytest.mark.parametrize("lost", [1, 2])
def test_a_rank_copies_a_page_without_waiting_for_the_next_pass(device, exact, lost) -> None:
    devices = routed([device(node) for node in (A, B, C)], GROUP)
    asked = devices[0]
    request = asked.until(begin(asked, PROMPT[: 2 * PAGE_TOKENS - 2], 8), 3)
    assert request.computed == 2 * PAGE_TOKENS
    assert asked.scheduler.pipeline.resume()  # the ranks have read what was sent to them
    drain(*devices)
    devices[lost].server.close()
    asked.finish()
    assert request.stats.computed_tokens == len(request.tokens) - 1
    assert exact(request)


def test_a_device_that_returns_is_given_longer_than_one_that_leaves(device, exact):
    devices = asked, _returning = routed([device(A), device(B)], [Span(B, 0, LAYERS)])
    table = asked.model.board.table
    following(devices, replace(table, absent=frozenset({B})))
    request = asked.until(begin(asked, PROMPT[:90], 49), 2)
    following(devices, table)
    asked.until(request, 41)
    assert {block.device for block in asked.scheduler.pipeline.route.stages[0]} == {A}
    asked.until(request, 45)
    assert {block.device for block in asked.scheduler.pipeline.route.stages[0]} != {A}
    asked.finish()
    assert exact(request)


@pytest.mark.parametrize(("error", "still"), [(PeerGone, [B]), (Interrupted, [])])
@first_family
def test_copies_pause_after_a_failure_but_not_after_a_new_path(
    device, cache_clock, monkeypatch, error, still
):
    def fail(*_arguments):
        raise error("for a test")

    asked, _standby = routed([device(A), device(B)], [Span(A, 0, LAYERS)])
    with monkeypatch.context() as broken:
        broken.setattr("coeld.engine.parallel.kv_copies.copier.RemoteCopies", fail)
        turn(asked, PROMPT, 2)
        drain(asked)
    assert asked.model.copier.left_out == [B]
    coverage(asked)  # this counts first, and then copies
    assert coverage(asked).protected_tokens == (0 if still else FULL)
    assert asked.model.copier.left_out == still
    cache_clock.advance(EngineLimits().copy_retry_s)
    coverage(asked)
    assert coverage(asked).protected_tokens == FULL


def test_what_has_not_been_copied_is_fetched(three, device, exact, monkeypatch) -> None:
    monkeypatch.setattr(Copier, "_copy", lambda *_: True)
    history = turn(three[0], PROMPT).tokens
    assert coverage(three[0]).protected_tokens == 0
    request = turn(routed([*three, device(D)])[-1], [*history, 5])
    assert request.stats.reused == FULL
    assert exact(request)


def test_an_answer_that_moves_fetches_even_a_single_page(device, route, exact, monkeypatch) -> None:
    three = routed([device(A, limits=EngineLimits(return_wait_s=0)), device(B), device(C)], route)
    monkeypatch.setattr(Copier, "_copy", lambda *_: True)
    request = three[0].until(begin(three[0], PROMPT[: PAGE_TOKENS + 30], 8), 4)
    before = request.stats.computed_tokens
    routed([*three, device(D)], [Span(D, 0, LAYERS)])
    three[0].finish()
    assert 30 <= request.stats.computed_tokens - before < PAGE_TOKENS
    assert exact(request)


@SLOW
def test_tokens_do_not_wait_for_copies_and_a_loss_goes_back_to_the_last_one(
    three, exact, monkeypatch
) -> None:
    request = three[0].until(begin(three[0], PROMPT, 180), 3)
    drain(*three)
    over, handle = threading.Event(), CopyService.handle
    monkeypatch.setattr(CopyService, "handle", lambda *both: over.wait() and handle(*both))
    try:
        three[0].until(request, 175)
        assert resumes_at(three[0], request, three[1]) >= FULL, "saved inputs may reach further"
    finally:
        over.set()
    assert exact(request)


def test_rejected_drafts_are_never_copied(three, device, exact, monkeypatch) -> None:
    prompt = PROMPT[: FULL - 8]
    right, three[0].scheduler.speculate = device(D).answer(20, prompt), True

    def draft(request, _cost) -> list[int]:
        drain(*three)
        return [right[request.generated], 1, 1, 1] if request.generated < 12 else []

    monkeypatch.setattr(Request, "draft", draft)
    request = three[0].until(begin(three[0], prompt, 20), 16)
    assert 0 < request.stats.accepted_tokens < request.stats.drafted_tokens
    assert [len(each.model.kv.copies.conversations()) for each in three] == [1] * 3
    assert resumes_at(three[0], request, three[2]) == FULL
    assert exact(request)


def test_a_rank_that_diverges_leaves_no_copies_even_outside_its_group(device, exact) -> None:
    devices = routed([device(node) for node in (D, A, B, C)], GROUP)
    spare, asked, wrong, _ = devices
    request = asked.until(begin(asked, PROMPT), 3)
    drain(*devices)
    for prefix in spare.model.kv.copies.conversations()[0].path():
        for copy in prefix.copies:
            copy.data[:] = 0
    forward = wrong.model.runner.forward
    wrong.model.runner.forward = lambda *arguments: forward(*arguments) + 1
    asked.finish()
    assert B in asked.scheduler.router.avoided
    assert exact(request)


@first_family
def test_a_device_that_has_missed_a_flush_passes_nothing_on(device) -> None:
    stale, flushed = device(A), device(B)
    turn(stale, PROMPT)
    flushed.model.kv.flush()
    stale.follow(table([stale, flushed]))
    drain(stale)
    assert (stale.model.kv.bytes, flushed.model.kv.bytes) == (0, 0)


@first_family
def test_a_device_that_has_missed_a_flush_offers_nothing(device) -> None:
    stale, flushed = device(A), device(B)
    turn(stale, PROMPT)
    flushed.model.kv.flush()
    flushed.follow(table([stale, flushed], replicas=(A, B)))
    assert turn(flushed, PROMPT).stats.reused == 0
    until(lambda: stale.model.kv.epoch == flushed.model.kv.epoch)


@SLOW
def test_other_kernels_take_all_but_the_rows_of_an_ngram_table(device, tiny, exact, monkeypatch):
    monkeypatch.setattr(native, "in_use", lambda: threading.current_thread().name)
    asked, lost = routed([device(A), device(B)], [Span(B, 0, LAYERS)])
    request = asked.until(begin(asked, PROMPT), 3)
    drain(lost)
    assert resumes_at(asked, request, lost) == (0 if tiny.ngram_table else FULL)
    assert exact(request)


@first_family
def test_an_answer_from_copies_of_a_gpu_says_so(device) -> None:
    asked, lost = routed([device(A), device(B)], [Span(B, 0, LAYERS)])
    lost.model.runner.gpu.calls = 1
    turn(asked, PROMPT)
    drain(lost)
    lost.close()
    assert turn(asked, PROMPT).stats.prefill_usage.gpu_passes


@SLOW
def test_a_standby_keeps_no_more_than_the_owner_and_then_no_connection(
    device, tiny, monkeypatch
) -> None:
    monkeypatch.setattr("coeld.engine.parallel.transport.client.KEEP_S", 1.0)
    asked, owner = routed([device(A), device(B)], [Span(B, 0, LAYERS)])
    turn(asked, PROMPT[:9], min(1000, tiny.shape.context_max - 10))
    drain(owner)
    kept, own = (each.model.kv.copies.conversations()[0].path() for each in (asked, owner))
    assert [prefix.held for prefix in kept] == [prefix.held for prefix in own]
    owner.model.peers.expire(0.0)
    until(lambda: not asked.server._connections)


@SLOW
@pytest.mark.parametrize("seed", range(sized(1, 4)))
def test_whatever_is_lost_or_evicted_while_copies_travel_the_logits_stay(
    device, exact, seed
) -> None:
    device = partial(device, limits=EngineLimits(fetch_pages_min=1))
    rng, devices = Random(seed), [device(node) for node in (A, B, C)]
    asked, said = devices[0], [PROMPT, PROMPT[:140]]
    asked.scheduler.speculate = True
    for step in range(6):
        routed(rng.sample(devices, 3), rng.choice((GROUP, CHAIN)))
        prompts = [talk[: rng.randint(100, 330)] + random_tokens(rng, 9) for talk in said]
        requests = [begin(asked, each, rng.randint(1, 90), rng.random() < 0.8) for each in prompts]
        for _ in range(rng.randrange(70)):
            asked.scheduler.turn()
        kv = rng.choice(devices).model.kv
        kv.cached_bytes_max = rng.choice((1 << 62, kv.bytes, kv.bytes // 2))
        kv.trim()
        devices[lost := rng.randint(1, 2)].close()
        asked.finish()
        assert all(map(exact, requests)), f"{step=}"
        devices[lost], said = device(devices[lost].node), [each.tokens for each in requests]
        asked.peers.health._rows.clear()
    drain(*devices)
    assert all(all_counted(each.model.kv) for each in devices)


def test_a_partial_flush_keeps_the_earlier_pages_and_checkpoints(three, exact) -> None:
    first = three[0].until(begin(three[0], PROMPT, 1), 1)
    drain(*three)
    for each in three:
        each.model.kv.returns.note(C, each.model.kv.clock() + RETURN_MARGIN_S)
    longer = PROMPT + random_tokens(Random(1), 3 * PAGE_TOKENS)
    three[0].until(begin(three[0], longer, 1), 1)
    drain(*three)
    three[0].model.kv.flush(C)
    again = three[0].until(begin(three[0], longer, 4), 4)
    assert 0 < again.stats.reused <= len(first.prompt)
    assert exact(again)
    assert all(all_counted(each.model.kv) for each in three)
