"""Experts held in fewer bits than they are stored in, made at load: what they compute."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.compression.weights import dequantize
from coeld.engine.model.experts import ExpertSet, LotsDamaged
from coeld.engine.model.quantizer import quantize
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import BadChecksum
from coeld.ids import Lot
from coeld.importing.importer import Precision
from coeld.store.manifest import Manifest, requantize_order, requantized_experts
from coeld.store.shape import requantized_ref, tensor_bytes
from coeld.store.statistics import Statistics
from coeld.store.store import Store
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder
from tests.harness.experts import summed

TOKENS = [int(t) for t in np.random.default_rng(1).integers(3, 260, 40)]


@pytest.fixture(scope="module", params=["dense", "routed"])
def models(request, tmp_path_factory, tiny_gguf) -> tuple[Store, Manifest, Manifest]:
    """Store one model in 8 and in 4 bits."""
    folder = tmp_path_factory.mktemp(request.param)
    source: Path = tiny_gguf
    if request.param == "routed":
        source = folder / "moe"
        write_folder(source, "qwen3_moe")
    store = Store(folder / "store")
    eight = import_file(store, source, "eight", precision=Precision(8, 8))
    four = import_file(store, source, "four", precision=Precision(4, 8))
    return store, eight, four


def opened(store: Store, manifest: Manifest, requantized=()) -> OpenModel:
    model = OpenModel(manifest, store)
    model.hold_everything(requantized)
    return model


def off(found: np.ndarray, expected: np.ndarray) -> float:
    return float(np.linalg.norm(found - expected) / np.linalg.norm(expected))


def slowly(store: Store, manifest: Manifest, lot: Lot, x: np.ndarray) -> np.ndarray:
    """One requantized expert in float32: rows (n, H) to (n, H)."""
    tensors = store.tensors(manifest.experts[lot.layer][lot.expert])
    stored = ((tensors[f"{name}.w"][0], tensors[f"{name}.s"][0]) for name in ("fc1", "fc2"))
    fc1, fc2 = (
        dequantize(*quantize(dequantize(w, s, 8), 4, w.shape[1] // s.shape[1]), 4)
        for w, s in stored
    )
    both = x @ fc1.T
    gate, up = both[:, 0::2], both[:, 1::2]
    hidden: np.ndarray = (gate / (1 + np.exp(-gate)) * up) @ fc2.T
    return hidden


def test_a_requantized_expert_computes_what_its_weights_say(models) -> None:
    store, eight, _ = models
    experts, lots = ExpertSet(eight, store), [Lot(1, 0), Lot(1, 3)]
    experts.load(lots, requantized=True)
    x = np.random.default_rng(2).standard_normal((6, eight.shape.hidden)).astype(np.float32)
    expected = sum(slowly(store, eight, lot, x) for lot in lots)
    assert off(summed(experts, 1, [0, 3], x), expected) < 0.02  # int8 activations


def test_it_is_as_good_as_one_imported_in_4_bits(models) -> None:
    store, eight, four = models
    rows = range(len(TOKENS))
    exact = logits_of(opened(store, eight), TOKENS, rows)
    requantized = logits_of(opened(store, eight, range(eight.shape.layers)), TOKENS, rows)
    imported = logits_of(opened(store, four), TOKENS, rows)
    assert 0 < off(requantized, exact) < 1.3 * off(imported, exact) + 0.01
    assert off(requantized, imported) < 2.5 * off(imported, exact) + 0.01


def test_a_layer_changes_its_width_and_back_and_then_gives_the_same_bits(models) -> None:
    store, eight, _ = models
    model = opened(store, eight)
    before = logits_of(model, TOKENS, range(8))
    wide_bytes = model.experts.bytes
    some = [lot for lot in eight.demand().lots() if lot.layer == 1]
    model.drop(some)
    model.experts.load(some, requantized=True)
    assert "0 cuts" in model.plan
    assert not np.array_equal(logits_of(model, TOKENS, range(8)), before)
    demand = eight.demand()
    saved = len(some) * (demand.lot_bytes - demand.requantized_lot_bytes)
    assert model.experts.bytes == wide_bytes - saved
    assert model.experts.lots == set(eight.demand().lots())
    model.drop(some)
    model.experts.load(some)
    assert np.array_equal(logits_of(model, TOKENS, range(8)), before)
    assert model.experts.bytes == wide_bytes


def test_a_layer_of_two_widths_sums_the_same(models) -> None:
    store, eight, _ = models
    x = np.random.default_rng(3).standard_normal((5, eight.shape.hidden)).astype(np.float32)
    mixed, requantized, stored = (ExpertSet(eight, store) for _ in range(3))
    mixed.load([Lot(0, 0)])
    mixed.load([Lot(0, 0), Lot(0, 1), Lot(0, 2)], requantized=True)  # 0 stays as it is
    requantized.load([Lot(0, 1), Lot(0, 2)], requantized=True)
    stored.load([Lot(0, 0)])
    expected = summed(requantized, 0, [1, 2], x) + summed(stored, 0, [0], x)
    assert off(summed(mixed, 0, [0, 1, 2], x), expected) < 1e-6
    mixed.drop([Lot(0, 1), Lot(0, 2)])
    mixed.load([Lot(0, 2)])  # nothing remembers that it was requantized
    stored.load([Lot(0, 2)])
    assert mixed.bytes == stored.bytes


@pytest.fixture
def rotten(tiny, tiny_store, tmp_path) -> Store:
    """A store in which the first blob of layer 0 is damaged."""
    shutil.copytree(tiny_store.root, tmp_path / "store")
    store = Store(tmp_path / "store")
    rot(store, tiny)
    return store


def rot(store: Store, manifest: Manifest) -> None:
    path = store.blob_path(manifest.experts[0][0])
    path.chmod(0o644)
    path.write_bytes(path.read_bytes()[:-1] + b"!")


@pytest.mark.parametrize("requantized", [False, True])
def test_a_damaged_blob_costs_its_own_lot_only(tiny, rotten, requantized: bool) -> None:
    experts, others = ExpertSet(tiny, rotten), {Lot(0, 1), Lot(1, 0)}
    with pytest.raises(LotsDamaged, match="coeld model add") as found:
        experts.load([Lot(0, 0), *others], requantized)
    assert found.value.lots == {Lot(0, 0)}
    assert experts.lots == others
    assert not rotten.has(tiny.experts[0][0])


def test_what_is_in_memory_does_not_need_its_blob(tiny, tiny_store, rotten) -> None:
    blob = tiny.experts[0][0]
    with pytest.raises(BadChecksum):
        rotten.verify([blob])  # removes it
    with rotten.lock():
        rotten.put(tiny_store.blob_path(blob).read_bytes())
    experts, lots = ExpertSet(tiny, rotten), [Lot(0, 0), Lot(0, 1)]
    experts.load(lots)
    rot(rotten, tiny)
    experts.load(lots)
    assert experts.lots == set(lots)
    experts.drop(lots)
    with pytest.raises(LotsDamaged) as found:
        experts.load(lots)
    assert found.value.lots == {Lot(0, 0)}


def test_what_is_stored_in_few_bits_has_no_requantized_form(models) -> None:
    _, eight, four = models
    ref = eight.experts[0][0]
    demand, requantized_bytes = eight.demand(), tensor_bytes(requantized_ref(eight.shape, ref))
    assert requantized_bytes == demand.requantized_lot_bytes - demand.carried_bytes
    assert requantized_bytes < 0.6 * demand.expert_bytes
    assert requantized_experts(eight, [0, 2]) == 2 * eight.shape.experts
    assert requantized_ref(four.shape, four.experts[0][0]) is four.experts[0][0]
    assert four.demand().requantized_lot_bytes == 0
    assert requantized_experts(four, [0, 2]) == 0


def test_the_middle_loses_bits_first_unless_an_import_has_measured_what_it_costs(tiny) -> None:
    assert requantize_order(tiny) == (1, 0, 2)
    cost = tuple((total / 8,) * 8 for total in (0.1, 0.3, 0.2))
    measured = replace(tiny, statistics=Statistics("text", 100, ((1.0,) * 8,) * 3, {4: cost}))
    assert requantize_order(measured) == (0, 2, 1)
