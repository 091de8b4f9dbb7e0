"""What a rank's pages take is what was planned, also with the 16 KB pages of a Raspberry Pi 5."""

import subprocess
import sys
from itertools import pairwise

import numpy as np
import pytest

from coeld.engine.model.kv_cache.checkpoints import cache_for
from coeld.engine.model.kv_cache.page import Page
from coeld.engine.model.kv_cache.page_format import PageFormat, Share, page_mask, shard_set
from coeld.sizing.context import PAGE_TOKENS, cache_share
from coeld.sizing.shares import borders, shard_carriers
from lab.daemons.driver import ROOT
from tests.harness.kv_pages import MODELS, manifest_of, use_os_page

KEYS = list(range(PAGE_TOKENS))


def ranks_of(demand, works: list[int], layers: range):
    """Yield the lots and the shards of each rank of a group."""
    for first, stop in pairwise(borders(demand.experts, works)):
        lots = sum(((1 << stop) - (1 << first)) << layer * demand.experts for layer in layers)
        shards = np.zeros((demand.layers, demand.shards), np.bool_)
        for layer in layers:
            cache = demand.caches[layer]
            each = np.array(shard_carriers(layer, demand.experts, cache.shards, cache.carriers))
            shards[layer, : cache.shards] = ((first <= each) & (each < stop)).any(axis=1)
        yield lots, shards


@pytest.mark.parametrize("bits", [8, 16])
@pytest.mark.parametrize("name", MODELS)
def test_the_plan_counts_what_each_rank_takes_with_16_kb_pages(monkeypatch, name, bits) -> None:
    use_os_page(monkeypatch, 16_384)
    manifest = manifest_of(name)
    demand, fmt = manifest.demand, PageFormat(manifest, bits)
    everything, stage = range(demand.layers), range(5, 17)
    for works, layers in ([1] * 4, everything), ([5, 7, 3], everything), ([1, 1], stage):
        for lots, shards in ranks_of(demand, works, layers):
            share, planned = fmt.share(shards), cache_share(demand, lots)
            taken = 16_384 * (share.kv | share.state * bool(fmt.window)).bit_count()
            counted = planned._replace(kv_bits=bits).bytes(PAGE_TOKENS) - planned.state
            counted -= PAGE_TOKENS * planned.per_position
            assert taken <= counted <= 1.02 * taken + 16_384, f"{works=}"


def test_8_bits_halve_the_cache_of_qwen_on_four_pi_5(monkeypatch) -> None:
    use_os_page(monkeypatch, 16_384)
    manifest, taken = manifest_of("Qwen3-30B-A3B"), {}
    _lots, shards = [*ranks_of(manifest.demand, [1] * 4, range(48))][1]
    for bits in (8, 16):
        kv = cache_for(manifest)
        kv.extend(kv.open(1, kv.formats[bits].share(shards), [], False), 0, KEYS * 2)
        taken[bits] = kv.bytes
    assert taken == {8: 2 * 51 * 16_384, 16: 2 * 97 * 16_384}


@pytest.mark.parametrize("name", MODELS)
def test_shards_never_overlap_and_masks_cover_them_in_any_order(name) -> None:
    fmt = PageFormat(manifest_of(name), 8)
    for seed in range(3):
        creator, other = np.random.default_rng(seed).random((2, *fmt.shards.shape)) < 0.3
        order = fmt.share(creator).order
        share = fmt.share(other).within(order)
        regions = (
            (~fmt.stateful, fmt.blocks, fmt.states, share.kv),
            (fmt.stateful, fmt.states, fmt.saved, share.state),
        )
        for layers, at, stop, mask in regions:
            covered, members = page_mask(0, fmt.blocks), fmt.shards & layers[:, None]
            places = order.offsets[members] + at, fmt.shard_bytes[members], other[members]
            for start, size, computed in sorted(zip(*(p.tolist() for p in places), strict=True)):
                assert start == at, f"{seed=}"
                covered, at = covered | page_mask(start, size) * computed, at + size
            assert (at <= stop, mask) == (True, covered), f"{seed=}"


