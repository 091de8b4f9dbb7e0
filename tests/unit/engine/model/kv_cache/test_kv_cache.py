"""The page tree against a plain oracle: every token's slot holds a hash of its whole prefix."""

import gc
from random import Random

import pytest

from coeld.engine.model.batch import PRIVATE
from coeld.engine.model.kv_cache import kv_cache
from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS, KVCache
from coeld.engine.model.kv_cache.page_format import OS_PAGE
from coeld.errors import CacheFull
from coeld.host.heap import give_memory_back, resident_bytes
from tests.harness.kv_pages import pages_below, share_of, slots, write
from tests.harness.seeds import seeds


def holds(table, keys: list[int]) -> bool:
    found = [slots(table.pages[at // PAGE_TOKENS])[at % PAGE_TOKENS] for at in range(table.length)]
    return found == [hash(tuple(keys[: at + 1])) for at in range(table.length)]


@pytest.mark.parametrize("seed", seeds(range(30), quick=4))
def test_a_sequence_always_finds_its_own_prefix_and_every_byte_is_counted(tiny, seed) -> None:
    rng, kv, live, history = Random(seed), KVCache(tiny), {}, [[]]
    share = share_of(kv, tiny)
    kv.limit_bytes = rng.choice((6, 12, 1000)) * share.kv.bit_count() * OS_PAGE
    for number in range(120):
        if len(live) < 4 and rng.random() < 0.4:
            keys = rng.choice(history)[: rng.randrange(200)]
            table = kv.open(number, share, keys, False)
            live[table] = keys[: table.length]
        elif live and rng.random() < 0.8:
            table = rng.choice([*live])
            position = max(0, table.length - rng.choice((0, 0, 0, 3, 70)))
            keys = live[table][:position] + rng.choices((1, 2), (9, 1), k=rng.choice((1, 5, 70)))
            try:
                write(kv, table, keys, position)
                live[table] = keys
                history.append(keys)
            except CacheFull:
                kv.release(table)
                del live[table]
        elif live:
            kv.release(live.popitem()[0], ended=True)
        assert all(holds(table, keys) for table, keys in live.items()), f"{seed=} {number=}"
        pages = [page for root in kv._roots.values() for page in pages_below(root)]
        assert kv.bytes == sum(page.bytes for page in pages) <= kv.limit_bytes
        assert {*kv._unpinned} == {page for page in pages if not page.users}


def test_counted_bytes_are_what_the_system_sees(tiny) -> None:
    gc.collect()
    give_memory_back()
    kv, before = KVCache(tiny), resident_bytes()
    table = kv.open(1, share_of(kv, tiny, slice(1)), [], False)
    kv.extend(table, 0, [1] * 2000 * PAGE_TOKENS)
    assert kv.bytes < 2000 * kv.formats[16].saved / 2, "only one layer of three"
    assert resident_bytes() - before == pytest.approx(kv.bytes, rel=0.25)


def test_private_pages_wait_for_their_request_but_not_for_ever(tiny, cache_clock) -> None:
    kv = KVCache(tiny, cache_clock)
    for number, tag in enumerate((0, PRIVATE)):
        write(kv, table := kv.open(number, share_of(kv, tiny), [], False), [tag | 1] * 100, 0)
        kv.release(table)
    both = kv.bytes
    kv.expire()
    assert kv.bytes == both
    cache_clock.advance(kv_cache.ORPHAN_S)
    kv.expire()
    assert kv.bytes == both / 2
