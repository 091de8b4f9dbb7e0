"""Requests that take all the KV cache of a tensor-parallel group."""

from random import Random

import pytest

from coeld.engine.model.kv_cache import page_format
from coeld.errors import Overloaded
from lab.engines.span_devices import A, B, D, drain, gathered, random_tokens
from tests.harness.kv_pages import use_os_page
from tests.harness.tiny_stores import store_fixture

PROMPT, PAGES = random_tokens(Random(0), 420), 7
tiny_store = store_fixture("wide")


@pytest.fixture
def two(request, device, monkeypatch):
    """Each has memory for its own shards of PAGES pages, and no more. A parameter sets the least
    size of an OS page."""
    os_page = max(page_format.OS_PAGE, getattr(request, "param", 0))
    use_os_page(monkeypatch, os_page)
    devices = gathered([device(A), device(B)])
    devices[0].until(devices[0].submit(2), 1)
    for kv in (each.model.kv for each in devices):
        (table,) = kv._tables
        kv.limit_bytes = PAGES * table.share.kv.bit_count() * os_page
    devices[0].finish()
    return devices


def test_copies_give_way_to_the_longest_request_and_to_its_next_turn(two, device) -> None:
    first = two[0].ask(10, PROMPT, cache_prompt=True)
    assert first.listener.tokens == device(D).answer(10, PROMPT)
    drain(*two)
    second = two[0].ask(10, [*first.tokens, 5], cache_prompt=True)
    assert (second.generated, second.stats.reused) == (10, len(first.tokens) - 1)


def test_cached_prefixes_lose_their_copies_before_their_keys_and_values(two) -> None:
    prompts = [random_tokens(Random(seed), 120) for seed in range(3)]
    for prompt in prompts:
        two[0].ask(1, prompt, cache_prompt=True)
        drain(*two)
    assert [two[0].ask(1, each, cache_prompt=True).stats.reused for each in prompts] == [119] * 3


def test_shards_that_a_standby_has_computed_give_way_when_their_owner_is_back(two, device) -> None:
    expected = device(D).answer(10, PROMPT)
    gathered(two[:1])[0].ask(1, PROMPT[:190], cache_prompt=True)
    assert gathered(two)[0].ask(10, PROMPT, cache_prompt=True).listener.tokens == expected


@pytest.mark.parametrize("two", [4096, 16_384], indirect=True)
def test_a_context_that_no_longer_fits_ends_with_its_cause_and_a_shorter_one_goes_on(two, device):
    long, errors = two[0].submit(50, PROMPT[:300]), []
    long.listener.failed = lambda _request, error: errors.append(error)
    two[0].scheduler.patience_s = 0.2
    short = two[0].until(two[0].submit(40), 5)
    two[0].until(long, 1)
    computed = long.stats.computed_tokens
    gathered(two[:1])[0].finish()
    assert [*map(type, errors)] == [Overloaded]
    assert "A device has left, and the others have no memory for 30" in str(errors[0])
    assert long.stats.computed_tokens == computed, "it does not prefill in vain"
    assert short.listener.tokens == device(D).answer(40)