def shard_of(page: Page, layer: int, shard: int) -> np.ndarray:
    start = page.format.blocks + page.order.offsets[layer, shard]
    return page.memory.reshape(-1)[start : start + page.format.shard_bytes[layer, shard]]


@pytest.mark.parametrize("name", MODELS[:3])
def test_older_pages_stay_compact_when_the_layout_changes(monkeypatch, name) -> None:
    use_os_page(monkeypatch, 16_384)
    manifest = manifest_of(name)
    fmt, layers = PageFormat(manifest, 8), range(manifest.demand.layers)

    def shares(works: list[int], stage: range) -> list[Share]:
        return [fmt.share(own) for _, own in ranks_of(manifest.demand, works, stage)]

    fewer_ranks = zip(shares([1] * 4, layers)[1:], shares([1] * 3, layers), strict=True)
    longer_stage = *shares([1], range(5, 11)), *shares([1], range(3, 20))
    joined = *shares([1], layers), shares([1, 1], layers)[1]
    for before, after in (*fewer_ranks, longer_stage, joined):
        older = after.within(before.order)
        assert older.kv.bit_count() <= after.kv.bit_count() + 3
        assert older.state.bit_count() <= after.state.bit_count() + 3


def test_a_rank_with_new_shards_keeps_them_in_an_older_page_and_in_its_copy(monkeypatch) -> None:
    use_os_page(monkeypatch, 16_384)
    kv = cache_for(manifest := manifest_of("Qwen3-30B-A3B"))
    before, after = (
        kv.formats[8].share([*ranks_of(manifest.demand, works, range(48))][1][1])
        for works in ([1] * 4, [1] * 3)
    )
    kv.extend(table := kv.open(1, before, [], False), 0, KEYS)
    kv.release(table)
    kv.extend(table := kv.open(2, after, [], False), 0, KEYS)
    old, own = table.last, np.argwhere(after.shards).tolist()
    for layer, shard in own:
        shard_of(old, layer, shard)[:] = 4 * layer + shard
    kv._drop_unused(old, old.format.all_shards)
    kv.extend(table, 9, [1000])
    assert table.last is not old
    assert table.last.order.others == before.order.others
    assert all((shard_of(table.last, *at) == 4 * at[0] + at[1]).all() for at in own)


@pytest.mark.parametrize("os_page", [4096, 16_384])
def test_a_page_shrinks_to_its_former_size_after_each_takeover(monkeypatch, os_page) -> None:
    use_os_page(monkeypatch, os_page)
    kv = cache_for(manifest := manifest_of("Qwen3-30B-A3B"))
    fmt, (_, own) = kv.formats[8], next(ranks_of(manifest.demand, [1] * 4, range(48)))

    def compute(number: int, shards: np.ndarray) -> Page:
        kv.extend(table := kv.open(number, fmt.share(shards), [], False), 0, KEYS)
        (page := table.last).filled[:, :-1][shards] = PAGE_TOKENS
        kv.release(table)
        return page

    page, before = compute(0, own), kv.bytes
    for seed in range(1, 4):
        taken = (np.random.default_rng(seed).random(own.shape) < 0.2) & fmt.shards & ~own
        assert compute(seed, own | taken) is page
        assert kv.bytes > before
        kv._drop_unused(page, shard_set(taken))
        assert (kv.bytes, page.complete) == (before, shard_set(own)), f"{seed=}"


@pytest.mark.slow
def test_the_engine_passes_its_tests_with_16_kb_pages(tmp_path) -> None:
    main = "import mmap, sys, pytest; mmap.PAGESIZE = 16384; sys.exit(pytest.main(sys.argv[1:]))"
    files = "tests/unit/engine/model/kv_cache", "tests/golden/test_in_step.py"
    # That test reads the resident size, which the kernel counts in its real pages.
    options = "-q", f"--basetemp={tmp_path}", "-k", "not what_the_system_sees"
    subprocess.run([sys.executable, "-c", main, *options, *files], cwd=ROOT, check=True)
