"""Sliding-window layers in the KV cache, through the scheduler: alone, pipelined and in a group."""

from random import Random

import pytest

from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.kv_cache.page_format import OS_PAGE
from coeld.sizing.facts import BATCH_TOKENS_MAX
from lab.engines.span_devices import CHAIN, A, B, C, drain, following, random_tokens, routed, table
from tests.harness.cached_turns import (
    begin,
    check_random_moves_and_evictions,
    check_rejected_drafts,
    turn,
)
from tests.harness.kv_pages import all_counted
from tests.harness.seeds import seeds
from tests.harness.tiny_stores import store_fixture

LONG = random_tokens(Random(0), 24 * PAGE_TOKENS + 9)
SLOW = pytest.mark.slow
tiny_store = store_fixture("gpt_oss", "gemma4")


def limit_to_windows(swarm, tokens: int) -> None:
    """Leave each device memory for so many tokens of its full-attention layers and for one window;
    none for copies."""
    swarm[0].until(swarm[0].submit(2, LONG[:3]), 1)
    swarm[0].scheduler._chunk_tokens = lambda _pipeline: 128
    window = swarm[0].model.kv.formats[16].window
    held = (window + BATCH_TOKENS_MAX + 128) // PAGE_TOKENS + 2
    for kv in (each.model.kv for each in swarm):
        share = next(iter(kv._tables)).share
        pages = (tokens // PAGE_TOKENS + 2) * share.kv.bit_count() + held * share.state.bit_count()
        kv.limit_bytes = pages * OS_PAGE
    swarm[0].finish()


def evict_windows(kv) -> None:
    """Those outside checkpoints."""
    with kv._lock:
        while min(kv._idle.values(), default=0) < 0:
            kv._evict()


def test_a_chat_holds_only_its_window_and_computes_only_what_is_new(swarm, exact):
    limit_to_windows(swarm, len(LONG) + 60)
    first = turn(swarm[0], LONG, 20)
    assert (first.generated, first.stats.computed_tokens <= len(LONG) + 19 + 3 * 128) == (20, True)
    drain(*swarm)
    second = turn(swarm[0], [*first.tokens, 40, 41], 20)
    assert (second.stats.reused, second.generated) == (len(first.tokens) - 1, 20)
    assert exact(second)
    assert all(each.model.kv.bytes <= each.model.kv.limit_bytes for each in swarm)


def test_a_turn_whose_reasoning_is_dropped_resumes_before_it(device, exact) -> None:
    asked, question = device(A), LONG[:330]
    turn(asked, [*question, 201, 202, 203], BATCH_TOKENS_MAX + 300)
    evict_windows(asked.model.kv)
    request = turn(asked, [*question, 7, 8, 9])
    assert request.stats.reused == len(question)
    assert exact(request)


def test_any_position_resumes_until_memory_is_needed_and_then_checkpoints_do(device, exact):
    kv = (asked := device(A)).model.kv
    kv._interval = 5
    turn(asked, LONG, 1)
    assert turn(asked, [*LONG[:200], 1], 1).stats.reused == 200
    evict_windows(kv)
    request = turn(asked, [*LONG[:500], 1], 2)
    assert request.stats.reused == 5 * PAGE_TOKENS
    assert exact(request)
    assert all_counted(kv)


@pytest.mark.parametrize("route", [(), CHAIN], ids=["group", "pipeline"])
def test_a_lost_device_costs_only_the_tokens_after_the_last_page(device, exact, route) -> None:
    devices = [device(node) for node in (A, B, C)]
    following(devices, table(devices, route))
    request = devices[0].until(begin(devices[0], LONG[:900], 20), 10)
    drain(*devices)
    devices[2].close()
    devices[0].finish()
    assert request.stats.computed_tokens == 900 + 19 + 909 % PAGE_TOKENS
    assert exact(request)


def test_stages_agree_when_one_has_evicted_the_window_where_another_resumes(device, exact) -> None:
    devices = routed([device(node) for node in (A, B, C)], CHAIN, standby=((),) * 3)
    for each in devices:
        each.model.kv._interval = 5
    first = turn(devices[0], LONG, 2)
    drain(*devices)
    copies = devices[0].model.kv.copies  # it could answer alone, so it has those of the others
    while copies.bytes:
        copies.evict_oldest()
    evict_windows(devices[1].model.kv)
    evict_windows(devices[0].model.kv)
    while len(devices[2].model.kv._unpinned) > 8:
        devices[2].model.kv._remove(next(iter(devices[2].model.kv._unpinned)))
    request = turn(devices[0], [*first.tokens, 5], 2)
    assert request.stats.computed_tokens >= len(LONG) - 5 * PAGE_TOKENS
    assert (request.stalls.durations_s, exact(request)) == ([], True)


@SLOW
def test_rejected_drafts_leave_no_trace(swarm, exact) -> None:
    check_rejected_drafts(swarm, exact, LONG[:50])


@pytest.mark.parametrize("seed", seeds(range(8), quick=0))
def test_whatever_is_evicted_the_logits_are_those_of_one_device(device, exact, monkeypatch, seed):
    monkeypatch.setattr("coeld.engine.model.kv_cache.checkpoints.BATCH_TOKENS_MAX", 0)
    check_random_moves_and_evictions(device, exact, LONG, seed)


@pytest.mark.parametrize("is_known", [False, True])
def test_the_window_before_a_known_prefix_end_outlasts_the_others(device, is_known: bool) -> None:
    asked, shared = device(A), LONG[: 5 * PAGE_TOKENS + 9]
    kv = asked.model.kv
    kv._interval = 1000  # no checkpoints at regular intervals
    begin(asked, LONG, 1).shared_prefixes = (len(shared) + 30,) * is_known
    asked.finish()
    while kv._oldest_s() < 0:
        kv._evict()
    assert turn(asked, [*shared, 201, 202], 1).stats.reused == (len(shared) if is_known else 0)
