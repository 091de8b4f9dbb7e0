"""Qwen4 beyond its indexer's budget: on several devices, from the prefix cache, after a failure."""

from functools import cache

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.engine.serving.bench.measure import logits_of
from coeld.store.store import Store
from lab.engines.layouts import Span
from lab.engines.span_devices import CHAIN, A, B, C, D, Device, drain, gathered, routed
from lab.models.hybrid_gguf import GOLDEN
from lab.models.tiny_hybrids import ROWS, golden_tokens, write_hybrid
from lab.models.tiny_vision import write_seeing
from tests.harness.logits import Recording, difference
from tests.harness.vision import FLOAT32, add, prompt_of

TOKENS = golden_tokens().tolist()
SLOW = pytest.mark.slow
ROUTES = {"three ranks": (), "three stages": CHAIN, "a remote group": (Span((B, C), 0, 3),)}


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    """`long` has the real budget of 2,048 tokens, and `seeing` one of 64."""

    @cache
    def store(kind: str) -> Store:
        made, folder = Store(tmp_path_factory.mktemp("store")), tmp_path_factory.mktemp(kind)
        if kind == "long":
            add(made, write_hybrid(folder, "qwen4"), *FLOAT32)
        else:
            add(made, write_seeing(folder, "qwen4_moe"))
        return made

    return store


@pytest.fixture
def device(start):
    return lambda store, node, **options: start(store.manifest("tiny"), store, node, **options)


def arranged(devices: list[Device], way: str) -> list[Device]:
    return routed(devices, ROUTES[way]) if ROUTES[way] else gathered(devices)


@SLOW
def test_dense_attention_would_miss_the_golden_logits_beyond_2051_tokens(stores, start) -> None:
    manifest = (store := stores("long")).manifest("tiny")
    first, sparse, last = manifest.shape.mixers
    mixers = first, replace(sparse, indexer=None), last
    dense = start(replace(manifest, shape=replace(manifest.shape, mixers=mixers)), store, A)
    found, expected = logits_of(dense.model, TOKENS, ROWS.tolist()), np.load(GOLDEN / "qwen4.npz")
    within = ROWS < 2051
    assert difference(found[within], expected["logits"][within]) < 1e-4
    assert difference(found[~within], expected["logits"][~within]) > 1e-3


@SLOW
@pytest.mark.parametrize("way", ["three ranks", "three stages"])
def test_three_devices_give_the_golden_logits_also_after_a_failure(stores, device, way) -> None:
    asked, lost, _ = arranged([device(stores("long"), node) for node in (A, B, C)], way)
    found = logits_of(asked.model, TOKENS, ROWS.tolist())
    assert difference(found, np.load(GOLDEN / "qwen4.npz")["logits"]) < 1e-4

    request = asked.until(asked.submit(12, TOKENS, sampler=Recording()), 3)
    lost.server.close()
    asked.finish()
    assert {*asked.failed} == {B}
    rows = [*ROWS.tolist(), *range(len(TOKENS) - 1, len(request.tokens) - 1)]
    alone = logits_of(device(stores("long"), D).model, request.tokens[:-1], rows)
    assert np.array_equal([*found, *request.sampler.logits], alone)


@pytest.mark.parametrize(
    "way", ["three ranks", *(pytest.param(w, marks=SLOW) for w in [*ROUTES][1:])]
)
def test_images_give_the_same_logits_after_a_failure(stores, device, way) -> None:
    """The copies include the index keys, which depend on the images' positions."""
    alone, *devices = (device(stores("seeing"), node, kv_bits=8) for node in (D, A, B, C))
    asked, lost, _ = arranged(devices, way)
    requests = []
    for each in alone, asked:
        prompt = prompt_of(each.model)
        request = each.submit(12, prompt.tokens, images=prompt.images, sampler=Recording())
        requests.append(each.until(request, 6))
    drain(*devices)
    lost.server.close()
    alone.finish()
    asked.finish()
    assert {*asked.failed} == {B}
    assert np.array_equal(*(each.sampler.logits for each in requests))
    again = requests[1].stats.computed_tokens - requests[0].stats.computed_tokens
    assert again < 64 < len(prompt.tokens)


@pytest.mark.parametrize("kv_bits", [8, 16])
def test_a_cached_prefix_may_end_at_any_token_of_a_block(stores, device, kv_bits) -> None:
    asked = device(stores("seeing"), A, kv_bits=kv_bits)
    asked.ask(1, TOKENS[:150], cache_prompt=True)
    for shared in range(144, 148):
        prompt = TOKENS[:shared] + TOKENS[300:320]
        request = asked.ask(1, prompt, cache_prompt=True, sampler=Recording())
        assert request.stats.reused == shared
        assert np.array_equal(request.sampler.logits, logits_of(asked.model, prompt, [shared + 19]))
