"""Entries of the catalogue that do not download here, tried with replicas of their files."""

from itertools import islice

import numpy as np
import pytest
from huggingface_hub import constants

from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.families.family import TensorSource
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.importer import installed_bytes
from coeld.importing.ngram_import import ngram_import
from coeld.importing.quantize.precision import Precision, plan_import
from coeld.importing.quantize.transcoder import Transcoder
from coeld.importing.sources.catalogue import (
    CatalogueEntry,
    catalogue,
    entry_for,
    listed_files,
    lookup,
)
from coeld.importing.sources.hub_reference import parse_reference
from coeld.planning.fit import catalogue_demand, catalogue_shape, published_bytes
from coeld.planning.fleet import read_fleet
from coeld.planning.forecast import Workload, forecast
from coeld.sizing.facts import ModelDemand
from coeld.store.manifest import Manifest
from coeld.store.onnx_blobs import Blob
from coeld.store.shape import BlobRef, expert_matrices, matrix_form
from coeld.store.store import Store
from coeld.store.tile_formats import TILE_FORMATS
from coeld.ui.cli import main
from lab.daemons import hub_server
from lab.models import random_minicpm5
from lab.models.replicas import Replica, small
from lab.models.tiny_hybrids import write_hybrid
from lab.sizes import sized
from tests.harness.downloads import pinned_to

ENTRIES = [entry for entry in catalogue() if entry.quant]
each_entry = pytest.mark.parametrize("entry", ENTRIES, ids=lambda entry: entry.name)
UNQUANTIZED = [entry for entry in catalogue() if entry.shape and not entry.quant]
FOUR_PIS = read_fleet("4xraspberry-pi-5")
IN_CI = [*(entry.name for entry in ENTRIES), "qwen3-coder-next:UD-IQ2_M"]
TIMED_IN_CI = "qwen3-4b-instruct-2507", "olmoe-1b-7b"
"""The planner takes seconds for a model with many experts."""
LISTED = [file for entry in ENTRIES for file in listed_files(entry)]
ONE_PER_TYPE = {file.quant: file for file in LISTED if file.variant_of}.values()
FILES = [
    *(pytest.param(lookup(name), name in TIMED_IN_CI, id=name) for name in IN_CI),
    *(
        pytest.param(file, True, id=f"{file.typed_name}-timed", marks=pytest.mark.slow)
        for file in sized([*ENTRIES, *ONE_PER_TYPE], LISTED)
    ),
]
EXACT = "experts", "top_k", "slices", "stripes", "shards", "expert_weights", "attention_weights"
SIZES = "lot_bytes", "attention_bytes", "head_bytes", "embedding_bytes", "gate_bytes"


def manifest_from_headers(file: Checkpoint, bits: int | None = None) -> Manifest:
    """Returns the manifest that an import would write. The importer lays out the blobs, but only
    one lot of one layer of each kind."""
    plan, builder = plan_import(file, Precision(bits))
    table = ngram_import(plan, Precision())

    def ref(blob: Blob) -> BlobRef:
        return BlobRef("0" * 64, 0, blob.tensors)

    built, layers = {}, []
    for layer in range(plan.shape.layers):
        prefix = plan.prefix(layer)
        kinds = frozenset(
            (name.removeprefix(prefix), tensor.shape, getattr(tensor, "type", ""))  # not in arrays
            for name, tensor in file.tensors.items()
            if name.startswith(prefix)
        )
        if kinds not in built:
            built[kinds] = [*map(ref, islice(builder.layer_blobs(layer), 2))]
        layers.append(built[kinds])
    head = ref(builder.vocabulary_blob("head"))
    manifest = Manifest(
        *("m", "", "", plan.shape, plan.tied),
        embedding=head if plan.tied else ref(builder.vocabulary_blob("embedding")),
        head=head,
        trunk=tuple(trunk for trunk, _lot in layers),
        experts=tuple((lot,) * plan.shape.experts for _trunk, lot in layers),
        tokenizer=None,
        chat_template=None,
        bos_token=None,
        eos_tokens=(),
        add_bos=False,
        ngram_table=table and table._table,
    )
    manifest.__dict__["hash"] = "0" * 64
    return manifest


