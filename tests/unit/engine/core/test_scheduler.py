"""Continuous batching and speculation on one device, with a tiny model."""

from itertools import groupby
from random import Random

import pytest

from coeld.engine.core import batching
from coeld.engine.core.batching import MIXED_CHUNK_TOKENS
from coeld.engine.core.pass_times import PassTimes
from coeld.engine.core.request import Request
from coeld.engine.core.sampler import Sampler, Sampling
from coeld.engine.model.limits import EngineLimits
from coeld.engine.parallel.pipeline import Pipeline
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.sizing.facts import CHUNK_TOKENS
from lab.engines.clocks import PASS_S, TOKEN_S
from lab.engines.span_devices import CHAIN, PROMPT, A, B, C, gathered, random_tokens, routed
from tests.harness.logits import Recording
from tests.harness.seeds import seeds


@pytest.fixture
def batches(monkeypatch) -> list:
    """All that are submitted."""
    seen, submit = [], Pipeline.submit
    monkeypatch.setattr(
        Pipeline, "submit", lambda p, b, *more: seen.append(b) or submit(p, b, *more)
    )
    return seen


def sizes(batches) -> list[list[int]]:
    return [[len(segment.keys) for segment in batch.segments] for batch in batches]


class Notes(TokenCollector):
    end, stop_at = None, -1

    def token(self, token: int) -> bool:
        return super().token(token) or len(self.tokens) == self.stop_at

    def done(self, request, reason) -> None:
        self.end = reason


def test_an_answer_ends_at_its_length_at_end_of_turn_or_at_a_stop_string(device, expected) -> None:
    long, ended, stopped = notes = Notes(), Notes(), Notes()
    stopped.stop_at, eos = 2, frozenset({expected[5]})
    requests = [Request("r", PROMPT, 9, each) for each in notes]
    requests[1].eos_tokens = eos
    finish(device(A).model, *requests)
    assert (long.tokens, long.end) == (expected[:9], "length")
    assert (ended.tokens, ended.end) == (expected[: expected.index(expected[5])], "stop")
    assert (stopped.tokens, stopped.end) == (expected[:2], "stop")


def test_decoding_requests_share_a_pass(device, batches) -> None:
    finish(device(A).model, *(Request("r", [5 + n] * 3, 4, TokenCollector()) for n in range(8)))
    assert sizes(batches) == [[3] * 8, [1] * 8, [1] * 8, [1] * 8]


def test_a_short_prompt_overtakes_a_long_one_which_then_runs_in_small_chunks(
    device, batches
) -> None:
    asked, read = device(A), []
    asked.submit(1, [7] * 500, progress=read.append)
    asked.scheduler.turn()
    asked.ask(2)
    mixed, rest = MIXED_CHUNK_TOKENS, 500 - 2 * CHUNK_TOKENS - 2 * MIXED_CHUNK_TOKENS
    assert sizes(batches) == [
        [CHUNK_TOKENS],
        [len(PROMPT), mixed],
        [1, mixed],
        [CHUNK_TOKENS],
        [rest],
    ]
    assert [each.processed_tokens for each in read] == [0, 128, 192, 256, 384, 500]
    first, *middle, last = (each.remaining_s for each in read)
    assert (first, min(middle) > 0, last) == (None, True, 0)


def test_chunks_grow_to_the_whole_pages_that_fit_their_time(device, batches) -> None:
    device(A, limits=EngineLimits(chunk_s=300 * TOKEN_S)).ask(1, [7] * 500)
    assert sizes(batches) == [[CHUNK_TOKENS], [256], [116]]


def test_shorter_prompts_that_keep_coming_do_not_starve_a_long_one(device, monkeypatch) -> None:
    monkeypatch.setattr(batching, "SHORT_PROMPT_TOKENS", 100)
    asked = device(A)
    long = asked.submit(1, [7] * 500)
    for _ in range(3):
        asked.submit(1, [8] * 60)
        asked.scheduler.turn()
    assert long.computed > 0


def test_a_cancelled_prompt_stays_cached_as_far_as_it_was_computed(device) -> None:
    asked, reports = device(A), []
    abandoned = asked.submit(1, [7] * 500, cache_prompt=True)
    asked.scheduler.turn()
    abandoned.cancelled.set()
    asked.finish()
    retry = asked.ask(1, [7] * 500, cache_prompt=True, progress=reports.append)
    assert retry.stats.reused == reports[0].cached_tokens == abandoned.computed == CHUNK_TOKENS


@pytest.mark.parametrize("seed", seeds(range(6), quick=3))
def test_logits_do_not_depend_on_neighbours_placement_or_drafts(device, exact, seed: int) -> None:
    rng, devices, requests = Random(seed), [device(node) for node in (A, B, C)], []
    asked = (gathered(devices) if seed % 3 == 2 else routed(devices, CHAIN * (seed % 3)))[0]
    asked.scheduler.speculate = True
    for _ in range(6):
        prompt = random_tokens(rng, rng.choice((1, 5, 63, 64, 300)))
        requests.append(asked.submit(rng.randint(1, 40), prompt, sampler=Recording()))
        for _ in range(rng.randrange(5)):
            asked.scheduler.turn()
    asked.finish()
    assert all(map(exact, requests)), f"{seed=}"


