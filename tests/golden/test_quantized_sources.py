"""A quantized file, imported without --bits, computes what its dequantized weights compute."""

import json

import numpy as np
import pytest

from coeld.engine.model.graphs import some_experts
from coeld.engine.model.native.sessions import CpuSession
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.worker.kernels import run_reference
from coeld.errors import BadModelFile
from coeld.ids import Lot
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.quantize.precision import Precision, plan_import
from coeld.store.manifest import parse_manifest
from coeld.store.store import Store
from lab.models.importing import import_file
from lab.models.memory_checkpoint import gguf_spelling
from lab.models.quantized import Type, write_granite
from lab.models.tiny_checkpoints import FAMILIES
from lab.models.tiny_files import write_gguf
from tests.harness.logits import distance, logits

MIXED = "Q4_K F16 Q3_K Q5_K Q2_K IQ4_XS Q4_0 Q8_0 MXFP4 IQ4_NL Q6_K".split()  # noqa: SIM905
FLOAT32 = Precision(32, 32)


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    return write_granite(tmp_path_factory.mktemp("mixed") / "mixed.gguf", MIXED)


@pytest.fixture
def store(tmp_path) -> Store:
    return Store(tmp_path / "store")


def opened(store, path, precision=None, requantized=()) -> OpenModel:
    manifest = import_file(store, path, f"m{len(store.names())}", precision=precision)
    model = OpenModel(store.manifest(manifest.name), store)
    model.hold_everything(requantized)
    return model


@pytest.fixture(scope="module")
def kept(mixed) -> OpenModel:
    return opened(Store(mixed.with_name("kept")), mixed)


@pytest.fixture(scope="module")
def exact(mixed) -> OpenModel:
    return opened(Store(mixed.with_name("exact")), mixed, FLOAT32)


@pytest.mark.parametrize("name", sorted(FAMILIES))
def test_every_family(store, tmp_path, name: str) -> None:
    path = write_gguf(tmp_path / "m.gguf", gguf_spelling(name), Type.Q4_0)
    model = opened(store, path)
    assert all(ref.tiled for ref in model.manifest.blobs() if ref.tensors)
    assert distance(model, opened(store, path, FLOAT32)) < 0.03
    expert, shape = model.experts.held.weights[Lot(0, 0)][0], model.manifest.shape
    x = np.random.default_rng(0).standard_normal((5, shape.hidden), np.float32)
    gate = np.full((5, 1), 0.5, np.float32)
    session = CpuSession(store.blob_path(expert.ref).read_bytes(), gated=True)
    exact = gate * session.run(x, x.shape[1])
    found = some_experts(shape, [expert])(x, gate)
    assert np.linalg.norm(found - exact) < 0.02 * np.linalg.norm(exact)


@pytest.mark.parametrize("trunk_bits", [None, 8, 32])
def test_every_matrix_may_have_its_own_type(store, mixed, exact, trunk_bits) -> None:
    precision = Precision(trunk_bits=trunk_bits)
    model = opened(store, mixed, precision)
    assert distance(model, exact) < 0.03
    assert (
        plan_import(GgufFile(mixed), precision)[1].weights_bytes() == model.manifest.weights_bytes
    )


def test_every_format_of_a_model_is_compared_with_onnx_runtime(kept) -> None:
    probes = kept.experts.probes()
    assert {key.split(",")[0] for key in probes} == {*MIXED} - {"F16"}
    assert max(probe().error(run_reference) for probe in probes.values()) < 1e-5


@pytest.mark.parametrize("bits", [None, 32])
def test_each_further_trunk_bit_reduces_the_error(store, mixed, exact, bits) -> None:
    four, five, six = (distance(opened(store, mixed, Precision(bits, n)), exact) for n in (4, 5, 6))
    assert six < 0.75 * five < 0.75**2 * four


def test_two_devices_give_the_logits_of_one(mixed, kept, lead) -> None:
    manifest, lots = kept.manifest, kept.manifest.demand().lots()
    assert (manifest.shards, manifest.shared_slices, manifest.shape.slices) == (2, 2, 2)
    halves = [[lot for lot in lots if lot.expert // 3 == half] for half in (0, 1)]
    asked = lead(manifest, Store(mixed.with_name("kept")), halves, (2, 1))
    assert np.array_equal(logits(asked.model), logits(kept))


def test_q8_0_experts_can_be_held_in_4_bits(store, tmp_path) -> None:
    path = write_gguf(tmp_path / "m.gguf", gguf_spelling("granitemoe"), Type.Q8_0)
    stored, requantized = opened(store, path), opened(store, path, requantized=[1])
    saved = sum(stored.manifest.layers[1].expert_bytes) * 16 // 34
    assert stored.experts.bytes - requantized.experts.bytes == saved
    assert 0 < distance(requantized, stored) < 0.1


def test_slices_that_cut_blocks_fall_back_to_8_bits(store, mixed) -> None:
    asked = import_file(store, mixed, "asked", precision=Precision(slices=4))
    assert asked.hash == import_file(store, mixed, "eight", precision=Precision(8, slices=4)).hash
    assert asked.format == 2


def test_a_scale_that_is_not_finite_names_its_tensor(store, mixed, tmp_path) -> None:
    data, at = bytearray(mixed.read_bytes()), GgufFile(mixed).tensors["blk.0.attn_k.weight"].offset
    data[at : at + 2] = b"\x00\x7c"
    (tmp_path / "bad.gguf").write_bytes(data)
    with pytest.raises(BadModelFile, match=r"blk\.0\.attn_k\.weight.*infinities"):
        import_file(store, tmp_path / "bad.gguf", "bad")


def test_manifests_list_their_layers_and_unknown_ones_are_refused(kept) -> None:
    text = kept.manifest.to_json()
    first, second = json.loads(text)["layers"]
    assert first["expert_bytes"] != second["expert_bytes"]
    for old, new, message in [
        ('"gqa"', '"deltanet"', "newer version"),
        ('"Q4_K"', '"Q9_Z"', "unknown layout"),
        ('"Q4_K"', '"Q6_K"', "shape"),
    ]:
        with pytest.raises(BadModelFile, match=message):
            parse_manifest(text.replace(old, new, 1))
