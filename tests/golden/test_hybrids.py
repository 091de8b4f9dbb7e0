"""Families whose layers differ: the logits of transformers, and the same bits however they run."""

from contextlib import closing

import gguf
import numpy as np
import pytest

from coeld.engine.model import native
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.worker.kernels import run_reference
from coeld.importing.families import blueprint
from coeld.importing.formats.hf_folder import HfFolder
from coeld.importing.importer import Precision
from coeld.importing.ngram_import import ngram_import
from coeld.importing.quantize.calibration import CalibrationPass, head_input
from coeld.importing.quantize.calibration import logits_of as exact_logits
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.engines.span_devices import CHAIN, A, B, C, D, routed
from lab.models.hybrid_gguf import GOLDEN, converted
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import digest
from lab.models.tiny_files import write_gguf
from lab.models.tiny_hybrids import HYBRIDS, IN_GGUF, ROWS, golden_tokens
from tests.harness.logits import log_softmax
from tests.harness.open_models import imported, opened

TOKENS = golden_tokens().tolist()
FIRST = range(56)
each_family = pytest.mark.parametrize("name", HYBRIDS)
each_in_gguf = pytest.mark.parametrize("name", IN_GGUF)


def difference(name: str, found: np.ndarray) -> float:
    expected = np.load(GOLDEN / f"{name}.npz")["logits"]
    return float(np.abs(found - expected[: len(found)]).max() / np.abs(expected).max())


def divergence(name: str, found: np.ndarray) -> float:
    expected = log_softmax(np.load(GOLDEN / f"{name}.npz")["logits"][: len(found)])
    return float((np.exp(expected) * (expected - log_softmax(found))).sum(-1).mean())


@each_family
def test_float32_logits_are_those_of_transformers_over_2000_tokens(folders, tmp_path, name) -> None:
    assert digest(folders(name)) == str(np.load(GOLDEN / f"{name}.npz")["digest"])
    model = imported(tmp_path, folders(name), Precision(32, 32))
    print(worst := difference(name, logits_of(model, TOKENS, ROWS.tolist())))
    assert worst < 1e-3


@each_in_gguf
def test_the_gguf_file_of_llama_cpp_gives_the_same_logits(tmp_path, name) -> None:
    model = imported(tmp_path, write_gguf(tmp_path / "m.gguf", converted(name)), Precision(32, 32))
    assert difference(name, logits_of(model, TOKENS[:56], FIRST)) < 1e-4


@each_in_gguf
def test_a_quantized_file_keeps_its_values(tmp_path, name) -> None:
    file = write_gguf(tmp_path / "m.gguf", converted(name), gguf.GGMLQuantizationType.Q8_0)
    model = imported(tmp_path, file, Precision())
    assert all(ref.tiled for ref in model.manifest.trunk)
    print(kl := divergence(name, logits_of(model, TOKENS[:56], FIRST)))
    assert kl <= 0.01


@each_family
def test_smoothed_int8_weights_stay_close(stores, name) -> None:
    model = opened(stores(name))
    print(kl := divergence(name, logits_of(model, TOKENS, ROWS.tolist())))
    assert kl <= 0.01
    assert all(probe().error(run_reference) < 1e-3 for probe in model.experts.probes().values())


@each_family
def test_the_calibration_computes_the_same_with_smoothed_weights(folders, name) -> None:
    plan = blueprint(HfFolder(folders(name)))
    first, second = CalibrationPass(plan, TOKENS[:56]), CalibrationPass(plan, TOKENS[:56])
    if table := ngram_import(plan, Precision(32, 32)):
        first.ngram_rows = second.ngram_rows = table.embeddings(TOKENS[:56])
    for layer in range(plan.shape.layers):
        second.trunk(first.trunk(plan.trunk(layer)))
        for index in plan.experts_of(layer):
            second.expert(index, first.expert(index, plan.expert(layer, index)))
    head = plan.head.read(plan.checkpoint)
    for states in first.states, second.states:
        normed = head_input(plan, states)
        assert difference(name, exact_logits(plan.shape, normed, head)) < 1e-4


@pytest.mark.slow
@each_family
def test_a_budget_is_kept(folders, tmp_path, name) -> None:
    import_file(store := Store(tmp_path / "s"), folders(name), "wide", precision=Precision(8))
    budget = int(store.manifest("wide").weights_bytes * 0.9)
    words = ["model", "add", str(folders(name)), "--name", "mixed", "--budget", str(budget)]
    assert (
        main([*words, "--calibrate", str(GOLDEN.with_name("text.txt")), "--store", str(store.root)])
        == 0
    )
    assert 0.95 * budget < store.manifest("mixed").weights_bytes <= budget


@each_family
def test_all_kernels_of_this_processor_give_the_same_bits(stores, name) -> None:
    model = opened(stores(name))
    try:
        usable = filter(
            native.use, ("plain", "avx2", "avxvnni", "avx512", "vnni", "neon", "dotprod")
        )
        assert len({logits_of(model, TOKENS[:70], [0, 69]).tobytes() for _ in usable}) == 1
    finally:
        native.use(None)


@each_family
def test_experts_from_disk_give_the_same_bits(stores, name) -> None:
    whole, offloading = opened(stores(name)), opened(stores(name), 0.3)
    with closing(offloading.offloader):
        assert offloading.experts.held.offloaded
        both = (logits_of(each, TOKENS[:56], FIRST) for each in (whole, offloading))
        assert np.array_equal(*both)


@pytest.mark.parametrize("way", ["four ranks", "three stages"])
@each_family
def test_several_devices_give_the_same_bits_also_in_one_batch(
    stores, start, lead, name, way
) -> None:
    manifest = (store := stores(name)).manifest("tiny")
    lots, alone = manifest.demand().lots(), start(manifest, store, D)
    if way == "four ranks":
        held = ([lot for lot in lots if lot.expert // 2 == rank] for rank in range(4))
        asked = lead(manifest, store, held)
    else:
        chain = *CHAIN[:2], CHAIN[2]._replace(stop=manifest.shape.layers)
        asked = routed([start(manifest, store, node) for node in (A, B, C)], chain)[0]
    asked.scheduler.chunk_tokens_min = 256
    both = (logits_of(each.model, TOKENS[:150], range(150)) for each in (asked, alone))
    assert np.array_equal(*both)
    requests = [asked.submit(8, TOKENS[n : 3 * n]) for n in (2, 30, 70)]
    asked.finish()
    assert all(each.listener.tokens == alone.answer(8, each.prompt) for each in requests)
    long = TOKENS[:299]  # a group splits it into two micro-batches, in the middle of a page
    assert np.array_equal(*(logits_of(d.model, long, [298]) for d in (asked, alone)))
    assert asked.calls()[B]
