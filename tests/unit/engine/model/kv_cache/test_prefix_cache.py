"""The prefix cache and the memory budget, through the scheduler: alone, pipelined and in a
group."""

from random import Random

import pytest

from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.errors import Overloaded
from lab.engines.span_devices import (
    LOTS,
    A,
    B,
    C,
    D,
    drain,
    gathered,
    random_route,
    random_tokens,
    routed,
)
from lab.sizes import sized
from lab.waiting import until
from tests.harness.seeds import seeds

SYSTEM = random_tokens(Random(0), 2 * PAGE_TOKENS + 9)


def turn(asked, prompt, tokens: int = 6):
    return asked.ask(tokens, prompt, cache_prompt=True)


def limit(devices, pages: float) -> None:
    """To so many pages as these devices fill them."""
    devices[0].ask(1, [3], cache_prompt=True)
    drain(*devices)
    for kv in (each.model.kv for each in devices):
        kv.limit_bytes = int(pages * kv.bytes)


def test_each_turn_computes_only_what_is_new_whichever_device_is_asked(swarm, device) -> None:
    alone, history = device(D), turn(swarm[0], SYSTEM).tokens
    for asked in (*swarm, swarm[0]):
        request = turn(asked, [*history, 40, 41])
        assert (request.stats.reused, request.stats.computed_tokens) == (len(history) - 1, 3 + 5)
        assert request.listener.tokens == alone.answer(6, request.prompt)
        history = request.tokens


def test_interleaved_conversations_all_stay_and_share_their_beginning(swarm) -> None:
    talks = [turn(swarm[0], [*SYSTEM, 10 + n]).tokens for n in range(10)]
    drain(*swarm)
    for _ in range(2):
        for at, talk in enumerate(talks):
            turn(swarm[0], [99 - at] * 40)  # a client asks for a title
            request = turn(swarm[0], [*talk, 5])
            assert request.stats.reused == len(talk) - 1
            talks[at] = request.tokens
    roots = swarm[0].model.kv._roots.values()  # a pipeline has another for its stages' inputs
    assert {[p.keys for p in root.children].count(SYSTEM[:PAGE_TOKENS]) for root in roots} == {1}


def test_requests_that_arrive_together_compute_their_common_prefix_once(swarm, device) -> None:
    requests = [swarm[0].submit(4, [*SYSTEM, 10 + n], cache_prompt=True) for n in range(5)]
    swarm[0].finish()
    assert all(request.stats.reused >= 2 * PAGE_TOKENS for request in requests[1:])
    alone = device(D)
    assert all(each.listener.tokens == alone.answer(4, each.prompt) for each in requests)


def test_a_request_that_forbids_it_neither_uses_the_cache_nor_leaves_anything(swarm) -> None:
    swarm[0].ask(6, SYSTEM)
    until(lambda: not any(each.model.kv.bytes for each in swarm))
    assert (turn(swarm[0], SYSTEM).stats.reused, swarm[0].ask(6, SYSTEM).stats.reused) == (0, 0)


@pytest.mark.parametrize("seed", seeds(range(15), quick=2))
def test_whatever_happens_between_turns_the_tokens_are_those_of_one_device(device, seed) -> None:
    rng, devices, alone = Random(seed), [device(node) for node in (A, B, C)], device(D)
    said = [[*SYSTEM[: rng.randrange(140)], *random_tokens(rng, 9)] for _ in range(3)]
    for step in range(8):
        if rng.random() < 0.5:
            gathered(devices[: rng.randint(2, 3)])
        else:
            routed(devices, random_route(rng))
        if rng.random() < 0.2:
            rng.choice(devices).model.kv.trim(1 << 62)
        prompts = [talk[: rng.choice((200, rng.randint(1, len(talk))))] for talk in said]
        asked = rng.choice(devices[:2])
        asked.scheduler.speculate = rng.random() < 0.5
        prompts = [[*prompt, *random_tokens(rng, rng.randint(1, 5))] for prompt in prompts]
        requests = [asked.submit(rng.randint(1, 30), each, cache_prompt=True) for each in prompts]
        asked.finish()
        for request in requests:
            expected = alone.answer(request.tokens_max, request.prompt)
            assert request.listener.tokens == expected, f"{seed=} {step=}"
        said = [request.tokens for request in requests]


def test_a_conversation_outlives_the_asked_device_in_mid_answer(device) -> None:
    devices = gathered([device(node) for node in (A, B, C)], (3, 1, 1))
    devices[0].until(devices[0].submit(prompt=SYSTEM, cache_prompt=True), 3)
    drain(*devices)
    devices[0].close()
    again = turn(devices[1], SYSTEM)
    assert again.stats.reused == len(SYSTEM) // PAGE_TOKENS * PAGE_TOKENS
    assert again.listener.tokens == device(D).answer(6, SYSTEM)


def test_what_was_computed_with_requantized_layers_is_never_taken_as_exact(device) -> None:
    asked = device(A)

    def requantize(*layers: int) -> None:
        asked.model.drop(LOTS)
        asked.model.hold_everything(layers)
        routed([asked], requantized=layers)

    requantize(1)
    begun_requantized = asked.until(asked.submit(cache_prompt=True), 5)
    requantize()
    asked.finish()
    assert turn(asked, begun_requantized.tokens).stats.reused == 0
    begun_exact = asked.until(asked.submit(prompt=SYSTEM, cache_prompt=True), 5)
    requantize(1)
    asked.finish()
    requantize()
    assert turn(asked, begun_exact.tokens).stats.reused == len(SYSTEM) + 4


def test_the_least_recently_used_prefix_gives_way(swarm) -> None:
    limit(swarm, 3)
    for token in (10, 11, 12, 10, 13):
        turn(swarm[0], [token] * 9)
        drain(*swarm)
    assert [turn(swarm[0], [token] * 9).stats.reused for token in (10, 13, 11)] == [8, 8, 0]


def test_growing_requests_are_preempted_and_all_answered_within_the_limit(swarm, device) -> None:
    limit(swarm, 5)
    numbers = range(sized(4, 8))
    requests = [swarm[0].submit(150, [10 + n] * 9, cache_prompt=n % 2 == 0) for n in numbers]
    while swarm[0].scheduler.active:
        swarm[0].scheduler.turn()
        assert all(each.model.kv.bytes <= each.model.kv.limit_bytes for each in swarm)
    alone = device(D)
    assert all(each.listener.tokens == alone.answer(150, each.prompt) for each in requests)
    assert swarm[0].scheduler.preemptions > 0


def test_a_lone_request_beyond_the_limit_ends_by_length_or_says_what_to_do(device) -> None:
    asked = device(A)
    asked.scheduler.patience_s = 0
    limit([asked], 2)
    assert len(asked.ask(200).tokens) == 2 * PAGE_TOKENS + 1
    with pytest.raises(Overloaded, match="Shorten the prompt"):
        asked.ask(6, SYSTEM)


def test_an_8_bit_cache_gives_the_same_tokens_on_any_placement(device) -> None:
    expected = device(D, kv_bits=8).answer(prompt=SYSTEM)
    devices = gathered([device(A, kv_bits=8), device(B, kv_bits=16), device(C)])
    request = devices[0].until(devices[0].submit(prompt=SYSTEM, cache_prompt=True), 5)
    assert turn(devices[1], SYSTEM).stats.reused == 0, "it has 16 bits"
    devices[1].server.close()
    devices[0].finish()
    assert request.listener.tokens == expected
