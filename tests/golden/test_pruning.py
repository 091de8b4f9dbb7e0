"""Pruned prompts: what they compute and send, in every layout, and whom their KV pages serve."""

from contextlib import closing
from functools import partial

import numpy as np
import pytest

from coeld.engine.core.request import Scoring
from coeld.engine.model import native
from coeld.engine.model.batch import FUSION_TOKENS, UNPRUNED, Pruning, RowCount
from coeld.engine.model.graphs import some_experts
from coeld.engine.model.native import structs
from coeld.engine.serving.bench.measure import TokenCollector, finish
from coeld.ids import Lot
from coeld.importing.importer import Precision
from coeld.store.shape import Attention
from coeld.store.store import Store
from lab.engines.span_devices import CHAIN, A, B, C, Device, routed
from lab.models import tiny_checkpoints
from lab.models.importing import import_file
from lab.models.tiny_hybrids import golden_tokens
from lab.sizes import sized
from tests.harness.kernels import KERNELS
from tests.harness.open_models import manifest_of, opened

TOKENS = golden_tokens().tolist()
NAMES = "olmoe", "qwen2_moe", "qwen3_next", "lfm2_moe", "gemma4", "qwen4_moe"
"""Between them they have shared experts, recurrent, windowed and dense layers, post-norms and
several residual streams."""


