"""Entries of the catalogue that do not download here, tried with replicas of their files."""

import numpy as np
import pytest
from huggingface_hub import constants

from coeld.engine.bench.measure import logits_of
from coeld.engine.open_model import OpenModel
from coeld.importing.families import blueprint
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.importer import installed_bytes
from coeld.importing.quantize.precision import Precision
from coeld.importing.sources.catalogue import CatalogueEntry, catalogue
from coeld.importing.sources.hub_reference import parse_reference
from coeld.store.shape import expert_matrices, matrix_form
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons import hub_server
from lab.models.replicas import Replica, shape_of, small
from lab.models.tiny_hybrids import write_hybrid

ENTRIES = [entry for entry in catalogue() if parse_reference(entry.source).selector]
each_entry = pytest.mark.parametrize("entry", ENTRIES, ids=lambda entry: entry.name)


@each_entry
def test_a_file_of_full_size_is_accepted_and_has_the_sizes_of_its_entry(tmp_path, entry) -> None:
    shape = shape_of(entry)
    path = Replica(shape).write(tmp_path / "model.gguf", hollow=True)
    file = GgufFile(path)
    found = blueprint(file).shape
    assert (found.layers, found.hidden, found.vocab) == (shape.layers, shape.hidden, shape.vocab)
    assert path.stat().st_size == pytest.approx(entry.download_bytes, rel=0.02)
    assert installed_bytes(file, Precision()) == pytest.approx(
        entry.installed_bytes + entry.table_bytes, rel=0.06
    )
    path.unlink()


@pytest.mark.slow
@each_entry
def test_a_small_file_is_installed_by_name_and_runs(
    tmp_path, monkeypatch, entry: CatalogueEntry
) -> None:
    reference, store = parse_reference(entry.source), Store(tmp_path / "store")
    (folder := tmp_path / "repository").mkdir()
    Replica(small(shape_of(entry))).write(folder / f"model-{reference.selector}.gguf")
    for other in (f"mmproj-{reference.selector}", f"mtp-{reference.selector}", "model-Q2_K"):
        (folder / f"{other}.gguf").write_bytes(b"not the model")
    if reference.revision != "main":
        monkeypatch.setattr(hub_server, "COMMIT", reference.revision)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
    with hub_server.running_hub() as hub:
        hub.repositories[reference.repository] = folder
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        assert (
            main(["model", "add", [*entry.aliases, entry.name][0], "--store", str(store.root)]) == 0
        )
    manifest = store.manifest(entry.name)
    assert manifest.sampling == entry.sampling
    model = OpenModel(manifest, store)
    model.hold_everything()
    logits = logits_of(model, model.text.encode("Plums and pears"), [3, 9])
    assert np.isfinite(logits).all()
    assert not np.allclose(*logits)


@pytest.mark.parametrize(
    ("words", "bits"), [([], 4), pytest.param(["--bits", "8"], 8, marks=pytest.mark.slow)]
)
def test_an_unpinned_entry_is_resolved_and_gets_its_width(
    tmp_path, monkeypatch, words, bits
) -> None:
    name, store = "minicpm5-15b-a2.5b", Store(tmp_path / "store")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    with hub_server.running_hub() as hub:
        folder = write_hybrid(tmp_path / "repository", "minicpm5_moe")
        hub.repositories["openbmb/MiniCPM5-15B-A2.5B"] = folder
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        assert main(["model", "add", name, *words, "--store", str(store.root)]) == 0
    manifest = store.manifest(name)
    assert manifest.source.endswith(f"@{hub_server.COMMIT}")
    expert = manifest.experts[-1][0]
    assert matrix_form(expert, *expert_matrices(manifest.shape, expert.tiled)[0]).bits == bits
