"""The engine on a tiny model: however a pass is divided, the logits have the same bits."""

import weakref

import numpy as np
import pytest

from coeld.engine.core.request import Request
from coeld.engine.model import runner
from coeld.engine.model.batch import Batch, Opening, Segment, Usage
from coeld.engine.model.experts import ExpertSet
from coeld.engine.parallel.rank import Rank
from coeld.engine.serving.bench.measure import TokenCollector, finish, logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.ids import Lot
from tests.harness.experts import summed
from tests.reference import gguf_numpy

TOKENS = [int(t) for t in np.random.default_rng(1).integers(3, 260, 40)]


@pytest.fixture
def whole(tiny, tiny_store) -> OpenModel:
    model = OpenModel(tiny, tiny_store)
    model.hold_everything()
    return model


def close(a, b, tolerance) -> bool:
    return float(np.abs(a - b).max()) <= tolerance * float(np.abs(b).max())


def test_one_graph_agrees_with_plain_numpy(whole, tiny_gguf) -> None:
    expected = gguf_numpy.load(tiny_gguf).logits(TOKENS)
    found = logits_of(whole, TOKENS, range(len(TOKENS)))
    error = np.linalg.norm(found - expected) / np.linalg.norm(expected)
    assert error < 0.06, error  # int8 activations on random weights


@pytest.mark.parametrize("sizes", [(1,) * 40, (7, 1, 1, 20, 11), (39, 1), (16, 24)])
def test_any_chunks_of_a_prompt_end_in_the_same_logits(whole, sizes) -> None:
    expected = logits_of(whole, TOKENS, [39])
    rank, at = Rank(whole.local, range(3), None, False), 0
    rank.open(Opening([(1, [])], whole.scheduler.kv_bits))
    for size in sizes:
        logits = rank.forward(Batch([Segment(1, at, TOKENS[at : at + size], 1)]), None, Usage())
        at += size
    assert np.array_equal(logits, expected)


def test_layers_one_by_one_give_the_same_bits_and_their_graphs_do_not_pile_up(
    tiny, tiny_store, monkeypatch
) -> None:
    monkeypatch.setattr(runner, "GRAPHS_MAX", 2)
    model = OpenModel(tiny, tiny_store)
    model.hold_everything()
    hidden, batch = None, Batch([Segment(1, 0, TOKENS[:40], 40)])
    for layer in range(3):
        rank = Rank(model.local, range(layer, layer + 1), None, False)
        rank.open(Opening([(1, [])], model.scheduler.kv_bits))
        hidden = rank.forward(batch, hidden, Usage())
    assert np.array_equal(hidden, logits_of(model, TOKENS, range(40)))
    assert model.runner._layers.cache_info().currsize == 2


def answers(model: OpenModel, *prompts: list[int]) -> list[list[int]]:
    requests = [Request(f"r{at}", each, 12, TokenCollector()) for at, each in enumerate(prompts)]
    finish(model, *requests)
    return [request.listener.tokens for request in requests]


def test_two_requests_in_turn_do_not_disturb_each_other(whole) -> None:
    alone = answers(whole, TOKENS[:9]) + answers(whole, TOKENS[9:30])
    assert answers(whole, TOKENS[:9], TOKENS[9:30]) == alone


def test_an_answer_that_ended_leaves_no_kv_cache_behind(whole) -> None:
    request = Request("r", TOKENS[:9], 3, TokenCollector())
    whole.scheduler.submit(request)
    whole.scheduler.turn()
    keys = weakref.ref(next(iter(whole.kv._tables)).last.mapping)
    finish(whole)
    assert keys() is None


def test_lots_that_go_and_come_back_in_mid_answer_change_nothing_but_the_plan(whole) -> None:
    (expected,) = answers(whole, TOKENS[:9])
    found = TokenCollector()
    whole.scheduler.submit(Request("r", TOKENS[:9], 12, found))
    for _ in range(5):
        whole.scheduler.turn()
    whole.experts.drop(whole.experts.lots)
    assert whole.plan == "1 graph, 3 cuts"
    whole.hold_everything()
    assert whole.plan == "1 graph, 0 cuts"
    finish(whole)
    assert found.tokens == expected


def test_any_subset_of_resident_experts_can_be_summed(tiny, tiny_store) -> None:
    rng = np.random.default_rng(0)
    experts = ExpertSet(tiny, tiny_store)
    experts.load([Lot(1, expert) for expert in (0, 2, 3, 7)])
    x = rng.standard_normal((5, tiny.shape.hidden)).astype(np.float32)
    parts = {expert: summed(experts, 1, [expert], x) for expert in (0, 2, 3, 7)}
    for subset in ([0, 2], [7, 3], [0, 2, 3, 7], [7]):
        expected = sum(parts[expert] for expert in subset)
        assert close(summed(experts, 1, subset, x), expected, 1e-6)


def test_dropped_experts_are_gone_and_kept_ones_still_run(tiny, tiny_store) -> None:
    experts = ExpertSet(tiny, tiny_store)
    experts.load([Lot(0, 0), Lot(0, 1), Lot(2, 5)])
    x = np.ones((1, tiny.shape.hidden), np.float32)
    kept = summed(experts, 0, [1], x)
    experts.drop([Lot(0, 0), Lot(2, 5)])
    assert experts.lots == {Lot(0, 1)}
    assert np.array_equal(summed(experts, 0, [1], x), kept)
    assert experts.held.bits == 0b10


def test_a_prefix_cache_gives_way_only_to_requests_of_other_models(
    whole, tiny, tiny_store, monkeypatch
) -> None:
    def begin(model: OpenModel) -> Rank:
        rank = Rank(model.local, range(3), None, False)
        rank.open(Opening([(1, [])], model.scheduler.kv_bits))
        rank.forward(Batch([Segment(1, 0, TOKENS, 1)]), None, Usage())
        return rank

    (other := OpenModel(tiny, tiny_store)).hold_everything()
    caches, own = [whole.kv, other.kv], begin(whole)
    whole.kv.limit_bytes = cached_bytes = whole.kv.bytes
    monkeypatch.setattr(whole, "measure_memory", own.close)  # its request ends just then
    whole.maintain(caches)
    assert (whole.kv.pinned_bytes(), whole.kv.bytes) == (0, cached_bytes)
    begin(other)
    whole.maintain(caches)
    assert whole.kv.bytes == 0