@pytest.fixture
def layout(start, lead):
    """Returns a function that makes the device that is asked."""

    def asked(store: Store, way: str) -> Device:
        manifest = manifest_of(store)
        if way == "pipeline":
            chain = *CHAIN[:2], CHAIN[2]._replace(stop=manifest.shape.layers)
            return routed([start(manifest, store, node) for node in (A, B, C)], chain)[0]
        lots = manifest.demand().lots()
        quarters = [[lot for lot in lots if lot.expert // 2 == rank] for rank in range(4)]
        return lead(manifest, store, quarters) if way == "group" else start(manifest, store, A)

    return asked


def falling(store: Store, stop: int) -> Pruning:
    layers = manifest_of(store).shape.layers - 1
    tables = [0, 1, 2, 0, 1, 0, 0, 0], [30, 60, 0, 95] * 2, [20, 50, 95, 0] * 2
    experts, *percents = (bytes(table[:layers]) for table in tables)
    return Pruning(4, stop, experts, frozenset(), 0, *percents)


def scoring(pruning: Pruning | None, length: int = 200, **fields) -> tuple[Scoring, list]:
    rows = []
    fields |= {"take": rows.append, "first": length - 10, "pruning": pruning}
    return Scoring("r", TOKENS[:length], 0, TokenCollector(), **fields), rows


def logits(model, pruning: Pruning | None, length: int = 200, **fields) -> np.ndarray:
    request, rows = scoring(pruning, length, **fields)
    finish(model, request)
    return np.vstack(rows)


def slow_fusion(x, gates, limits, windows, outputs) -> tuple[np.ndarray, np.ndarray]:
    """Return the sums of `outputs` (experts, rows, hidden), and how often each row has borrowed."""
    unit, computed = x / np.linalg.norm(x, axis=1, keepdims=True), {}
    sums, borrowed = np.zeros(x.shape), np.zeros(len(x), int)
    for row, expert in np.argwhere(gates):
        gate, chosen = gates[row, expert], gates[row][gates[row] > 0]
        is_pruned = limits[row] < len(chosen)
        earlier = computed.setdefault((windows[row], expert), []) if is_pruned else []
        cosine, lender = max([(0, row), *((unit[row] @ unit[at], at) for at in earlier)])
        if gate * (1 - cosine**4) ** 0.25 >= 2 * (1 - limits[row] / len(chosen)) * chosen.mean():
            earlier.append(row)
            cosine, lender = 1, row
        sums[row] += gate * cosine**2 * outputs[expert, lender]
        borrowed[row] += lender != row
    return sums, borrowed


@pytest.mark.parametrize("seed", range(sized(1, 3)))
def test_skipped_rows_borrow_within_their_window_and_request(stores, monkeypatch, seed) -> None:
    model, rng = opened(stores("olmoe")), np.random.default_rng(seed)
    shape, positions = model.manifest.shape, np.r_[100:300, 290:330]
    run = some_experts(shape, [model.experts.held.weights[Lot(0, e)][0] for e in range(8)])
    words = rng.integers(-90, 90, (12, shape.hidden))[rng.integers(12, size=240)]
    levels = words + rng.integers(-30, 30, words.shape)
    levels[:, ::16] = 127  # so that rounding to 8 bits changes nothing
    x = (levels / 64).astype(np.float32)
    gates = rng.permuted(rng.uniform(0.1, 1, (240, 8)) * (np.arange(8) < 4), axis=1)
    limits = rng.choice([1, 2, 3, 4, UNPRUNED], 240).astype(np.uint8)
    outputs = np.array([run(x, np.tile(one, (240, 1))) for one in np.eye(8)])
    windows = positions // FUSION_TOKENS + 10 * (np.arange(240) >= 200)
    expected, borrowed = slow_fusion(x.astype(float), gates, limits, windows, outputs)

    segments = np.zeros((2, len(structs.KernelSegment._fields)), np.int64)
    segments[:, 1:3] = (100, 200), (290, 40)
    counts = np.zeros((2, len(RowCount)), np.uint32)
    arrays = {"segments": segments, "limits": limits, "row_counts": counts}
    addresses = {name: array.ctypes.data for name, array in arrays.items()}
    monkeypatch.setattr(structs, "Pass", partial(structs.Pass, **addresses))
    found, usual = run(x, gates), native.in_use()
    assert np.abs(found - expected).max() < 1e-4 * np.abs(expected).max()
    assert counts[:, RowCount.FUSED].tolist() == [borrowed[:200].sum(), borrowed[200:].sum()]
    try:
        for name in KERNELS:
            native.use(name)
            assert np.array_equal(run(x, gates), found), name
    finally:
        native.use(usual)


def test_fusion_and_its_counts_do_not_depend_on_chunks_or_micro_batches(stores, layout) -> None:
    store, results = stores("olmoe"), []
    pruning = falling(store, 290)._replace(
        experts=bytes([2, 1]), rounding=bytes([9, 30]), simulated=True
    )
    for way, chunk_tokens in ("alone", 64), ("pipeline", 128), ("group", 512):
        asked, (request, rows) = layout(store, way), scoring(pruning, 300)
        asked.scheduler.chunk_tokens_min = chunk_tokens
        finish(asked.model, request)
        results.append((request.stats.rows[RowCount.FUSED], np.vstack(rows).tobytes()))
    assert results[0] == results[1] == results[2]
    assert results[0][0] > 0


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


def test_tokens_that_leave_a_batch_are_counted_and_not_sent(stores, layout) -> None:
    asked = layout(store := stores("olmoe"), "group")
    pruning = Pruning(10, 50, b"", frozenset(), 0, bytes([75, 75]), bytes([25, 75]))
    exact, pruned = (asked.ask(1, TOKENS[:60], pruning=each).stats for each in (None, pruning))
    assert exact.token_rows == pruned.rows[RowCount.GROUP_ROWS] == 5 * 60 + 1
    assert pruned.token_rows == exact.token_rows - 100, "a third of each kind"
    sent_share = pruned.prefill_usage.values / exact.prefill_usage.values
    assert sent_share == pytest.approx(pruned.token_rows / exact.token_rows, abs=0.01)
    assert layout(store, "alone").ask(1, TOKENS[:60], pruning=pruning).stats.token_rows == 0


def test_recurrent_mixers_see_every_token(stores) -> None:
    shape = (model := opened(stores("qwen3_next"))).manifest.shape
    attending = (isinstance(shape.mixer(at), Attention) for at in range(shape.layers - 1))
    pruning = Pruning(4, 170, b"", mixer_percents=bytes(0 if each else 90 for each in attending))
    assert any(pruning.mixer_percents)
    assert np.array_equal(logits(model, pruning), logits(model, None))


def test_a_layer_is_rounded_by_its_own_step_and_one_device_can_measure_that(stores, layout) -> None:
    asked, sizes = layout(store := stores("olmoe"), "group"), []
    for rounding in (0, 0), (0, 40), (40, 40):
        pruning = Pruning(4, 190, b"", rounding=bytes(rounding))
        request, rows = scoring(pruning, kl_budget=1e-5)
        finish(asked.model, request)
        sizes.append(request.stats.prefill_usage.sent_bytes)
    assert sizes[0] > 1.1 * sizes[1] > 1.2 * sizes[2]
    exact = logits(alone := opened(store), None)
    assert np.array_equal(logits(alone, pruning, kl_budget=0.1), exact), "nothing travels"
    simulated = logits(alone, pruning._replace(simulated=True))
    assert 0.5 < np.std(simulated - exact) / np.std(np.vstack(rows) - exact) < 2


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
