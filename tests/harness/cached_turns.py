"""Runs conversations through the prefix cache on the devices of lab.engines.span_devices."""

from random import Random

import pytest

from coeld.engine.core.request import Request
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from lab.engines.span_devices import A, B, C, drain, gathered, random_route, random_tokens, routed
from lab.waiting import until
from tests.harness.kv_pages import all_counted
from tests.harness.logits import Recording


def begin(asked, prompt, tokens: int = 6, shared: bool = True):
    return asked.submit(tokens, prompt, cache_prompt=shared, sampler=Recording())


def turn(asked, prompt, tokens: int = 6):
    request = begin(asked, prompt, tokens)
    asked.finish()
    return request


def resumes_at(asked, request: Request, lost) -> int:
    """Lose a device, and return the start of the page in which the request resumed."""
    before = request.stats.computed_tokens
    lost.close()
    asked.finish()
    position = len(request.tokens) - 1 - (request.stats.computed_tokens - before)
    return position - position % PAGE_TOKENS


def coverage(asked):
    asked.model.maintain([])
    drain(asked)
    return asked.model.copier.coverage


def check_rejected_drafts(swarm, exact, prompt: list[int]) -> None:
    right = turn(swarm[0], prompt, 90).tokens
    swarm[0].scheduler.speculate, rng = True, Random(1)

    def draft(request, _cost: float) -> list[int]:
        return right[len(request.tokens) : -1][: rng.randrange(6)] + [1] * rng.randrange(3)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coeld.engine.core.request.Request.draft", draft)
        drain(*swarm)
        swarm[0].model.kv.flush()  # the others follow its epoch
        request = turn(swarm[0], prompt, 90)
    assert 0 < request.stats.accepted_tokens < request.stats.drafted_tokens
    assert exact(request)
    following = turn(swarm[0], [*request.tokens, 5])
    assert following.stats.reused >= len(request.tokens) - 1
    assert exact(following)


def check_random_moves_and_evictions(device, exact, system: list[int], seed: int) -> None:
    rng, devices = Random(seed), [device(node) for node in (A, B, C)]
    said = [[*system[: rng.randrange(200)], *random_tokens(rng, 9)] for _ in range(3)]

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
    drain(*devices)
    assert all(all_counted(each.model.kv) for each in devices)


def finishes(asked) -> bool:
    """Unlike Device.finish, it fails if a fetch holds a request back for ever."""
    return until(lambda: asked.scheduler.turn() or not asked.scheduler.active, poll_s=0.002)
