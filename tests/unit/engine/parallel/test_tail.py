"""Layers that share a KV cache, and per-layer embeddings: the same bits however they run."""

from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from random import Random

import numpy as np
import pytest

from coeld.engine.model.kv_cache.kv_cache import PAGE_TOKENS
from coeld.engine.parallel.rank import Rank
from coeld.engine.serving.bench.measure import logits_of
from coeld.errors import PeerRefused
from coeld.store.store import Store
from coeld.wire.layout import Block
from lab.engines.layouts import Span, lots_of
from lab.engines.row_codecs import measured, predictions, shared_out
from lab.engines.span_devices import A, B, C, D, Device, drain, gathered, random_tokens, routed
from lab.models.tiny_edge import LAYERS, TAIL_START
from lab.models.tiny_vision import write_seeing
from tests.harness import vision
from tests.harness.cached_turns import begin, check_rejected_drafts, turn
from tests.harness.tiny_stores import store_fixture

PROMPT = random_tokens(Random(0), 300)
ROUTES = {
    "group": [Span((A, B, C), 0, LAYERS)],
    "pipeline": [Span(A, 0, 1), Span(B, 1, 2), Span(C, 2, LAYERS)],
    "remote group": [Span(A, 0, 2), Span((B, C), 2, LAYERS)],
}
tiny_store = store_fixture("gemma4_edge")


@pytest.fixture
def device(device, tiny):
    return partial(device, lots=tiny.demand().lots())


@pytest.mark.parametrize("kv_bits", [8, 16])
def test_a_prompt_skips_the_tail_and_gives_the_same_bits(device, monkeypatch, kv_bits) -> None:
    asked, rows = device(A, kv_bits=kv_bits), Counter()
    forward = asked.model.runner.forward

    def counting(layers, x, *rest):
        rows[layers] += len(x)
        return forward(layers, x, *rest)

    every = logits_of(asked.model, PROMPT, range(len(PROMPT)))
    monkeypatch.setattr(asked.model.runner, "forward", counting)
    asked.scheduler._chunk_tokens = lambda _pipeline: 128
    assert np.array_equal(turn(asked, PROMPT, 1).sampler.logits, every[-1:])
    assert rows == {range(TAIL_START): len(PROMPT), range(TAIL_START, LAYERS): 1}


def test_the_tail_reads_an_8_bit_cache_with_the_factors_of_its_sources(device) -> None:
    found, wanted = (logits_of(device(A, kv_bits=n).model, PROMPT[:40], range(40)) for n in (8, 16))
    assert 0 < (found - wanted).std() < 0.03 * wanted.std()


def test_an_answer_shares_its_batches_with_chunks_that_have_no_outputs(device, exact) -> None:
    asked = gathered([device(A), device(B)])[0]
    asked.scheduler._chunk_tokens = lambda _pipeline: 64
    requests = asked.until(begin(asked, PROMPT[:9], 8), 1), begin(asked, PROMPT[9:], 2)
    asked.finish()
    assert all(map(exact, requests))


@pytest.mark.parametrize("border", [4, 11, 25, 46])
def test_ranks_may_own_different_experts_in_the_tail_and_its_sources(device, exact, border) -> None:
    blocks = Block(A, 0, LAYERS, 0, border), Block(B, 0, LAYERS, border, 8 * LAYERS)
    asked = gathered([device(block.device, lots=lots_of(block, 8)) for block in blocks])[0]
    assert exact(turn(asked, PROMPT[:30], 3))


@pytest.mark.parametrize("way", ROUTES)
def test_a_lost_device_costs_only_the_tokens_after_the_last_page(device, exact, way) -> None:
    devices = routed([device(node) for node in (A, B, C)], ROUTES[way])
    request = devices[0].until(begin(devices[0], PROMPT, 8), 4)
    drain(*devices)
    devices[2].close()
    devices[0].finish()
    assert request.stats.computed_tokens == 300 + 7 + 303 % PAGE_TOKENS
    assert exact(request)


def test_drafts_and_the_next_turn_are_exact(device, exact) -> None:
    check_rejected_drafts(gathered([device(A), device(B)]), exact, PROMPT[:70])


@pytest.mark.parametrize("layers", [range(3), range(3, LAYERS), range(2, 5)])
def test_a_stage_that_parts_the_tail_from_its_sources_is_refused(device, layers) -> None:
    with pytest.raises(PeerRefused, match="share a KV cache"):
        Rank(device(A).model.local, layers, None, guest=True)


def test_a_group_keeps_a_kl_budget(device, tiny_store) -> None:
    exact = predictions(device(D).model, PROMPT)[0]
    with shared_out(tiny_store, "tensor", "tiny") as model:
        found = measured(model, PROMPT, exact, budget=0.03)
    assert 0 < found.kl <= 0.03


def test_every_stage_gets_the_embeddings_of_images(tmp_path) -> None:
    vision.add(store := Store(tmp_path / "store"), write_seeing(tmp_path / "m", "gemma4_edge"))
    manifest = store.manifest("tiny")
    with ExitStack() as stack:
        made = (Device(manifest, store, node, manifest.demand().lots()) for node in (A, B, C))
        devices = [stack.enter_context(closing(each)) for each in made]
        alone = vision.logits_of(devices[0].model)
        routed(devices, ROUTES["remote group"])
        assert np.array_equal(vision.logits_of(devices[0].model), alone)
        assert devices[0].calls()
