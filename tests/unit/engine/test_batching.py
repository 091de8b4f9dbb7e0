"""The invariants of `next_batch`, over seeded random requests. No model runs."""

from concurrent.futures import Future
from random import Random

import pytest

from coeld.engine.batch import ImageSpan
from coeld.engine.batching import MIXED_CHUNK_TOKENS, BatchPlan, is_decoding, next_batch
from coeld.engine.bench.measure import TokenCollector
from coeld.engine.prompt_images import PlacedImage, PromptImages
from coeld.engine.request import Request, Scoring
from coeld.sizing.facts import BATCH_TOKENS_MAX, CHUNK_TOKENS

SEEDS = range(200)


def error_allowed(kl_budget: float) -> float:
    return kl_budget / 2


def random_request(rng: Random, stages: int) -> Request:
    """Return an open request: plain, lossy, scoring or with an image, and perhaps partly cached."""
    length = rng.choice([1, 2, rng.randint(3, 100), rng.randint(100, 1500)])
    if rng.random() < 0.15:
        request = Scoring("r", [7] * length, 0, TokenCollector(), logits=rng.random() < 0.5)
    else:
        request = Request("r", [7] * length, rng.randint(1, 8), TokenCollector())
        request.kl_budget = rng.choice([0.0, 0.0, 0.0, 0.01])
        if length > 300 and rng.random() < 0.4:
            span = ImageSpan(rng.randint(1, length - 290), 16, 16, bidirectional=True)
            request.images = PromptImages([PlacedImage(span, b"")], lambda *_: [Future()])
    request.begin(0)
    cached_max = request.first_output if not request.images and rng.random() < 0.3 else 0
    request.open(0, [rng.randint(0, cached_max) for _stage in range(stages)], None)
    request.available = length
    return request


def state(active: list[Request]) -> list[tuple]:
    return [(r.scheduled, r.computed, r.turn, r.tag, len(r.tokens), *r.cached) for r in active]


def check(plan: BatchPlan, active: list[Request], chunk_tokens: int) -> None:
    batch = list(plan.counts)
    ready = [request for request in active if request.scheduled < request.available]
    assert batch
    assert set(batch) <= set(plan.considered) <= set(ready)
    assert min(ready, key=lambda request: request.turn) in plan.considered
    assert batch == sorted(batch, key=is_decoding, reverse=True), "decodes come first"
    assert len({request.wants_logits for request in batch}) == 1
    skipped = {tuple(n > request.scheduled for n in request.cached) for request in batch}
    assert len(skipped) == 1, "all requests skip the same stages"

    lossy = [request for request in batch if request.kl_budget and not is_decoding(request)]
    assert plan.error == (error_allowed(lossy[0].kl_budget) if lossy else 0)
    assert not lossy or len(batch) == 1
    has_image = any(request.images for request in batch)
    assert sum(plan.counts.values()) <= (BATCH_TOKENS_MAX if has_image else chunk_tokens)

    for request, count in plan.counts.items():
        start, stop = request.scheduled, request.scheduled + count
        assert start < stop <= request.available
        assert not any(start < cached < stop for cached in request.cached)
        if request.images:
            assert not any(span.start < stop < span.stop for span in request.images.spans)
        elif any(map(is_decoding, batch)) and count > MIXED_CHUNK_TOKENS:
            end = min(n for n in (request.available, *request.cached) if n > start)
            assert end - start <= chunk_tokens, "a long prompt delays decoding"


def complete(request: Request, stop: int, active: list[Request]) -> None:
    """Do what the scheduler does when the request's tokens up to `stop` come back."""
    request.computed = stop
    if stop < len(request.tokens):
        return
    if request.generated + 1 >= request.tokens_max:
        active.remove(request)
    else:
        request.tokens.append(7)
        request.available += 1


def serve(seed: int) -> None:
    """Serve requests that arrive at random, and check every plan until all have ended."""
    rng = Random(seed)
    stages, chunk_tokens = rng.randint(1, 4), rng.choice([CHUNK_TOKENS, 256, BATCH_TOKENS_MAX])
    arriving = [random_request(rng, stages) for _request in range(rng.randint(1, 10))]
    active: list[Request] = []
    flights: list[dict[Request, int]] = []
    for turn in range(1, 2000):
        if arriving and rng.random() < 0.4:
            active.append(arriving.pop())
        before = state(active)
        plan = next_batch(active, stages, chunk_tokens, error_allowed)
        assert state(active) == before, "planning has changed a request"
        if plan is None:
            assert all(request.scheduled == request.available for request in active)
        else:
            check(plan, active, chunk_tokens)
            for request in plan.considered:
                request.turn = turn
            for request, count in plan.counts.items():
                request.scheduled += count
            flights.append({request: request.scheduled for request in plan.counts})
        if flights and (plan is None or len(flights) == stages):
            for request, stop in flights.pop(0).items():
                complete(request, stop, active)
        if not active and not arriving:
            return
    raise AssertionError("a request has starved")


def test_every_batch_keeps_its_limits_and_every_request_ends() -> None:
    for seed in SEEDS:
        try:
            serve(seed)
        except AssertionError as error:
            error.add_note(f"seed={seed}")
            raise


@pytest.mark.parametrize(("stages", "size"), [(1, 6), (2, 3), (4, 2), (8, 1)])
def test_decoding_requests_are_spread_over_the_stages_longest_waiting_first(stages, size) -> None:
    active = [Request("r", [7, 7], 9, TokenCollector(), turn=-at, available=2) for at in range(6)]
    for number, request in enumerate(active):
        request.open(number, [1] * stages, None)
    plan = next_batch(active, stages, CHUNK_TOKENS, error_allowed)
    assert list(plan.counts) == active[::-1][:size]
