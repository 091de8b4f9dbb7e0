"""After a failure in a pipeline, only the lost layers compute the context again."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from coeld.engine.memory.disk_cache import DiskCache
from coeld.engine.memory.kv_cache import PAGE_TOKENS
from coeld.engine.request import Request
from coeld.wire.layout import Block
from lab.engines.layouts import Span
from lab.engines.span_devices import (
    CHAIN,
    A,
    B,
    C,
    D,
    becomes,
    following,
    random_tokens,
    released,
    routed,
    table,
)

PROMPT = random_tokens(Random(0), 300)


@pytest.fixture
def four(device):
    """The asked device has no layers, and is the standby of all."""
    route = Span(B, 0, 1), Span(C, 1, 2), Span(D, 2, 3)
    return routed([device(node) for node in (A, B, C, D)], route)


def lose(devices, layer: int, computed: Counter) -> None:
    """The device of a layer. Tokens are counted from here on."""
    devices[1 + layer].server.close()
    computed.clear()
    devices[0].finish()


def replayed(computed: Counter, decoded: int, requests: int = 1) -> list[int]:
    """The layers that computed more than the tokens that were in flight or still to be decoded."""
    return [layer for layer in sorted(computed) if computed[layer] > decoded + requests]


@pytest.mark.parametrize("layer", range(3))
def test_only_the_lost_layer_computes_the_context_again(four, device, computed, layer) -> None:
    request = four[0].until(four[0].submit(20, PROMPT), 5)
    lose(four, layer, computed)
    assert (replayed(computed, 15), computed[layer]) == ([layer], len(PROMPT) + 19)
    assert request.listener.tokens == device(A).answer(20, PROMPT)
    del four[1 + layer]
    assert becomes(lambda: not any(each.model.kv.bytes for each in four))


def test_standbys_share_the_lost_layers(device, computed) -> None:
    devices = [device(node) for node in (A, B, C)]
    routes = table(devices, [Span(A, 0, 1), Span(B, 1, 3)])
    standby = (), (Block(A, 1, 2, 0, 8), Block(C, 2, 3, 0, 8))
    asked = following(devices, replace(routes, layout=replace(routes.layout, standby=standby)))[0]
    request = asked.until(asked.submit(20, PROMPT), 5)
    lose(devices, 0, computed)
    assert (replayed(computed, 15), {*asked.calls()}) == ([1, 2], {B, C})
    assert request.listener.tokens == device(D).answer(20, PROMPT)


@pytest.mark.parametrize("turns", [1, 2])
def test_also_in_a_prefill(four, device, computed, turns: int) -> None:
    request = four[0].submit(5, prompt := 3 * PROMPT[:170])
    for _ in range(turns):
        four[0].scheduler.turn()
    done = request.computed
    lose(four, 1, computed)
    assert max(computed[0], computed[2]) <= len(prompt) + 4 - done
    assert request.listener.tokens == device(A).answer(5, prompt)


def test_also_in_the_second_turn_of_a_chat(four, device, computed) -> None:
    prompt = [*four[0].ask(7, PROMPT, cache_prompt=True).tokens, 5, 6, 7]
    request = four[0].until(four[0].submit(20, prompt, cache_prompt=True), 5)
    lose(four, 1, computed)
    assert (request.stats.reused, replayed(computed, 15)) == (len(PROMPT) + 6, [1])
    assert request.listener.tokens == device(A).answer(20, prompt)
    assert released(*four[:2], four[3])


@pytest.mark.parametrize("lost", [1, 2])
def test_also_after_drafts_have_been_rejected(four, device, computed, monkeypatch, lost) -> None:
    prompt = PROMPT[: 4 * PAGE_TOKENS - 6]
    expected, four[0].scheduler.speculate = device(A).answer(20, prompt), True

    def draft(request, _cost) -> list[int]:
        """One token is right."""
        return [expected[request.generated], 1, 1] if request.generated < 14 else []

    monkeypatch.setattr(Request, "draft", draft)
    request = four[0].until(four[0].submit(20, prompt), 14)
    left = 20 - request.generated
    lose(four, lost, computed)
    assert 0 < request.stats.accepted_tokens < request.stats.drafted_tokens
    assert (request.listener.tokens, replayed(computed, left)) == (expected, [lost])


def test_also_while_other_requests_decode_again(four, device, computed) -> None:
    prompts = [random_tokens(Random(length), length) for length in (9, 500, 70, 300)]
    requests = [four[0].submit(40, prompt) for prompt in prompts]
    for request in requests:
        four[0].until(request, 2)
    left = sum(40 - request.generated for request in requests)
    lose(four, 1, computed)
    assert replayed(computed, left, len(requests)) == [1]
    alone = device(A)
    assert [each.listener.tokens for each in requests] == [alone.answer(40, p) for p in prompts]
    assert released(four[0])


def test_without_saved_inputs_the_layers_before_compute_again_too(four, device, computed) -> None:
    prompt = [*four[0].ask(7, PROMPT, cache_prompt=True).tokens, 5, 6, 7]
    four[0].model.kv.trim(1 << 62)
    request = four[0].until(four[0].submit(20, prompt, cache_prompt=True), 5)
    lose(four, 1, computed)
    assert (request.stats.reused, replayed(computed, 15)) == (len(PROMPT) + 6, [0, 1])
    assert request.listener.tokens == device(A).answer(20, prompt)


def test_saved_inputs_give_way_before_a_request_is_preempted_or_cut(device) -> None:
    asked, *others = routed([device(node) for node in (A, B, C)], CHAIN)
    prompts, kv, alone = [PROMPT, PROMPT[::-1]], asked.model.kv, device(D)
    others[0].ask(20, PROMPT, cache_prompt=True)
    kv.limit_bytes = 2 * kv.bytes  # as a stage of another device, it has saved no inputs
    requests = [asked.submit(20, prompt) for prompt in prompts]
    asked.finish()
    assert [each.listener.tokens for each in requests] == [alone.answer(20, p) for p in prompts]
    assert (asked.scheduler.preemptions, asked.failed) == (0, [])
    assert released(asked, *others)


def test_a_device_without_memory_for_them_answers_and_fails_over(four, device, computed) -> None:
    four[0].model.kv.limit_bytes = 0
    request = four[0].until(four[0].submit(20, PROMPT), 5)
    assert (four[0].model.kv.bytes, request.stalls.durations_s) == (0, [])
    four[0].model.kv.limit_bytes = 1 << 40
    lose(four, 1, computed)
    assert replayed(computed, 15) == [0, 1]
    assert request.listener.tokens == device(A).answer(20, PROMPT)


def test_the_disk_cache_never_stores_them(four, tmp_path) -> None:
    kv = four[0].model.kv
    kv.disk = DiskCache(tmp_path / "cache", 10**9, "model")
    for _ in range(3):
        four[0].ask(1, PROMPT, cache_prompt=True)
        kv.disk.write()
    assert kv.bytes
    assert not (tmp_path / "cache").exists()
