"""Qwen4's residual streams and n-gram convolution, where a group divides them by token."""

from functools import partial

import numpy as np
import pytest

from coeld.engine.core.request import Scoring
from coeld.engine.model.batch import Pruning
from coeld.engine.parallel import pass_inputs
from coeld.engine.parallel.micro_batches import halves
from coeld.engine.serving.bench.measure import TokenCollector, finish, logits_of
from coeld.store.store import Store
from lab.engines.layouts import Span
from lab.engines.span_devices import HIGH, LOW, A, B, C, D, Device, drain, gathered, routed
from lab.models.tiny_hybrids import golden_tokens
from tests.harness.logits import Recording, log_softmax

TOKENS = golden_tokens().tolist()


@pytest.fixture(scope="module")
def store(stores) -> Store:
    return stores("qwen4_moe")


@pytest.fixture
def device(store, start):
    return partial(start, store.manifest("tiny"), store)


def is_exact(request, alone: Device) -> bool:
    rows = range(len(request.prompt) - 1, len(request.tokens) - 1)
    return np.array_equal(request.sampler.logits, logits_of(alone.model, request.tokens[:-1], rows))


@pytest.mark.parametrize("works", [(1, 5, 2), (21, 1, 1)])
def test_no_bit_depends_on_which_rank_has_which_tokens(device, works) -> None:
    """Ranks' shares begin within prompts, and are shorter than the convolution or empty."""
    leader, alone = gathered([device(node) for node in (A, B, C)], works)[0], device(D)
    requests = [leader.ask(2, TOKENS[:17], sampler=Recording())]
    requests += [
        leader.submit(3, TOKENS[n : 2 * n], sampler=Recording()) for n in (1, 18, 2, 8, 75)
    ]
    leader.finish()
    assert all(is_exact(request, alone) for request in requests)
    assert {*leader.calls()} == {B, C}


@pytest.mark.parametrize(
    "route",
    [
        [Span((A, B), 0, 1), Span((B, C), 1, 3)],
        [Span(B, 0, 1), Span((A, B, C), 1, 2), Span(C, 2, 3)],
    ],
)
def test_groups_in_a_pipeline_pass_on_all_streams(device, route) -> None:
    asked = routed([device(node) for node in (A, B, C)], route)[0]
    both = (logits_of(each.model, TOKENS[:100], range(70, 100)) for each in (asked, device(D)))
    assert np.array_equal(*both)


def test_a_rank_that_joins_gets_what_the_convolution_needs_without_a_prefill(device) -> None:
    devices = [device(A, LOW), device(B, HIGH), device(C, HIGH)]
    leader, lost, _spare = routed(devices, [Span((A, B), 0, 3)])
    request = leader.until(leader.submit(12, TOKENS[:125], sampler=Recording()), 6)
    drain(*devices)
    lost.close()
    leader.finish()
    assert {*leader.calls()} == {B, C}
    assert request.stats.computed_tokens < 125 + 11 + 8
    assert is_exact(request, device(D))


def test_a_prompt_sends_as_many_numbers_as_all_reduces_would(device) -> None:
    leader, tokens = gathered([device(node) for node in (A, B, C, D)])[0], 60
    request, shape = leader.ask(1, TOKENS[:tokens]), leader.model.manifest.shape
    all_reduces = 2 * shape.layers - 1  # the last block has only the last token
    values = all_reduces * tokens * shape.hidden * 3  # sent and received, twice three quarters
    assert request.stats.prefill_usage.values == pytest.approx(values, rel=0.1)


def test_the_input_of_the_head_gives_the_logits(device, store) -> None:
    """The embeddings of a chat model are made of it."""
    model, hidden = device(A).model, []
    finish(model, Scoring("r", TOKENS[:20], 0, TokenCollector(), take=hidden.append, logits=False))
    stored = store.tensors(model.manifest.head)
    head = (stored["head.w"] - np.float32(128)) * stored["head.s"][..., None]
    found = model.runner.head_input(np.vstack(hidden)) @ head.reshape(len(head), -1).T
    np.testing.assert_allclose(found, logits_of(model, TOKENS[:20], range(20)), atol=1e-2)


@pytest.mark.parametrize(
    ("first", "pruning"),
    [(140, None), (299, Pruning(0, 150, bytes(2))), (0, Pruning(150, 300, bytes(2)))],
)
def test_two_micro_batches_give_the_same_bits(device, monkeypatch, first, pruning) -> None:
    """They need equally many turns, also if one has few outputs or skips its experts."""
    splits, found = [], ([], [])
    monkeypatch.setattr(
        pass_inputs, "halves", lambda segment: splits.append(segment) or halves(segment)
    )
    leader = gathered([device(node) for node in (A, B, C)])[0]
    monkeypatch.setattr(leader.scheduler, "_chunk_tokens", lambda _pipeline: 512)
    for asked, rows in zip((leader, device(D)), found, strict=True):
        fields = {"take": rows.append, "logits": False, "first": first, "pruning": pruning}
        finish(asked.model, Scoring("r", TOKENS[:300], 0, TokenCollector(), **fields))
    assert np.array_equal(*map(np.vstack, found))
    assert splits


def test_a_kl_budget_saves_bytes_and_keeps_the_logits_close(device) -> None:
    """Budgets are calibrated on a trained model. The tiny Qwen3.6 loses 0.08 here."""
    leader, found = gathered([device(node) for node in (A, B, C)])[0], {0.0: [], 0.02: []}
    requests = [
        Scoring("r", TOKENS[:60], 0, TokenCollector(), take=rows.append, kl_budget=budget)
        for budget, rows in found.items()
    ]
    for request in requests:
        finish(leader.model, request)
    exact, lossy = (log_softmax(np.vstack(rows)) for rows in found.values())
    assert 0 < (np.exp(exact) * (exact - lossy)).sum(1).mean() < 0.08
    assert (
        requests[1].stats.prefill_usage.sent_bytes
        < 0.9 * requests[0].stats.prefill_usage.sent_bytes
    )
