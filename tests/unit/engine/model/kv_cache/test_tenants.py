"""A client finds its own pages on any member, and nothing of another client's."""

from random import Random

import pytest

from coeld.engine.core.batching import ready_to_open
from coeld.engine.core.request import Request
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.store.store import Store
from coeld.wire.requests import GenerationRequest
from lab.engines.span_devices import CHAIN, A, B, C, D, drain, gathered, random_tokens, routed
from lab.models.importing import import_file
from lab.models.tiny_hybrids import write_hybrid

OWN, *OTHERS = (
    GenerationRequest(tenant=tenant, cache_salt=salt).cache_scope
    for tenant, salt in ((11, ""), (3, ""), (0, ""), (11, "a"), (1, "1"), (0, "11"))
)
SHARED = 4 * PAGE_TOKENS
PROMPT = random_tokens(Random(0), SHARED + 20)


@pytest.fixture(scope="module", params=["attention", "recurrent"])
def tiny_store(request, tiny_gguf, tmp_path_factory) -> Store:
    root = tmp_path_factory.mktemp("tenants")
    source = tiny_gguf if request.param == "attention" else write_hybrid(root / "m", "qwen3_5_moe")
    import_file(store := Store(root / "store"), source, "tiny")
    return store


def turn(asked, scope: bytes | None, prompt: list[int], tokens: int = 1):
    return asked.ask(tokens, prompt, cache_prompt=True, cache_scope=scope)


@pytest.mark.parametrize("layout", ["pipeline", "group"])
def test_only_the_same_client_reuses_a_prompt_at_any_member(device, layout) -> None:
    devices = [device(node) for node in (A, B, C)]
    gathered(devices) if layout == "group" else routed(devices, CHAIN)
    own = turn(devices[0], OWN, PROMPT, 4)
    for number, scope in enumerate(OTHERS):
        same = turn(devices[number % 3], scope, PROMPT, 4)
        assert (same.stats.reused, same.tokens) == (0, own.tokens), scope
    assert turn(devices[2], OWN, [*own.tokens, 5]).stats.reused == len(own.tokens) - 1


def test_an_answer_within_the_first_page_is_reused_by_its_client_only(device) -> None:
    own = turn(asked := device(A), OWN, PROMPT[: PAGE_TOKENS - 5], 12)
    assert turn(asked, OTHERS[0], [*own.tokens, 5]).stats.reused == 0
    assert turn(asked, OWN, [*own.tokens, 5]).stats.reused == len(own.tokens) - 1


def test_only_the_same_client_waits_for_a_running_prompt(device) -> None:
    running = (asked := device(A)).submit(1, [7] * 900, cache_prompt=True, cache_scope=OWN)
    asked.scheduler.turn()
    for scope in OWN, *OTHERS:
        same = Request("r", running.prompt, 1, running.listener)
        same.cache_prompt, same.cache_scope = True, scope
        same.begin(0)
        assert ready_to_open([running, same]) == ([] if scope == OWN else [same])


def test_the_copies_of_a_lost_device_serve_only_their_client(device) -> None:
    devices = gathered([device(node) for node in (A, B, C)], (3, 1, 1))
    turn(devices[0], OWN, PROMPT, 3)
    drain(*devices)
    devices[0].close()
    assert turn(devices[2], OTHERS[0], PROMPT).stats.reused == 0
    again = turn(devices[1], OWN, PROMPT, 3)
    assert (again.stats.reused, again.listener.tokens) == (SHARED, device(D).answer(3, PROMPT))


def test_files_serve_only_their_client_and_those_of_no_client_serve_none(restart) -> None:
    for scope in None, OWN:
        turn(restart(), scope, PROMPT)
    asked = restart()
    reused = [turn(asked, scope, PROMPT).stats.reused for scope in (*OTHERS[:3], OWN)]
    assert reused == [0, 0, 0, SHARED]
