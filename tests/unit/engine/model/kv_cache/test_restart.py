"""Prompts survive a restart, with every kind of layer and in every layout."""

from random import Random

import pytest

from coeld.engine.model.kv_cache import disk_cache
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from lab.engines.span_devices import CHAIN, GROUP, A, B, C, random_tokens, routed
from tests.harness.cached_turns import turn
from tests.harness.kv_pages import all_counted
from tests.harness.tiny_stores import CACHE_FAMILIES, store_fixture

tiny_store = store_fixture(*CACHE_FAMILIES)
FULL = 4 * PAGE_TOKENS
PROMPT, OTHER = (random_tokens(Random(seed), FULL + 20) for seed in range(2))


def test_a_prompt_that_was_sent_once_survives_a_restart(restart, exact) -> None:
    turn(restart(), PROMPT)
    request = turn(asked := restart(), PROMPT)
    assert (request.stats.reused, exact(request)) == (FULL, True)
    assert all_counted(asked.model.kv)


@pytest.mark.parametrize("after", [GROUP, CHAIN], ids=["same", "changed"])
def test_it_survives_in_a_group_whatever_the_next_layout(restart, exact, after) -> None:
    turn(routed([*map(restart, (A, B, C))], GROUP)[0], PROMPT)
    request = turn(routed([*map(restart, (A, B, C))], after)[1], PROMPT)
    assert (request.stats.reused, exact(request)) == (FULL, True)


def test_a_checkpoint_close_behind_a_saved_one_is_not_written(restart, monkeypatch):
    monkeypatch.setattr(disk_cache, "CHECKPOINT_BITS", 2)
    asked, longer = restart(), PROMPT + OTHER[: 2 * PAGE_TOKENS]
    turn(asked, longer[:-PAGE_TOKENS])
    turn(asked, longer)
    pages = 5 if asked.model.manifest.state_bytes else 6
    assert turn(restart(), longer).stats.reused == pages * PAGE_TOKENS