@pytest.mark.parametrize(("entry", "timed"), FILES)
def test_the_plan_of_an_entry_is_that_of_a_file_of_its_shape_and_type(
    tmp_path, monkeypatch, entry: CatalogueEntry, timed: bool
) -> None:
    def unconverted(_self, _name, fmt, _read, n, k):
        return np.empty(TILE_FORMATS[fmt].shape(n, k), np.uint8)

    monkeypatch.setattr(Transcoder, "_tile", unconverted)
    monkeypatch.setattr(TensorSource, "read_blocks", lambda *_: None)
    replica = Replica(catalogue_shape(entry), entry.quant, published_bytes(entry))
    path = replica.write(tmp_path / "model.gguf", hollow=True)
    file = GgufFile(path)
    assert path.stat().st_size == pytest.approx(entry.download_bytes, rel=0.01)
    if not entry.variant_of:
        stated = entry.installed_bytes + entry.table_bytes
        assert installed_bytes(file, Precision()) == pytest.approx(stated, rel=0.06)
    assert_alike(catalogue_demand(entry), manifest_from_headers(file).demand(), timed)
    path.unlink()


@pytest.mark.slow
@pytest.mark.parametrize("entry", UNQUANTIZED, ids=lambda entry: entry.name)
def test_the_plan_of_safetensors_is_that_of_their_import(tmp_path, entry: CatalogueEntry) -> None:
    shape = catalogue_shape(entry)
    if shape.family == "minicpm5_moe":
        file = random_minicpm5.checkpoint(shape.layers)
    else:
        file = GgufFile(Replica(shape, "F32").write(tmp_path / "model.gguf", hollow=True))
    assert_alike(catalogue_demand(entry), manifest_from_headers(file, entry.bits).demand())


def assert_alike(planned: ModelDemand, stored: ModelDemand, timed: bool = True) -> None:
    """A plan leaves out biases and small norms."""
    for name in EXACT:
        assert getattr(planned, name) == getattr(stored, name), name
    for name in SIZES:
        assert getattr(planned, name) == pytest.approx(getattr(stored, name), rel=0.01), name
    assert sorted(planned.caches) == sorted(stored.caches)
    assert (planned.table, planned.state_bytes) == (stored.table, stored.state_bytes)
    assert planned.tail == stored.tail
    assert planned.trunk_bytes == pytest.approx(stored.trunk_bytes, rel=0.01, abs=5e6)
    if not timed:
        return
    plans = [forecast(demand, FOUR_PIS, Workload()) for demand in (planned, stored)]
    for name in "tokens_per_s", "first_token_us", "fits":
        assert getattr(plans[0], name) == pytest.approx(getattr(plans[1], name), rel=0.02), name


@pytest.mark.slow
@each_entry
def test_a_small_file_is_installed_by_name_and_runs(
    tmp_path, monkeypatch, capsys, entry: CatalogueEntry
) -> None:
    reference, store = parse_reference(entry.source), Store(tmp_path / "store")
    (folder := tmp_path / "repository").mkdir()
    file = Replica(small(catalogue_shape(entry)), entry.quant).write(
        folder / f"model-{reference.selector}.gguf"
    )
    for other in (f"mmproj-{reference.selector}", f"mtp-{reference.selector}", "model-Q2_K"):
        (folder / f"{other}.gguf").write_bytes(b"not the model")
    if reference.revision != "main":
        monkeypatch.setattr(hub_server, "COMMIT", reference.revision)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
    with hub_server.running_hub() as hub, pinned_to(entry.name, file):
        hub.repositories[reference.repository] = folder
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        assert (
            main(["model", "add", [*entry.aliases, entry.name][0], "--store", str(store.root)]) == 0
        )
    manifest = store.manifest(entry.name)
    assert entry_for(manifest.source) == entry
    assert bool(manifest.draft_head) == bool(entry.draft_head_bytes)
    assert {*entry.notes} <= {*capsys.readouterr().err.splitlines()}
    model = OpenModel(manifest, store)
    model.hold_everything()
    logits = logits_of(model, model.text.encode("Plums and pears"), [3, 9])
    assert np.isfinite(logits).all()
    assert not np.allclose(*logits)


@pytest.mark.parametrize(
    ("words", "bits"), [([], 4), pytest.param(["--bits", "8"], 8, marks=pytest.mark.slow)]
)
def test_an_unpinned_entry_is_resolved_and_gets_its_width(
    hub, store, tmp_path, words, bits
) -> None:
    name, folder = "minicpm5-15b-a2.5b", write_hybrid(tmp_path / "repository", "minicpm5_moe")
    hub.repositories["openbmb/MiniCPM5-15B-A2.5B"] = folder
    assert main(["model", "add", name, *words, "--store", str(store.root)]) == 0
    manifest = store.manifest(name)
    assert manifest.source.endswith(f"@{hub_server.COMMIT}")
    expert = manifest.experts[-1][0]
    assert matrix_form(expert, *expert_matrices(manifest.shape, expert.tiled)[0]).bits == bits
