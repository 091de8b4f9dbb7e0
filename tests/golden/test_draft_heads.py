"""MTP heads: the logits of llama.cpp, and the same drafts and text wherever the model runs."""

from functools import partial
from itertools import count, pairwise
from pathlib import Path
from random import Random

import gguf
import numpy as np
import pytest
from msgspec.structs import replace
from tokenizers import Tokenizer

from coeld.engine.core import drafter
from coeld.engine.core.request import Request, Scoring
from coeld.engine.core.sampler import Likely, Sampler, Sampling
from coeld.engine.model.batch import DRAFT_CANDIDATES, DraftStep
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.text.masks import Mask, Masking
from coeld.errors import PeerError
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.layout import shares
from lab.engines.layouts import Span
from lab.engines.span_devices import CHAIN, A, B, C, D, Device, gathered, routed
from lab.models.draft_heads import (
    CHAINED,
    CYCLE,
    GOLDEN,
    LENGTH,
    ROWS,
    WITH_HEADS,
    Rigged,
    write_predictable,
)
from lab.models.hybrid_gguf import converted
from lab.models.tiny_files import write_gguf
from lab.models.tiny_hybrids import golden_tokens, write_hybrid

TOKENS = golden_tokens().tolist()
PROMPT = TOKENS[:150]
FLOAT32 = "--bits", "32", "--trunk-bits", "32"
SLOW = pytest.mark.slow
ROUTES = {
    "alone": (),
    "three ranks": (Span((A, B, C), 0, 3),),
    "three stages": CHAIN,
    "a group last": (Span(B, 0, 1), Span((A, C), 1, 3)),
    "a remote group last": (Span(A, 0, 1), Span((B, C), 1, 3)),
}
REMOTE = "three stages", "a remote group last"


def installed(root: Path, source: Path, *options: str) -> Store:
    assert main(["model", "add", str(source), "--name", "m", "--store", str(root), *options]) == 0
    return Store(root)


def head_logits(store: Store) -> np.ndarray:
    """As goldens_draft_heads.c computes them."""
    model, found = OpenModel(store.manifest("m"), store), []
    model.hold_everything()
    model.draft_head.assigned = model.demand.last_layer(model.demand.all_lots)
    model.load_draft_head()
    finish(
        model, Scoring("r", TOKENS[:LENGTH], 0, TokenCollector(), take=found.append, logits=False)
    )
    layer, pipeline, hidden = model.draft_head.layer, model.scheduler.pipeline, np.vstack(found)
    assert pipeline.open_draft_head(layer.digest)
    out = {}
    for first, stop in pairwise((0, *(row + 1 for row in ROWS))):
        chained = stop >= LENGTH - CHAINED
        read = out[first].hidden if chained else hidden[first:stop]
        step = DraftStep(first, model.demand.vocab)
        pipeline.draft(step, layer.inputs(TOKENS[: stop - first], read, chained))  # as if rejected
        out[stop] = pipeline.draft(step, layer.inputs(TOKENS[first + 1 : stop + 1], read, chained))
    return np.vstack([each.logits for each in out.values()])


def difference(name: str, found: np.ndarray) -> float:
    expected = np.load(GOLDEN)[name][: len(found)]
    return float(np.abs(found - expected).max() / np.abs(expected).max())


@pytest.mark.parametrize("kind", ["folder", pytest.param("gguf", marks=SLOW)])
@pytest.mark.parametrize("name", WITH_HEADS)
def test_float32_logits_are_those_of_llama_cpp(tmp_path, name, kind) -> None:
    folder = kind == "folder"
    source = (
        write_hybrid(tmp_path / "m", name)
        if folder
        else write_gguf(tmp_path / "m.gguf", converted(name))
    )
    store = installed(tmp_path / "store", source, *FLOAT32)
    print(worst := difference(name, head_logits(store)))
    assert worst < 1e-4


