"""The invariants of `next_batch`, over seeded random requests. No model runs."""

from concurrent.futures import Future
from random import Random

import pytest

from coeld.engine.core.batching import (
    MIXED_CHUNK_TOKENS,
    SHORT_PROMPT_TOKENS,
    BatchPlan,
    TimeSharing,
    is_answering,
    is_decoding,
    next_batch,
)
from coeld.engine.core.prompt_images import PlacedImage, PromptImages
from coeld.engine.core.request import Request, Scoring
from coeld.engine.model.batch import ImageSpan
from coeld.engine.serving.bench.measure import TokenCollector
from coeld.sizing.facts import BATCH_TOKENS_MAX, CHUNK_TOKENS
from lab.sizes import sized

SEEDS = range(sized(80, 200))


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
    waited_longest = min(ready, key=lambda request: (request.turn, not is_decoding(request)))
    assert waited_longest in plan.considered or not is_decoding(waited_longest)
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
    sharing = TimeSharing()
    for turn in range(1, 2000):
        if arriving and rng.random() < 0.4:
            active.append(arriving.pop())
        before = state(active)
        plan = next_batch(active, stages, chunk_tokens, error_allowed, sharing)
        assert state(active) == before, "planning has changed a request"
        if plan is None:
            waits_for_answer = flights and any(map(is_answering, active))
            assert waits_for_answer or all(each.scheduled == each.available for each in active)
        else:
            check(plan, active, chunk_tokens)
            sharing.planned(plan, active)
            for request in plan.considered:
                request.turn = turn
            for request, count in plan.counts.items():
                request.scheduled += count
            flights.append({request: request.scheduled for request in plan.counts})
        if flights and (plan is None or len(flights) == stages):
            sharing.finished([*flights[0]], active, rng.random())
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
    plan = next_batch(active, stages, CHUNK_TOKENS, error_allowed, TimeSharing())
    assert list(plan.counts) == active[::-1][:size]


class ModelledDevice:
    """Runs batches on a virtual clock. A token costs more the later it is in its sequence."""

    def __init__(self) -> None:
        self.active: list[Request] = []
        self.sharing, self.now_s, self.batches = TimeSharing(), 0.0, 0

    def submit(self, length: int, tokens_max: int = 1, **options) -> Request:
        request = Request("r", [7] * length, tokens_max, TokenCollector(), **options)
        request.open(0, [0], None)
        request.available = length
        self.active.append(request)
        return request

    def run_until(self, condition) -> float:
        began_s = self.now_s
        while not condition():
            plan = next_batch(self.active, 1, CHUNK_TOKENS, error_allowed, self.sharing)
            self.sharing.planned(plan, self.active)
            self.batches += 1
            took_s = 0.1 + sum(n * (0.02 + r.scheduled * 4e-6) for r, n in plan.counts.items())
            self.now_s += took_s
            self.sharing.finished([*plan.counts], self.active, took_s)
            for request in plan.considered:
                request.turn = self.batches
            for request, count in plan.counts.items():
                request.scheduled += count
                complete(request, request.scheduled, self.active)
        return self.now_s - began_s

    def ask(self, length: int, tokens_max: int) -> tuple[float, float]:
        """Return the time to the first token, and from there to the last."""
        request = self.submit(length, tokens_max)
        first_s = self.run_until(lambda: request.computed >= length)
        return first_s, self.run_until(lambda: request not in self.active)


@pytest.mark.parametrize("kl_budget", [0, 0.01])
@pytest.mark.parametrize("position", [128, 8000, 15_800])
@pytest.mark.parametrize("tokens", [10, 300])
def test_a_request_beside_a_long_prompt_goes_first_and_decodes_at_half_speed(
    position: int, tokens: int, kl_budget: float
) -> None:
    device = ModelledDevice()
    alone_first_s, alone_rest_s = device.ask(500, tokens)
    long = device.submit(16_000, kl_budget=kl_budget)
    device.run_until(lambda: long.computed >= position)
    first_s, rest_s = device.ask(500, tokens)
    assert first_s == pytest.approx(alone_first_s)
    assert rest_s <= 2 * alone_rest_s


def test_a_long_prompt_has_full_chunks_alone_and_half_of_the_time_beside_an_answer() -> None:
    device = ModelledDevice()
    alone_s, _ = device.ask(16_000, 1)
    assert device.batches == 16_000 / CHUNK_TOKENS
    device.submit(5, 10**6)
    assert device.ask(16_000, 1)[0] <= 2.2 * alone_s


@pytest.mark.parametrize(("length", "tokens"), [(100, 1), (500, 3), (500, 200), (1500, 20)])
def test_a_stream_of_shorter_prompts_does_not_starve_a_long_one(length: int, tokens: int) -> None:
    device, others = ModelledDevice(), 0
    long = device.submit(4000)
    while long in device.active:
        others += len(device.submit(length, tokens).prompt)
        device.run_until(lambda: len(device.active) < 4)
        assert others < 4000 / MIXED_CHUNK_TOKENS * 1.2 * SHORT_PROMPT_TOKENS


def test_only_long_prompts_wait_for_a_request_that_is_about_to_open() -> None:
    device = ModelledDevice()
    device.sharing.expects_request = True
    device.submit(4000)
    assert device.sharing.prompts(device.active) == []
    short = device.submit(500)
    assert device.sharing.prompts(device.active) == [short]
