"""Which models get the schedules that ship with coeld, and what the shipped file holds."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from coeld.engine.core.request import Request
from coeld.engine.serving.bench.measure import TokenCollector
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning import shipped
from coeld.engine.serving.pruning.pruner import Pruner, store_schedules
from coeld.engine.serving.pruning.search import BUDGETS, METHOD
from coeld.engine.serving.pruning.shipped import read_shipped, shipped_schedules
from coeld.engine.serving.text.tokenizer import Context
from coeld.importing.quantize.precision import Precision
from coeld.importing.sources.catalogue import catalogue
from coeld.store.manifest import Manifest
from coeld.store.store import Store
from coeld.wire.pruning import Schedule, preferred
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder

SCHEDULES = Schedule(0.01, (), 2), Schedule(0.03, (), 7)
ENTRY = f"""[m]
source = "llama"
bits = {{ trunk = [8], experts = [8], head = [8] }}
method = {METHOD}
schedules = [[0.01, [], 2], [0.03, [], 7]]
"""


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    made, folder = Store(tmp_path_factory.mktemp("store")), tmp_path_factory.mktemp("m") / "llama"
    write_folder(folder, "llama", max_position_embeddings=4096)
    precisions = {"m": Precision(), "sliced": Precision(slices=2)}
    precisions |= {"experts": Precision(4), "trunk": Precision(8, 4)}
    for name, precision in precisions.items():
        import_file(made, folder, name, precision=precision)
    return made


@pytest.fixture
def file(tmp_path, monkeypatch) -> Path:
    (path := tmp_path / "schedules.toml").write_text(ENTRY)
    monkeypatch.setattr(shipped, "FILE", path)
    return path


def pruner_of(store: Store, manifest: Manifest, folder: Path) -> tuple[Pruner, list]:
    model, reports = OpenModel(manifest, store), []
    model.context = Context(4096, "", "")
    return Pruner(model, folder, reports.append), reports


def test_schedules_follow_the_source_and_the_precision_but_not_the_slices(store, file) -> None:
    manifest, sliced = store.manifest("m"), store.manifest("sliced")
    assert manifest.hash != sliced.hash
    assert shipped_schedules(manifest) == shipped_schedules(sliced) == SCHEDULES
    for other in replace(manifest, source="llama2"), *map(store.manifest, ("experts", "trunk")):
        assert shipped_schedules(other) == ()
    file.write_text(ENTRY.replace(f"method = {METHOD}", f"method = {METHOD - 1}"))
    assert shipped_schedules(manifest) == ()


def test_each_precision_of_a_source_has_its_own_schedules(store, file) -> None:
    other = ENTRY.replace("[m]", "[n]").replace("experts = [8]", "experts = [4]")
    file.write_text(ENTRY + other.replace("[], 7]", "[], 5]"))
    assert shipped_schedules(store.manifest("m")) == SCHEDULES
    assert shipped_schedules(store.manifest("experts")) == (SCHEDULES[0], Schedule(0.03, (), 5))


def test_the_first_request_is_pruned_whatever_was_stored(store, file, tmp_path) -> None:
    manifest = store.manifest("m")
    store_schedules(tmp_path, manifest.hash, (Schedule(0.01, (), 0),))
    pruner, reports = pruner_of(store, manifest, tmp_path)
    pruner.apply(request := Request("r", [7] * 3000, 1, TokenCollector(), kl_budget=0.03))
    assert request.pruning.page_percent == 7
    assert (reports, pruner.search) == ([(SCHEDULES, None)], None)


@pytest.mark.parametrize("stored", [(), (Schedule(0.01, (), 0),), (Schedule(0.02, ()),)])
def test_a_device_with_the_same_model_from_a_folder_agrees(store, file, tmp_path, stored) -> None:
    manifest = store.manifest("m")
    store_schedules(tmp_path / "b", manifest.hash, stored)
    first, _ = pruner_of(store, manifest, tmp_path / "a")
    second, _ = pruner_of(store, replace(manifest, source="a folder"), tmp_path / "b")
    assert second.schedules == stored
    agreed = preferred([first.schedules, second.schedules])
    first.adopt(agreed), second.adopt(agreed)
    assert first.schedules == second.schedules == agreed


def test_the_tested_chat_models_have_current_schedules_that_grow_with_the_budget() -> None:
    """If this fails, run scripts/schedules."""
    tested = {e.name: (e.source, METHOD) for e in catalogue() if e.tested and e.kind == "chat"}
    tested["granite-3.1-1b-a400m-4bit"] = tested["granite-3.1-1b-a400m"]
    entries = read_shipped()
    assert entries["granite-3.1-1b-a400m-4bit"].bits == {"trunk": [8], "experts": [4], "head": [8]}
    assert {name: (each.source, each.method) for name, each in entries.items()} == tested
    for name, entry in entries.items():
        budgets, experts, percents, *row_tables = zip(*entry.schedules, strict=True)
        assert budgets == BUDGETS, name
        assert [*percents] == sorted(percents), name
        assert all([*each] == sorted(each, key=sum) for each in row_tables), name
        assert [*experts] == sorted(experts, key=sum, reverse=True), name


def test_the_installed_smollm2_has_schedules(real_store) -> None:
    assert shipped_schedules(real_store.manifest("smollm2-135m-instruct"))


def test_the_installed_granite_prunes_experts_and_attention(granite_store, tmp_path) -> None:
    pruner, _ = pruner_of(granite_store, granite_store.manifest("granite-3.1-1b-a400m"), tmp_path)
    pruner.apply(request := Request("r", [70] * 3000, 1, TokenCollector(), kl_budget=0.03))
    assert request.pruning.experts
    assert all(map(any, request.pruning.row_tables))
    assert request.pruning.page_percent > 0
