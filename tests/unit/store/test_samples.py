"""Stores that earlier commits wrote open as they are, and their models answer as they did.

`tests/samples/format-2` was written by `coeld model add` of commit dee04c6 and is never written
anew: "dense" in two versions, and "routed", a gpt-oss whose experts have widths that a
calibration text chose. `format-2-sliced` is from commit afa80b9, and `format-3` holds the same Q5_1
file with its values unchanged. `format-4` is a Q4_0 file with four experts in three stripes, and a
bfloat16 router.
`format-5` has models whose layers differ, and `format-6` a Qwen4 with its table and draft head.
`format-3-widened` has IQ and TQ types with a code for each weight, and `format-7` the same file.
"""

import json
import shutil
from pathlib import Path

import pytest

from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.importer import Precision, import_checkpoint
from coeld.store.capabilities import quantization
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.models.importing import quiet
from lab.models.memory_checkpoint import huggingface

SAMPLE = Path(__file__).parents[2] / "samples/format-2"
DENSE_1 = "91d68346d9bef62c8e687b023e1b544895e119e9ffebb74f8226e485f85e771d"
DENSE_2 = "63f105b03d0fcf10d9dc0daf4b5f8d8803375afb9241014890499456de93778d"
ROUTED = "8241720ae28105f12e5c110ec8f82e402ea2887bc49a0442179ab42f5e3212e9"
PROMPT = [20, 60, 100]
ANSWERS = {DENSE_1: [183, 183, 183], DENSE_2: [100, 100, 100], ROUTED: [101, 261, 41]}
"""Greedy; the runner-up's logit is a tenth smaller at least."""

IMPORTS = {
    ("llama", 4, 8): "4ca9c7f97f9e2ff8c5aaee6fc99074c5a82710464523cffa15b7b816a167f6a6",
    ("gpt_oss", 4, 8): "faf5122e26f93f86214212a937f088e9a66fb9925d0b3369b58b40f8764984a5",
}
"""What that commit made of the tiny checkpoints, by family, bits and bits of the trunk."""


def copied(sample: str, tmp_path: Path) -> Store:
    return Store(shutil.copytree(SAMPLE.with_name(sample), tmp_path / "store"))


def held(manifest: Manifest, store: Store, **options) -> OpenModel:
    """A test passes `kv_bits=16` where its logits were recorded with that cache."""
    model = OpenModel(manifest, store, **options)
    model.hold_everything()
    return model


def assert_logits(model: OpenModel, first_four: list[float]) -> None:
    assert logits_of(model, PROMPT, [2])[0][:4] == pytest.approx(first_four, abs=1e-3)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return copied(SAMPLE.name, tmp_path)


def test_models_are_found_with_their_hashes_and_whole_blobs(store: Store) -> None:
    found = {manifest.hash: manifest for manifest in store.models()}
    assert list(found) == [DENSE_1, DENSE_2, ROUTED]
    assert [manifest.version for manifest in found.values()] == [1, 2, 1]
    for manifest in found.values():
        store.verify(manifest.blobs())
    text = (SAMPLE / "models/routed.json").read_text()
    assert found[ROUTED].to_json() == text
    assert found[DENSE_2].to_json() == (SAMPLE / "models/dense.json").read_text()


def test_they_are_listed(store: Store, capsys: pytest.CaptureFixture[str]) -> None:
    main(["model", "list", "--json", "--store", str(store.root)])
    dense, routed = json.loads(capsys.readouterr().out)["installed"]
    del dense["device"], dense["swarm"], dense["devices_needed"]  # predictions for this machine
    assert dense == {
        "name": "dense",
        "hash": DENSE_2,
        "version": 2,
        "bytes": 39492,
        "layers": 2,
        "experts": 2,
        "context_tokens": 256,
        "source": "dense-next.gguf",
        "licence": "apache-2.0",
        "missing_files": 0,
    }
    assert (routed["name"], routed["hash"], routed["bytes"]) == ("routed", ROUTED, 73426)


def test_they_decode_the_same_tokens(store: Store) -> None:
    answers = {}
    for manifest in store.models():
        model = held(manifest, store)
        tokens = list(PROMPT)
        for _ in ANSWERS[manifest.hash]:
            tokens.append(int(logits_of(model, tokens, [len(tokens) - 1])[0].argmax()))
        answers[manifest.hash] = tokens[len(PROMPT) :]
    assert answers == ANSWERS


@pytest.mark.parametrize(("name", "bits", "trunk_bits"), IMPORTS)
def test_the_same_source_still_becomes_the_same_model(
    tmp_path: Path, name: str, bits: int, trunk_bits: int
) -> None:
    """Else devices that imported it then and now would not work together."""
    store, precision = Store(tmp_path), Precision(bits, trunk_bits)
    manifest = import_checkpoint(store, huggingface(name), "x", quiet, precision=precision)
    assert manifest.hash == IMPORTS[name, bits, trunk_bits]


