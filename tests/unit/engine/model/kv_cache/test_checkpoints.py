"""Recurrent state in the prefix cache, through the scheduler: alone, pipelined and in a group."""

from random import Random

import pytest

from coeld.engine.model.batch import Batch, Opening, Segment, Usage
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.model.kv_cache.page_format import OS_PAGE
from coeld.engine.parallel.rank import Rank
from coeld.errors import FrameError
from coeld.sizing.facts import STATES_PER_REQUEST
from lab.engines.span_devices import A, drain, gathered, random_tokens
from lab.waiting import until
from tests.harness.cached_turns import (
    begin,
    check_random_moves_and_evictions,
    check_rejected_drafts,
    turn,
)
from tests.harness.kv_pages import all_counted, pages_below
from tests.harness.seeds import seeds
from tests.harness.tiny_stores import store_fixture

SYSTEM = random_tokens(Random(0), 3 * PAGE_TOKENS + 9)
SLOW = pytest.mark.slow
tiny_store = store_fixture("qwen3_5_moe", "lfm2_moe", "qwen4_moe")


def test_each_turn_computes_only_what_is_new(swarm, exact) -> None:
    history = turn(swarm[0], SYSTEM, 70).tokens
    for asked in (*swarm, swarm[0]):
        request = turn(asked, [*history, 40, 41], 30)
        assert (request.stats.reused, request.stats.computed_tokens) == (len(history) - 1, 3 + 29)
        assert exact(request)
        history = request.tokens


@pytest.mark.parametrize("length", [130, 190])
def test_a_turn_whose_reasoning_is_dropped_resumes_before_it(swarm, exact, length) -> None:
    question, opens_reasoning = SYSTEM[:length], [201, 202, 203]
    turn(swarm[0], question + opens_reasoning, 140)
    request = turn(swarm[0], [*question, 7, 8, 9])
    assert request.stats.reused == length
    assert exact(request)
    assert turn(swarm[0], question + opens_reasoning).stats.reused == length + 2, "asked again"


def test_any_prefix_is_shared_from_the_third_prompt_on(swarm, exact) -> None:
    requests = [turn(swarm[0], SYSTEM + [201 + n] * 150, 2) for n in range(3)]
    assert requests[2].stats.reused == len(SYSTEM)
    assert all(map(exact, requests))


def test_a_system_prompt_whose_end_is_known_is_shared_with_the_second_conversation(
    swarm, exact
) -> None:
    for n in range(2):
        system = SYSTEM + [201 + n] * 30
        request = begin(swarm[0], system + [7] * 200, 2)
        request.shared_prefixes = 3, len(system), len(system) + 5
        swarm[0].finish()
    assert request.stats.reused == len(SYSTEM)
    assert exact(request)


def test_a_long_answer_leaves_few_checkpoints(device, tiny) -> None:
    kv = (asked := device(A)).model.kv
    turn(asked, SYSTEM, 5 * PAGE_TOKENS)
    pages = pages_below(*kv._roots.values())
    states = [at for at, page in enumerate(pages) if page.resident & page.format.state_mask]
    assert states == ([*range(8)] if tiny.shape.family == "lfm2_moe" else [1, 7])
    inputs = [at for at, page in enumerate(pages) if page.resident & page.format.saved_mask]
    assert inputs == [2, 3, 7, 8]
    assert all_counted(kv)


def test_rejected_drafts_leave_no_trace_in_the_state(swarm, exact) -> None:
    check_rejected_drafts(swarm, exact, SYSTEM[:50])


@SLOW
def test_growing_requests_are_preempted_and_all_answered_within_the_limit(swarm, exact) -> None:
    turn(swarm[0], [3] * 9, 150)
    drain(*swarm)
    for kv in (each.model.kv for each in swarm):
        kv.limit_bytes = 2 * kv.bytes
    requests = [begin(swarm[0], [10 + n] * 9, 150, n % 2 == 0) for n in range(6)]
    while swarm[0].scheduler.active:
        swarm[0].scheduler.turn()
        assert all(each.model.kv.bytes <= each.model.kv.limit_bytes for each in swarm)
    assert swarm[0].scheduler.preemptions > 0
    assert all(each.generated == 150 and exact(each) for each in requests)


def test_a_request_that_forbids_the_cache_leaves_nothing(swarm) -> None:
    swarm[0].ask(70, SYSTEM)
    until(lambda: not any(each.model.kv.bytes for each in swarm))


def test_a_segment_before_the_state_is_refused(device, tiny) -> None:
    ngrams = bytes(3 * tiny.ngram_table.token_bytes if tiny.ngram_table else 0)
    rank = Rank(device(A).model.local, range(3), None, False)
    rank.open(Opening([(1, [])]))
    rank.forward(Batch([Segment(1, 0, [5, 6, 7], 1, draft=1)], ngrams=ngrams), None, Usage())
    with pytest.raises(FrameError, match="before the state at 2"):
        rank.forward(Batch([Segment(1, 1, [6], 1)]), None, Usage())


@pytest.mark.parametrize("seed", seeds(range(8), quick=1, usual=2))
def test_whatever_happens_the_logits_are_those_of_one_device(device, exact, seed) -> None:
    check_random_moves_and_evictions(device, exact, SYSTEM, seed)


def test_a_prompt_that_fits_an_empty_cache_fits_beside_its_own_checkpoints(device, exact) -> None:
    (alone,), prompt = gathered([device(A)]), random_tokens(Random(1), 4 * PAGE_TOKENS)
    turn(alone, prompt, 3)
    kv = alone.model.kv
    fmt = kv.formats[alone.scheduler.kv_bits]
    share = fmt.share(fmt.as_array(fmt.all_shards))
    parts = *[share.kv] * 4, *[share.state] * STATES_PER_REQUEST, share.replayed
    limit_bytes = OS_PAGE * sum(part.bit_count() for part in parts)
    kv.on_open = lambda: setattr(kv, "limit_bytes", limit_bytes)
    again = turn(alone, prompt, 1)
    assert again.stats.reused >= 3 * PAGE_TOKENS
    assert exact(again)
