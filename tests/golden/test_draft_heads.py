"""MTP heads: the logits of llama.cpp, and the same text wherever the model runs."""

from functools import cache
from itertools import pairwise
from pathlib import Path

import gguf
import numpy as np
import pytest

from coeld.engine.core import drafter
from coeld.engine.core.request import Request, Scoring
from coeld.engine.core.sampler import Sampler, Sampling
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.engine.serving.open_model import OpenModel
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.engines.layouts import Span
from lab.engines.span_devices import CHAIN, A, B, C, D, Device, gathered, routed
from lab.models.draft_heads import CHAINED, GOLDEN, LENGTH, ROWS, WITH_HEADS, Rigged
from lab.models.hybrid_gguf import converted
from lab.models.tiny_files import write_gguf
from lab.models.tiny_hybrids import golden_tokens, write_hybrid

TOKENS = golden_tokens().tolist()
PROMPT = TOKENS[:150]
SLOW = pytest.mark.slow
ROUTES = {
    "alone": (),
    "three stages": CHAIN,
    "a group last": (Span(B, 0, 1), Span((A, C), 1, 3)),
    "a remote group last": (Span(A, 0, 1), Span((B, C), 1, 3)),
}


def installed(root: Path, source: Path, *options: str) -> Store:
    assert main(["model", "add", str(source), "--name", "m", "--store", str(root), *options]) == 0
    return Store(root)


def head_logits(store: Store) -> np.ndarray:
    """As goldens_draft_heads.c computes them."""
    model, found = OpenModel(store.manifest("m"), store), []
    model.hold_everything()
    model.hold_draft_head(True)
    finish(
        model, Scoring("r", TOKENS[:LENGTH], 0, TokenCollector(), take=found.append, logits=False)
    )
    head, hidden, out = model.scheduler.drafter.head, np.vstack(found), {}
    for first, stop in pairwise((0, *(row + 1 for row in ROWS))):
        chained = stop >= LENGTH - CHAINED
        read = out[first] if chained else hidden[first:stop]
        head.forward(first, TOKENS[: stop - first], read, chained)  # as if rejected
        out[stop] = head.forward(first, TOKENS[first + 1 : stop + 1], read, chained)
    return head.runner.logits(np.vstack([*out.values()]))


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
    store = installed(tmp_path / "store", source, "--bits", "32", "--trunk-bits", "32")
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
def device(store):
    made = cache(lambda node: Device(store.manifest("m"), store, node))
    yield made
    for node in (A, B, C, D):
        made(node).close()


def rig(asked: Device, text: list[int], rate: float) -> Rigged:
    """Passes count as equally long and the head as fast, whatever the machine's load."""
    asked.model.hold_draft_head(True)
    asked.scheduler.speculate, asked.scheduler.times.record = True, lambda *_measured: None
    asked.scheduler.times.token_s, asked.scheduler.times.draft_cost = 1e3, 0.3
    asked.scheduler.drafter = Rigged(asked.scheduler.drafter.head, text, rate)
    return asked.scheduler.drafter


def sampler() -> Sampler:
    return Sampler(Sampling(0.8, top_k=2, seed=1, presence_penalty=50), PROMPT)


@pytest.mark.parametrize("way", ["three ranks", *(pytest.param(way, marks=SLOW) for way in ROUTES)])
def test_drafts_give_the_same_text_in_fewer_passes(device, way) -> None:
    expected, devices = (
        device(D).ask(60, PROMPT, sampler=sampler()).tokens,
        [*map(device, (A, B, C))],
    )
    asked, *_ = routed(devices, ROUTES[way]) if way in ROUTES else gathered(devices)
    rig(asked, expected, 0.9)
    request = asked.ask(60, PROMPT, sampler=sampler())
    assert request.tokens == expected
    assert 25 < request.stats.accepted_tokens < request.stats.drafted_tokens


def test_the_head_reads_the_end_of_the_prompt_and_the_accepted_tokens(device, monkeypatch) -> None:
    monkeypatch.setattr(drafter, "HISTORY_TOKENS", 40)
    monkeypatch.setattr(drafter, "CONTEXT_TOKENS", 70)
    expected, found, calls = device(D).ask(60, PROMPT, sampler=sampler()).tokens, [], []
    finish(
        device(D).model,
        Scoring("r", expected, 0, TokenCollector(), take=found.append, logits=False),
    )
    states, asked = np.vstack(found), routed([*map(device, (A, B, C))], CHAIN)[0]
    head = rig(asked, expected, 0.7).head
    forward = head.forward
    head.forward = lambda *given, chained: (
        calls.append((*given, chained)) or forward(*given, chained)
    )
    asked.ask(60, PROMPT, sampler=sampler())
    assert not asked.failed
    starts, length = [], 0
    for position, tokens, hidden, _ in (call for call in calls if not call[-1]):
        if position == 0:
            starts.append(int((states == hidden[0]).all(axis=1).argmax()))
        assert position in (0, length)
        first, length = starts[-1] + position, position + len(tokens)
        assert np.array_equal(hidden, states[first : first + len(tokens)])
        assert tokens == expected[first + 1 : first + 1 + len(tokens)]
    assert starts[0] == len(PROMPT) + 1 - 40
    assert len(starts) == 2


def test_drafts_stop_while_the_head_is_wrong_and_resume_when_it_is_right(device) -> None:
    expected = device(D).ask(120, PROMPT, sampler=sampler()).tokens
    rig(asked := device(A), [*(token ^ 2 for token in expected[:210]), *expected[210:]], 1.0)
    request = asked.until(asked.submit(120, PROMPT, sampler=sampler()), 20)
    drafted = request.stats.drafted_tokens
    assert asked.until(request, 60).stats.drafted_tokens == drafted > 0
    asked.finish()
    assert request.tokens == expected
    assert request.stats.accepted_tokens > 20


@SLOW
def test_drafts_go_on_after_a_failure_and_after_another_request(device) -> None:
    expected = device(D).ask(90, PROMPT, sampler=sampler()).tokens
    asked, *_ = gathered([*map(device, (A, B, C))])
    rig(asked, expected, 0.9)
    request: Request = asked.until(asked.submit(90, PROMPT, sampler=sampler()), 20)
    for event in device(B).server.close, lambda: asked.submit(5):
        event()
        accepted = request.stats.accepted_tokens
        assert asked.until(request, request.generated + 25).stats.accepted_tokens > accepted + 5
    asked.finish()
    assert request.tokens == expected
    assert {*asked.failed} == {B}