@pytest.mark.parametrize("stages", [1, 3])
def test_an_answer_keeps_its_drafts_while_a_long_prompt_waits(
    device, expected, monkeypatch, stages: int
) -> None:
    monkeypatch.setattr(batching, "SHORT_PROMPT_TOKENS", 100)
    monkeypatch.setattr(Request, "draft", lambda r, _cost: expected[r.generated : 11][:2])
    asked = routed([device(node) for node in (A, B, C)[:stages]], CHAIN * (stages > 1))[0]
    asked.scheduler.speculate = True
    answer = asked.submit(12)
    asked.scheduler.turn()
    long = asked.submit(1, [7] * 500)
    asked.scheduler._sharing.finished([long], asked.scheduler.active, took_s=1e6)
    while answer in asked.scheduler.active:
        asked.scheduler.turn()
    assert (answer.tokens[len(PROMPT) :], long.computed) == (expected[:12], 0)
    assert answer.stats.accepted_tokens > 0
    asked.finish()
    assert long.generated == 1


def test_a_lossy_prompt_has_batches_of_its_own_and_serves_no_exact_one(
    device, expected, batches
) -> None:
    asked, _ = gathered([device(A), device(B)])
    exact = asked.submit()
    lossy = [asked.submit(3, [7] * 300, kl_budget=0.05, cache_prompt=True) for _ in range(2)]
    asked.finish()
    assert exact.listener.tokens == expected
    assert {len(batch.segments) for batch in batches if batch.error} == {1}
    assert [request.stats.reused for request in lossy] == [0, 299]
    assert 0 < lossy[0].stats.prefill_usage.kl_sum / 300 <= 0.05 * (1 + 1e-6)
    assert asked.ask(1, [7] * 300, cache_prompt=True).stats.reused == 0


def test_others_wait_in_order_and_a_cancelled_one_never_runs(device) -> None:
    asked, seen = device(A), []
    asked.scheduler.active_max = 1
    requests = [asked.submit(3) for _ in range(4)]
    requests[2].cancelled.set()
    while asked.scheduler.active:
        seen.append(requests.index(asked.scheduler.active[0]))
        asked.scheduler.turn()
    assert [at for at, _ in groupby(seen)] == [0, 1, 3]
    assert (requests[2].stats.computed_tokens, len(asked.scheduler.waiting)) == (0, 0)


def test_the_time_per_token_is_measured_on_a_single_request(device) -> None:
    asked = device(A)
    one, other = asked.submit(), asked.submit()
    asked.until(one, 5)
    assert asked.scheduler.token_s == 0
    other.cancelled.set()
    asked.finish()
    assert asked.scheduler.token_s == pytest.approx(PASS_S + TOKEN_S)


@pytest.mark.parametrize("sampling", [Sampling(), Sampling(0.3, top_k=3, seed=1)])
def test_speculation_gives_the_same_tokens_in_fewer_passes(device, batches, sampling) -> None:
    plain, drafting = device(A), device(B)
    prompt = plain.ask(150, sampler=Sampler(sampling)).tokens
    expected = plain.ask(100, prompt, sampler=Sampler(sampling)).listener.tokens
    batches.clear()
    drafting.scheduler.speculate = True
    request = drafting.ask(100, prompt, sampler=Sampler(sampling), cache_prompt=True)
    assert request.listener.tokens == expected
    assert 0 < request.stats.accepted_tokens <= request.stats.drafted_tokens
    assert len(batches) == 2 + 99 - request.stats.accepted_tokens
    assert (
        drafting.ask(1, request.tokens, cache_prompt=True).stats.reused == len(request.tokens) - 1
    )


def test_drafts_resume_after_slow_passes_made_them_look_too_costly(device) -> None:
    asked = device(A)
    asked.scheduler.speculate, asked.scheduler.times = True, PassTimes(draft_cost=1.0)
    repeating = Sampler(Sampling(0, logit_bias={7: 100}))
    assert asked.ask(100, [7] * 30, sampler=repeating).stats.accepted_tokens > 0


def test_a_draft_continues_the_longest_match_as_far_as_that_pays() -> None:
    request = Request(
        "r", [*range(100, 140), 9, 121, 122, 123, 7, *range(100, 124)], 50, TokenCollector()
    )
    assert request.draft(0.05) == [*range(124, 131)]
    assert request.draft(0.6) == [124, 125]
    assert request.draft(0.9) == []
    request.tokens_max = 3
    assert request.draft(0.05) == [124, 125]
    assert Request("r", [1, 2, 3, 4, 2, 3], 50, TokenCollector()).draft(0.0) == []
