"""Prompts survive a restart, with every kind of layer and in every layout."""

import pytest

from coeld.engine.model.kv_cache import disk_cache
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from lab.engines.span_devices import CHAIN, A, B, C, routed
from tests.unit.engine.model.kv_cache import test_disk_cache
from tests.unit.engine.model.kv_cache.test_checkpoints import all_counted, turn
from tests.unit.engine.model.kv_cache.test_disk_cache import FULL, OTHER, PROMPT
from tests.unit.engine.parallel.kv_copies import test_copier
from tests.unit.engine.parallel.kv_copies.test_copier import GROUP

tiny_store, tiny, exact = test_copier.tiny_store, test_copier.tiny, test_copier.exact
restart = test_disk_cache.restart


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
