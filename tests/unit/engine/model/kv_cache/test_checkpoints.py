"""Recurrent state in the prefix cache, through the scheduler: alone, pipelined and in a group."""

from random import Random

import numpy as np
import pytest

from coeld.engine.model.batch import Batch, Opening, Segment, Usage
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.parallel.rank import Rank
from coeld.engine.serving.bench.measure import logits_of
from coeld.errors import FrameError
from coeld.store.store import Store
from lab.engines.span_devices import (
    CHAIN,
    A,
    B,
    C,
    D,
    becomes,
    gathered,
    random_route,
    random_tokens,
    released,
    routed,
)
from lab.models.importing import import_file
from lab.models.tiny_hybrids import write_hybrid
from tests.unit.engine.core.test_scheduler import Recording
from tests.unit.engine.model.kv_cache.test_kv_cache import pages_below

SYSTEM = random_tokens(Random(0), 3 * PAGE_TOKENS + 9)
SLOW = pytest.mark.slow


@pytest.fixture(
    scope="module",
    params=["qwen3_5_moe", *(pytest.param(name, marks=SLOW) for name in ("lfm2_moe", "qwen4_moe"))],
)
def tiny_store(request, tmp_path_factory) -> Store:
    root = tmp_path_factory.mktemp("recurrent")
    import_file(store := Store(root / "store"), write_hybrid(root / "m", request.param), "tiny")
    return store


@pytest.fixture(scope="module")
def tiny(tiny_store):
    return tiny_store.manifest("tiny")


@pytest.fixture(params=["alone", "pipeline", "group"])
def swarm(request, device):
    devices = [device(node) for node in (A, B, C)[: 1 if request.param == "alone" else 3]]
    return (
        gathered(devices)
        if request.param == "group"
        else routed(devices, CHAIN * (len(devices) > 1))
    )


@pytest.fixture
def exact(device):
    """Whether a request saw the logits of one fresh pass."""
    alone = device(D).model

    def check(request) -> bool:
        rows = range(len(request.prompt) - 1, len(request.tokens) - 1)
        return np.array_equal(request.sampler.logits, logits_of(alone, request.tokens[:-1], rows))

    return check


def begin(asked, prompt, tokens: int = 6, shared: bool = True):
    return asked.submit(tokens, prompt, cache_prompt=shared, sampler=Recording())


def turn(asked, prompt, tokens: int = 6):
    request = begin(asked, prompt, tokens)
    asked.finish()
    return request


def all_counted(kv) -> bool:
    pages = [page for root in kv._roots.values() for page in pages_below(root)]
    copies = [copy for prefix in kv.copies._prefixes.values() for copy in prefix.copies]
    is_held = kv.has_state and kv._holders
    return kv.bytes == sum(each.bytes for each in pages + copies) and not is_held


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
    right = turn(swarm[0], SYSTEM[:50], 90).tokens
    swarm[0].scheduler.speculate, rng = True, Random(1)

    def draft(request, _cost: float) -> list[int]:
        return right[len(request.tokens) : -1][: rng.randrange(6)] + [1] * rng.randrange(3)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coeld.engine.core.request.Request.draft", draft)
        assert released(*swarm)
        swarm[0].model.kv.flush()  # the others follow its epoch
        request = turn(swarm[0], SYSTEM[:50], 90)
    assert 0 < request.stats.accepted_tokens < request.stats.drafted_tokens
    assert exact(request)
    following = turn(swarm[0], [*request.tokens, 5])
    assert following.stats.reused >= len(request.tokens) - 1
    assert exact(following)


@SLOW
def test_growing_requests_are_preempted_and_all_answered_within_the_limit(swarm, exact) -> None:
    turn(swarm[0], [3] * 9, 150)
    assert released(*swarm)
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
    assert becomes(lambda: not any(each.model.kv.bytes for each in swarm))


def test_a_segment_before_the_state_is_refused(device, tiny) -> None:
    ngrams = bytes(3 * tiny.ngram_table.token_bytes if tiny.ngram_table else 0)
    rank = Rank(device(A).model.local, range(3), None, False)
    rank.open(Opening([(1, [])]))
    rank.forward(Batch([Segment(1, 0, [5, 6, 7], 1, draft=1)], ngrams=ngrams), None, Usage())
    with pytest.raises(FrameError, match="before the state at 2"):
        rank.forward(Batch([Segment(1, 1, [6], 1)]), None, Usage())


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=SLOW) for n in range(1, 8))])
def test_whatever_happens_the_logits_are_those_of_one_device(device, exact, seed) -> None:
    rng, devices = Random(seed), [device(node) for node in (A, B, C)]
    said = [[*SYSTEM[: rng.randrange(200)], *random_tokens(rng, 9)] for _ in range(3)]

    def happen() -> None:
        if rng.random() < 0.5:
            gathered(devices[: rng.randint(2, 3)])
        else:
            routed(devices, random_route(rng))
        kv = rng.choice(devices).model.kv
        kv.trim(kv.limit_bytes - int(kv.bytes * rng.choice((0, 0.5, 0.8, 1, 1))))

    for step in range(8):
        happen()
        asked = rng.choice(devices[:2])
        asked.scheduler.speculate = rng.random() < 0.5
        talks = (talk[: rng.choice((400, rng.randint(1, len(talk))))] for talk in said)
        prompts = [[*talk, *random_tokens(rng, rng.choice((1, 5, 70)))] for talk in talks]
        requests = [begin(asked, each, rng.randint(1, 70)) for each in prompts]
        for _ in range(rng.randrange(30)):
            asked.scheduler.turn()
        happen()
        asked.scheduler._close(abort=True)
        asked.finish()
        assert all(map(exact, requests)), f"{seed=} {step=}"
        said = [request.tokens for request in requests]
    assert released(*devices)
    assert all(all_counted(each.model.kv) for each in devices)