@pytest.mark.parametrize(
    ("sample", "hash_start", "logits"),
    [
        ("format-2-sliced", "432b823061680595", [-0.051, 0.495, 3.013, -0.871]),
        ("format-3", "93ba9cb46549fb08", [0.018, 0.401, 2.987, -1.011]),
    ],
)
def test_sliced_and_tiled_models_keep_their_hash_and_logits(tmp_path, sample, hash_start, logits):
    store = copied(sample, tmp_path)
    manifest = store.manifest("moe")
    assert (manifest.hash[:16], manifest.shape.slices) == (hash_start, 2)
    assert_logits(held(manifest, store), logits)


def test_a_striped_model_keeps_its_hash_and_logits(tmp_path: Path) -> None:
    store = copied("format-4", tmp_path)
    manifest = store.manifest("moe")
    assert (manifest.hash[:16], manifest.shape.stripes) == ("00331eb6df65940d", 3)
    assert_logits(held(manifest, store, kv_bits=16), [-0.0665, -0.1783, -0.1859, -0.0101])


@pytest.mark.parametrize(
    ("name", "hash_start", "logits"),
    [
        ("qwen3_5_moe", "f54954c0d93ca982", [-0.676, -1.906, -0.586, 0.37]),
        ("lfm2_moe", "d782cb19a78133c5", [-1.031, 0.727, -0.082, -0.583]),
        ("gemma4", "125ce6cc2d34944a", [-0.575, -1.199, -0.645, -1.512]),
    ],
)
def test_models_whose_layers_differ_keep_their_hash_and_logits(tmp_path, name, hash_start, logits):
    store = copied("format-5", tmp_path)
    manifest = store.manifest(name)
    assert (manifest.hash[:16], manifest.format) == (hash_start, 5)
    assert_logits(held(manifest, store, kv_bits=16), logits)


@pytest.mark.parametrize(("sample", "name"), [("format-4", "moe"), ("format-5", "qwen3_5_moe")])
def test_stored_models_get_the_8_bit_cache_without_a_new_import(tmp_path, sample, name) -> None:
    store = copied(sample, tmp_path)
    default, wide = (held(store.manifest(name), store, kv_bits=n) for n in ("auto", 16))
    found, wanted = (logits_of(model, PROMPT, [2])[0] for model in (default, wide))
    assert 0 < (found - wanted).std() < 0.05 * wanted.std()


def test_a_model_with_streams_keeps_its_hash_and_logits(tmp_path: Path) -> None:
    store = copied("format-6", tmp_path)
    manifest = store.manifest("qwen4_moe")
    assert (manifest.hash[:16], manifest.format) == ("5cf6f5c816d61970", 6)
    store.verify(manifest.blobs())
    model = held(manifest, store)
    model.draft_head.assigned = model.demand.last_layer(model.demand.all_lots)
    model.load_draft_head()
    assert model.draft_head.bytes
    assert_logits(model, [-0.202, 0.838, 0.311, -0.739])


@pytest.mark.parametrize(
    ("sample", "hash_start", "number"),
    [("format-3-widened", "395281f329dcd478", 3), ("format-7", "bbf2418cd5ce5098", 7)],
)
def test_types_of_1_to_3_bits_open_widened_and_in_their_own_size(
    tmp_path: Path, sample: str, hash_start: str, number: int
) -> None:
    store = copied(sample, tmp_path)
    manifest = store.manifest("low")
    assert (manifest.hash[:16], manifest.format) == (hash_start, number)
    assert quantization(manifest) == "IQ3_XXS"
    assert_logits(held(manifest, store, kv_bits=16), [0.2885, -0.7839, -0.6946, 0.1937])


def test_a_dense_model_with_post_norms_keeps_its_hash_and_logits(tmp_path: Path) -> None:
    store = copied("format-8", tmp_path)
    manifest = store.manifest("gemma3")
    assert (manifest.hash[:16], manifest.format) == ("586398a5aa06dd98", 8)
    assert manifest.suppress_tokens == (7,)
    assert_logits(held(manifest, store), [-2.9131, -6.0101, -1.9206, 4.4248])


def test_a_model_with_a_tail_keeps_its_hash_and_logits(tmp_path: Path) -> None:
    store = copied("format-9", tmp_path)
    manifest = store.manifest("edge")
    assert (manifest.hash[:16], manifest.format) == ("4837bb85b5f7112e", 9)
    assert_logits(held(manifest, store), [-0.594, -0.6482, 0.3324, 0.2329])