@pytest.fixture(scope="module", params=["qwen3_5_moe", pytest.param("qwen4_moe", marks=SLOW)])
def name(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def store(tmp_path_factory, name) -> Store:
    root, kind = tmp_path_factory.mktemp("heads"), gguf.GGMLQuantizationType.Q8_0
    return installed(root / "store", write_gguf(root / "m.gguf", converted(name), kind))


def test_a_quantized_head_stays_close(store, name) -> None:
    """Beyond an indexer's budget, rounding can swap one of a tiny model's few selected blocks."""
    head = store.manifest("m").draft_head
    assert head.trunk.tiled
    indexer = head.shape.mixer(0).indexer
    rows = sum(not indexer or row <= indexer.budget for row in ROWS)
    print(worst := difference(name, head_logits(store)[:rows]))
    assert worst < 0.05


@pytest.fixture
def devices(start):
    """Makes A, B, C and D on a store."""
    return lambda store: [start(store.manifest("m"), store, node) for node in (A, B, C, D)]


def assign(devices: list[Device], **changes) -> Device:
    """Give each device its share of the head, as its agent would, and return the first. Its passes
    count as equally long and the head as fast, whatever the machine's load."""
    for each in devices:
        model, table = each.model, replace(each.model.board.table, **changes)
        layout, demand = table.layout, model.demand
        own = shares(layout.blocks(table.absent), demand.experts).get(each.node, 0)
        last = demand.last_layer(demand.all_lots if each.node in layout.replicas else own)
        each.follow(replace(table, draft_head=last))
        model.draft_head.on_missing = model.load_draft_head
    scheduler = devices[0].scheduler
    scheduler.speculate, scheduler.times.record = True, lambda *_measured: None
    scheduler.times.token_s, scheduler.times.draft_cost = 1e3, 0.3
    return devices[0]


def rigged(devices: list[Device], text: list[int], rate: float) -> Device:
    asked = assign(devices)
    asked.scheduler.drafter = Rigged(asked.model.draft_head, rate, asked.model.board.clock)
    asked.scheduler.drafter.follow(text, range(len(PROMPT), len(text)))
    return asked


def sampler() -> Sampler:
    return Sampler(Sampling(0.8, top_k=2, seed=1, presence_penalty=50), PROMPT)


def test_ranks_hold_their_parts_of_the_head_and_give_the_logits_of_one_device(
    devices, store
) -> None:
    *group, alone = devices(store)
    vocab, found = alone.model.demand.vocab, []
    inputs = np.random.default_rng(0).normal(size=(70, alone.model.demand.residual_width))
    for some in routed([alone]), gathered(group, works=(1, 2, 3)):
        asked = assign(some)
        asked.ask(1)
        pipeline = asked.scheduler.pipeline
        assert pipeline.open_draft_head(asked.model.draft_head.use().digest)
        assert not pipeline.open_draft_head("of another head")
        pipeline.draft(DraftStep(0), inputs.astype(np.float32))
        found.append(pipeline.draft(DraftStep(66, vocab - 30), inputs[:2].astype(np.float32)))
    assert np.array_equal(found[0].hidden, found[1].hidden)
    top = np.argsort(found[0].logits[0])[-DRAFT_CANDIDATES:]
    assert np.array_equal(found[0].logits[0, top], found[1].logits[0, top])
    whole, *parts = (each.model.draft_head.layer.experts.lots for each in (alone, *group))
    assert sorted(lot for part in parts for lot in part) == sorted(whole)
    assert 0 < len(parts[0]) < len(parts[2])
    with pytest.raises(PeerError, match="invalid draft"):
        pipeline.draft(DraftStep(69), inputs[:1].astype(np.float32))


def test_penalties_keep_drafts_and_the_text_in_a_group_and_in_a_batch(devices, store) -> None:
    def answers(asked: Device, *penalties: dict) -> list[Request]:
        samplers = [Sampler(Sampling(**each), PROMPT) for each in penalties]
        vocab = asked.model.manifest.shape.vocab
        for each in samplers:
            for token in range(0, vocab, 2):  # as late in an answer
                each.replay(token, vocab)
        requests = [asked.submit(60, PROMPT, sampler=each) for each in samplers]
        asked.finish()
        return requests

    *group, alone = devices(store)
    penalties = {}, {"presence_penalty": 0.5}, {"repetition_penalty": 1.3}
    expected = [each.tokens for each in answers(alone, *penalties)]
    leader = rigged(routed(group, ROUTES["three ranks"]), expected[1], 0.9)
    (request,) = answers(leader, penalties[1])
    assert (request.tokens, request.stats.accepted_tokens > 20) == (expected[1], True)
    assert [each.tokens for each in answers(leader, *penalties)] == expected


@pytest.mark.parametrize(
    "way", [way if way == "three ranks" else pytest.param(way, marks=SLOW) for way in ROUTES]
)
def test_drafts_give_the_same_text_and_log_probabilities(devices, store, way) -> None:
    def answer(asked: Device) -> tuple[Request, list]:
        scored, likely = Sampler(sampler().sampling, PROMPT, top_logprobs=3), []
        request = asked.submit(60, PROMPT, sampler=scored)
        request.listener.token = lambda _token: likely.append(scored.likely)
        asked.finish()
        return request, likely

    *group, alone = devices(store)
    plain, expected = answer(alone)
    request, found = answer(rigged(routed(group, ROUTES[way]), plain.tokens, 0.9))
    assert (request.tokens, found) == (plain.tokens, expected)
    assert 25 < request.stats.accepted_tokens < request.stats.drafted_tokens


def test_the_head_reads_the_end_of_the_prompt_and_the_accepted_tokens(
    devices, store, monkeypatch
) -> None:
    monkeypatch.setattr(drafter, "HISTORY_TOKENS", 40)
    monkeypatch.setattr(drafter, "CONTEXT_TOKENS", 70)
    *chain, alone = devices(store)
    expected, found, calls = alone.ask(60, PROMPT, sampler=sampler()).tokens, [], []
    finish(
        alone.model, Scoring("r", expected, 0, TokenCollector(), take=found.append, logits=False)
    )
    states, asked = np.vstack(found), rigged(routed(chain, CHAIN), expected, 0.7)
    layer, run = asked.model.draft_head.use(), drafter._run
    inputs = layer.inputs
    layer.inputs = lambda *given, chained: (
        calls.append([*given, chained]) or inputs(*given, chained)
    )
    monkeypatch.setattr(drafter, "_run", lambda *given: calls[-1].append(given[1]) or run(*given))
    asked.ask(60, PROMPT, sampler=sampler())
    assert not asked.failed
    starts, length = [], 0
    for tokens, hidden, _, (position, _) in (call for call in calls if not call[2]):
        if position == 0:
            starts.append(int((states == hidden[0]).all(axis=1).argmax()))
        assert position in (0, length)
        first, length = starts[-1] + position, position + len(tokens)
        assert np.array_equal(hidden, states[first : first + len(tokens)])
        assert tokens == expected[first + 1 : first + 1 + len(tokens)]
    assert starts[0] == len(PROMPT) + 1 - 40
    assert len(starts) == 2


def test_drafts_stop_while_the_head_is_wrong_and_resume_when_it_is_right(devices, store) -> None:
    asked, *_, alone = devices(store)
    expected = alone.ask(120, PROMPT, sampler=sampler()).tokens
    rigged(routed([asked]), [*(token ^ 2 for token in expected[:210]), *expected[210:]], 1.0)
    request = asked.until(asked.submit(120, PROMPT, sampler=sampler()), 20)
    drafted = request.stats.drafted_tokens
    assert asked.until(request, 60).stats.drafted_tokens == drafted > 0
    asked.finish()
    assert request.tokens == expected
    assert request.stats.accepted_tokens > 20


def test_a_draft_ends_where_the_head_is_unsure(devices, store) -> None:
    """The head is right, and sure of it, but for every fourth token."""
    asked, *_, alone = devices(store)
    expected = alone.ask(120, PROMPT, sampler=sampler()).tokens

    def guesser(request: Request, _vocab: int):
        unsure = (at % 4 == 0 for at in count(len(request.tokens)))
        both = zip(expected[len(request.tokens) :], unsure, strict=False)
        guesses = (Likely(token ^ wrong, -2.0 * wrong) for token, wrong in both)
        return lambda _logits: next(guesses)

    assign(routed([asked])).scheduler.drafter._guesser = guesser
    request = asked.ask(120, PROMPT, sampler=sampler())
    assert request.tokens == expected
    assert request.stats.drafted_tokens == request.stats.accepted_tokens > 70


@pytest.mark.parametrize("way", ["three ranks", *(pytest.param(w, marks=SLOW) for w in REMOTE)])
@pytest.mark.parametrize("fault", ["dropped", "not loaded", "NaN"])
def test_an_answer_goes_on_without_a_head_that_fails(devices, store, way, fault) -> None:
    *group, alone = devices(store)
    expected = alone.ask(90, PROMPT, sampler=sampler()).tokens
    asked, share = rigged(routed(group, ROUTES[way]), expected, 1.0), group[2].model.draft_head
    if fault == "not loaded":
        share.on_missing = lambda: None
    request = asked.until(asked.submit(90, PROMPT, sampler=sampler()), 30)
    accepted = request.stats.accepted_tokens
    assert bool(accepted) == (fault != "not loaded")
    if fault == "dropped":
        share.assigned = 0
        share.trim()
    elif fault == "NaN":
        held = share.layer.experts.held.weights.values()
        for tensor in (each for parts in held for part in parts for each in part.tensors.values()):
            tensor.view(np.uint8)[...] = 255
    asked.finish()
    assert (request.tokens, request.stats.accepted_tokens) == (expected, accepted)
    assert len(request.stalls.durations_s) <= 3
    assert not asked.failed
    assert not asked.scheduler.router.avoided


# ---- a head that is right by construction -------------------------------------------------------

COUNTING = [*Random(0).sample(CYCLE, 140), CYCLE[0]]
"""No three of these tokens come again, so prompt lookup finds nothing."""


@pytest.fixture(scope="module")
def predictable(tmp_path_factory, name) -> Store:
    root = tmp_path_factory.mktemp("predictable")
    source = write_predictable(root / "m", name, mismatch_gain=2)
    return installed(root / "store", source, *FLOAT32)


def check_all_accepted(request: Request, at_least: int) -> None:
    assert request.tokens[len(COUNTING) :] == [*CYCLE[1 : len(request.tokens) - len(COUNTING) + 1]]
    assert request.stats.drafted_tokens == request.stats.accepted_tokens >= at_least


@pytest.mark.parametrize("way", ROUTES)
def test_every_draft_of_a_right_head_is_accepted(devices, predictable, way) -> None:
    asked = assign(routed(devices(predictable)[:3], ROUTES[way]))
    first = asked.ask(50, COUNTING, cache_prompt=True)
    check_all_accepted(first, 35)
    cached = asked.ask(50, first.tokens, cache_prompt=True)
    assert cached.stats.reused > len(COUNTING)
    check_all_accepted(cached, 35)


@pytest.mark.parametrize("way", ["three ranks", pytest.param("three stages", marks=SLOW)])
def test_drafts_go_on_after_a_failover_and_after_another_request(devices, predictable, way) -> None:
    first, second, lost = routed(devices(predictable)[:3], ROUTES[way])
    asked = assign([first, second, lost])
    request = asked.until(asked.submit(150, COUNTING), 20)
    lost.server.close()
    asked.until(request, 30)
    assert {*asked.failed} == {C}
    for event in partial(assign, [first, second], absent=frozenset({C})), partial(asked.submit, 5):
        event()
        accepted = request.stats.accepted_tokens
        check_all_accepted(asked.until(request, request.generated + 50), accepted + 20)
    asked.finish()


@pytest.fixture(scope="module")
def memoryless(tmp_path_factory, name) -> Store:
    """Its head is right after any token, because it ignores the hidden state."""
    root = tmp_path_factory.mktemp("memoryless")
    return installed(root / "store", write_predictable(root / "m", name, mismatch_gain=0), *FLOAT32)


def test_a_grammar_ends_drafts_and_its_text_stays_the_same(
    devices, memoryless, monkeypatch
) -> None:
    monkeypatch.setattr("coeld.engine.core.request.grammar_draft", lambda *_: [])
    *group, alone = devices(memoryless)
    manifest = alone.model.manifest
    tokenizer = Tokenizer.from_file(str(memoryless.blob_path(manifest.tokenizer)))
    masking = Masking(tokenizer, manifest.shape.vocab, manifest.eos_tokens)

    def answer(asked: Device) -> Request:
        rules = Mask(masking, "start: /[a-kA-K]{80}/", "grammar")
        return asked.ask(60, COUNTING, sampler=Sampler(rules=rules))

    request = answer(assign(gathered(group)))
    assert request.tokens == answer(alone).tokens
    assert request.stats.drafted_tokens == request.stats.accepted_tokens > 20


def test_drafts_are_drawn_with_the_random_numbers_of_the_sampler(devices, memoryless) -> None:
    *group, alone = devices(memoryless)
    sampling = Sampling(8.0, top_k=20, top_p=0.9, seed=5, logit_bias=dict.fromkeys(CYCLE[::4], -9))
    expected = alone.ask(80, COUNTING, sampler=Sampler(sampling)).tokens
    request = assign(gathered(group)).ask(80, COUNTING, sampler=Sampler(sampling))
    assert request.tokens == expected
    assert sum(token + 1 != following for token, following in pairwise(expected[-80:])) > 40
    assert request.stats.drafted_tokens == request.stats.accepted_tokens > 50
