"""What one API key's requests find of another's: whole pages, and nothing finer."""

from random import Random

import pytest

from coeld.engine.core.batching import ready_to_open
from coeld.engine.core.request import Request
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.store.store import Store
from lab.engines.span_devices import CHAIN, A, B, C, D, drain, gathered, random_tokens, routed
from lab.models.importing import import_file
from lab.models.tiny_hybrids import write_hybrid

OWN, OTHER = 1, 2
SHARED = 2 * PAGE_TOKENS
PROMPT = random_tokens(Random(0), SHARED + 12)


@pytest.fixture(scope="module", params=["attention", "recurrent"])
def tiny_store(request, tiny_gguf, tmp_path_factory) -> Store:
    root = tmp_path_factory.mktemp("tenants")
    source = tiny_gguf if request.param == "attention" else write_hybrid(root / "m", "qwen3_5_moe")
    import_file(store := Store(root / "store"), source, "tiny")
    return store


def turn(asked, tenant: int, prompt: list[int], tokens: int = 1):
    return asked.ask(tokens, prompt, cache_prompt=True, tenant=tenant)


@pytest.mark.parametrize("layout", ["pipeline", "group"])
def test_a_right_guess_saves_no_more_than_a_wrong_one_at_any_member(device, layout) -> None:
    devices = [device(node) for node in (A, B, C)]
    gathered(devices) if layout == "group" else routed(devices, CHAIN)
    own = turn(devices[0], OWN, PROMPT, 4)
    for tenant, asked in enumerate(devices, OTHER):
        guess = turn(asked, tenant, [*PROMPT[: SHARED + 3 * tenant - 6], 201, 202])
        assert guess.stats.reused == SHARED
    same = turn(devices[1], 0, PROMPT, 4)
    assert (same.stats.reused, same.tokens) == (SHARED, own.tokens)
    assert turn(devices[2], OWN, [*own.tokens, 5]).stats.reused == len(own.tokens) - 1


def test_a_right_guess_takes_as_much_memory_as_a_wrong_one(device) -> None:
    asked, grown = device(A), []
    turn(asked, OWN, PROMPT)
    for tenant, guess in enumerate(([201] * 4, PROMPT[SHARED : SHARED + 4]), OTHER):
        before = asked.model.kv.bytes
        turn(asked, tenant, PROMPT[:SHARED] + guess)
        grown.append(asked.model.kv.bytes - before)
    assert grown[0] == grown[1] > 0


def test_a_full_page_is_found_only_by_all_its_tokens(device) -> None:
    turn(asked := device(A), OWN, PROMPT)
    assert turn(asked, OTHER, [*PROMPT[: PAGE_TOKENS - 1], 201, 202]).stats.reused == 0


def test_a_right_guess_waits_no_longer_for_a_running_prompt_than_a_wrong_one(device) -> None:
    turn(asked := device(A), OWN, PROMPT[:PAGE_TOKENS] + [7] * 5)
    long = PROMPT[:PAGE_TOKENS] + [7] * 900
    running = asked.submit(1, long, cache_prompt=True, tenant=OWN)
    asked.scheduler.turn()
    known = running.computed + PAGE_TOKENS
    assert known % PAGE_TOKENS
    assert known < len(long)
    for token in 7, 8:
        guess = Request("r", [*long[: known - 1], token, 201], 1, running.listener)
        guess.cache_prompt, guess.tenant = True, OTHER
        guess.begin(0)
        assert not ready_to_open([running, guess]), "both wait for the page that they have in full"


def test_a_conversation_stays_cached_when_another_tenant_repeats_its_beginning(device) -> None:
    own = turn(asked := device(A), OWN, PROMPT[: SHARED - 3], 12)
    turn(asked, OTHER, own.prompt, 6)
    assert turn(asked, OWN, [*own.tokens, 5]).stats.reused == len(own.tokens) - 1


def test_pages_restored_after_a_loss_belong_to_the_tenant_that_sent_them(device) -> None:
    devices = gathered([device(node) for node in (A, B, C)], (3, 1, 1))
    turn(devices[0], OWN, PROMPT, 3)
    drain(*devices)
    devices[0].close()
    again = turn(devices[1], OWN, PROMPT, 3)
    assert (again.stats.reused, again.listener.tokens) == (SHARED, device(D).answer(3, PROMPT))
    assert turn(devices[2], OWN, PROMPT).stats.reused == len(PROMPT) - 1
    assert turn(devices[2], OTHER, PROMPT).stats.reused == SHARED
