"""Pruned prompts: what they compute and send, in every layout, and whom their KV pages serve."""

from contextlib import ExitStack, closing
from functools import cache

import numpy as np
import pytest

from coeld.engine.batch import UNPRUNED, Pruning
from coeld.engine.bench.measure import TokenCollector, finish
from coeld.engine.distributed import group
from coeld.engine.request import Scoring
from coeld.importing.importer import Precision
from coeld.store.store import Store
from lab.engines.span_devices import CHAIN, A, B, C, D, Device, gathered, routed
from lab.models import tiny_checkpoints
from lab.models.importing import import_file
from lab.models.tiny_hybrids import HYBRIDS, golden_tokens, write_hybrid
from tests.golden.test_offloading import manifest_of, opened

TOKENS = golden_tokens().tolist()
NAMES = "olmoe", "qwen2_moe", "qwen3_next", "lfm2_moe", "gemma4", "qwen4_moe"
"""Between them they have shared experts, recurrent, windowed and dense layers, post-norms and
several residual streams."""


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    @cache
    def store(name: str) -> Store:
        write = write_hybrid if name in HYBRIDS else tiny_checkpoints.write_folder
        folder = write(tmp_path_factory.mktemp(name), name)
        import_file(made := Store(tmp_path_factory.mktemp("store")), folder, "tiny")
        return made

    return store


@pytest.fixture
def layout(monkeypatch):
    """Returns a function that makes the device that is asked."""
    monkeypatch.setattr(group, "JUDGED_US", 1 << 60)

    def asked(store: Store, way: str) -> Device:
        manifest = manifest_of(store)
        lots = manifest.demand().lots()
        quarters = [[lot for lot in lots if lot.expert // 2 == rank] for rank in range(4)]
        held = {"alone": [lots], "pipeline": [lots] * 3, "group": quarters}[way]
        devices = [
            stack.enter_context(closing(Device(manifest, store, *each)))
            for each in zip((A, B, C, D), held, strict=False)
        ]
        if way == "pipeline":
            return routed(devices, [*CHAIN[:2], CHAIN[2]._replace(stop=manifest.shape.layers)])[0]
        return gathered(devices)[0] if way == "group" else devices[0]

    with ExitStack() as stack:
        yield asked


def falling(store: Store, stop: int) -> Pruning:
    return Pruning(4, stop, bytes([0, 1, 2, 0, 1, 0, 0, 0][: manifest_of(store).shape.layers - 1]))


def scoring(pruning: Pruning | None, length: int = 200, **fields) -> tuple[Scoring, list]:
    rows = []
    fields |= {"take": rows.append, "first": length - 10, "pruning": pruning}
    return Scoring("r", TOKENS[:length], 0, TokenCollector(), **fields), rows


def logits(model, pruning: Pruning | None, length: int = 200, **fields) -> np.ndarray:
    request, rows = scoring(pruning, length, **fields)
    finish(model, request)
    return np.vstack(rows)


def test_a_layer_without_experts_equals_one_whose_experts_output_zeros(
    tmp_path, monkeypatch
) -> None:
    tensors_of = tiny_checkpoints.tensors_of

    def silenced(family):
        tensors = tensors_of(family).items()
        return {n: t * (".1.mlp." not in n or "down_proj" not in n) for n, t in tensors}

    def imported(name: str):
        folder = tiny_checkpoints.write_folder(tmp_path / name, "qwen2_moe")
        import_file(store := Store(folder / "store"), folder, "tiny", precision=Precision(32, 32))
        return opened(store)

    pruned = logits(imported("whole"), Pruning(0, 200, bytes([UNPRUNED, 0])))
    monkeypatch.setattr(tiny_checkpoints, "tensors_of", silenced)
    assert np.array_equal(pruned, logits(imported("silenced"), None))


@pytest.mark.parametrize("way", ["alone", "pipeline", "group"])
def test_exact_tokens_keep_all_their_experts(stores, layout, way) -> None:
    store = stores("olmoe")
    all_but_some = Pruning(0, 170, bytes(2), frozenset({*range(140), 169}))
    expected = logits(opened(store), Pruning(140, 169, bytes(2)))
    assert np.array_equal(logits(layout(store, way).model, all_but_some), expected)


@pytest.mark.parametrize("name", NAMES)
def test_pruned_logits_have_the_same_bits_in_every_layout_and_batch(stores, layout, name) -> None:
    store = stores(name)
    alone, pruning = opened(store), falling(store, 170)
    expected, exact = logits(alone, pruning), logits(alone, None, 30)
    assert not np.array_equal(expected, logits(alone, None))
    with closing((offloading := opened(store, 0.3)).offloader):
        assert offloading.experts.held.offloaded
        assert np.array_equal(logits(offloading, pruning), expected)
    for way in "alone", "pipeline", "group":
        (short, short_rows), (long, long_rows) = scoring(None, 30), scoring(pruning)
        finish(layout(store, way).model, short, long)
        assert np.array_equal(np.vstack(long_rows), expected), way
        assert np.array_equal(np.vstack(short_rows), exact), way


def test_a_micro_batch_may_skip_an_all_reduce_that_the_other_needs(stores, layout) -> None:
    asked = layout(store := stores("olmoe"), "group")
    asked.scheduler.chunk_tokens_min = 512
    for pruning in Pruning(0, 200, bytes(2)), Pruning(100, 300, bytes(2)):
        expected = logits(opened(store), pruning, 300)
        assert np.array_equal(logits(asked.model, pruning, 300), expected)


def test_tokens_that_skip_a_layer_are_not_sent(stores, layout) -> None:
    asked = layout(stores("olmoe"), "group")

    def values(pruning: Pruning | None) -> float:
        return asked.ask(1, TOKENS[:60], pruning=pruning).stats.prefill_usage.values

    exact, half, whole = values(None), *(values(Pruning(0, n, bytes(2))) for n in (30, 60))
    assert exact - half == pytest.approx(half - whole, rel=0.01)
    assert whole < 0.61 * exact, "two of five all-reduces are left out"


@pytest.mark.parametrize("way", ["alone", "pipeline", "group"])
@pytest.mark.parametrize("name", ["olmoe", "qwen3_next", "gemma4"])
def test_the_next_turn_finds_a_pruned_prefix_and_no_other_request_does(
    stores, layout, name, way
) -> None:
    asked = layout(store := stores(name), way)

    def ask(prompt: list[int], pruning: Pruning | None, kl_budget: float = 0.03):
        return asked.ask(8, prompt, pruning=pruning, kl_budget=kl_budget, cache_prompt=True)

    first = ask(TOKENS[:200], falling(store, 168))
    turn = first.tokens + TOKENS[300:360]
    second = ask(turn, pruning := falling(store, len(turn) - 32))
    assert (first.stats.pruned_tokens, second.stats.reused) == (164, len(first.tokens) - 1)
    assert ask(turn, pruning, 0.02).stats.reused == 0
    exact = ask(turn, None, 0.0)
    assert exact.stats.reused == 0
    assert exact.listener.tokens == layout(store, "alone").answer(8, turn)
