"""The catalogue is complete, installed with the package, and holds no weights."""

import json
import re
from pathlib import Path

import pytest

import coeld
from coeld.errors import UnknownModel
from coeld.importing.formats.vocabulary import recommended
from coeld.importing.sources.catalogue import catalogue, entry_for, listed_files, lookup
from coeld.importing.sources.hub_reference import parse_reference
from coeld.importing.sources.names import installed_name
from coeld.importing.sources.resolve import resolve
from coeld.planning.fit import catalogue_demand
from coeld.store.store import check_name
from coeld.ui.cli import main

ROOT = Path(coeld.__file__).parent.parent
UNPINNED = {"minicpm5-15b-a2.5b", "qwen4-35b-a3b"}
"""No commit of these is known, as docs/models.md says."""


def test_every_entry_is_well_formed() -> None:
    entries = catalogue()
    assert [entry.name for entry in entries] == sorted(p.stem for p in ROOT.glob("models/*.toml"))
    for entry in entries:
        check_name(entry.name)
        revision = "main" if entry.name in UNPINNED else "[0-9a-f]{40}"
        assert re.fullmatch(revision, parse_reference(entry.source).revision), entry.name
        assert entry.licence
        if entry.quant and entry.name not in UNPINNED:
            assert re.fullmatch("[0-9a-f]{64}", entry.sha256), entry.name
        elif entry.name not in UNPINNED:
            assert entry.files.keys() >= {"config.json", "tokenizer.json", "model.safetensors"}
            assert all(re.fullmatch("[0-9a-f]{64}", each) for each in entry.files.values())
        for values in map(dict, (entry.sampling, entry.sampling_without_reasoning)):
            assert 0 <= values.pop("presence_penalty", 0) <= 2
            assert recommended(values) == values
        assert entry_for(f"hf:{parse_reference(entry.source).repository}@{'a' * 40}:m") is entry
        assert all(lookup(alias.upper()) is entry for alias in entry.aliases), entry.name
        for file in listed_files(entry)[1:]:
            assert lookup(file.typed_name) == file
            assert re.fullmatch("[0-9a-f]{40}", parse_reference(file.source).revision), file.name
            assert re.fullmatch("([0-9a-f]{64})?", file.sha256), file.name
            assert entry_for(file.source) is entry
            check_name(file.name)


@pytest.mark.parametrize(
    ("ollamas", "ours"),
    [
        ("smollm2:135m", "smollm2-135m-instruct"),
        ("gpt-oss:20b", "gpt-oss-20b"),
        ("llama3.2:3b", "llama-3.2-3b-instruct"),
        ("llama3.2:latest", "llama-3.2-3b-instruct"),
        ("all-minilm:l6-v2", "all-minilm-l6-v2"),
    ],
)
def test_an_entry_answers_to_its_name_in_ollama(tmp_path, monkeypatch, ollamas, ours) -> None:
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    assert resolve(ollamas).label == installed_name(ollamas) == ours


def test_the_folder_of_the_repository_is_the_one_that_is_packaged() -> None:
    assert (ROOT / "coeld" / "catalogue").resolve() == ROOT / "models"


def test_an_unknown_model_is_answered_with_where_to_find_one() -> None:
    with pytest.raises(UnknownModel, match=r"'gpt-5'.*coeld model list.*hf:.*file\.gguf"):
        resolve("gpt-5")


@pytest.mark.parametrize(
    "entry", [e for e in catalogue() if e.kind == "chat"], ids=lambda entry: entry.name
)
def test_shape_and_size_of_an_entry_agree(entry) -> None:
    """The installed size also counts the tokenizer, and the ONNX graph of each blob."""
    demand = catalogue_demand(entry)
    assert demand.context_max < 1 << 20, "the shape lacks the model's context length"
    total = demand.trunk_bytes + demand.bytes_of(demand.all_lots)
    assert 0.95 * entry.installed_bytes < total < 1.001 * entry.installed_bytes
    table_bytes = demand.table.disk_bytes if demand.table else 0
    assert table_bytes == pytest.approx(entry.table_bytes, rel=0.01)


@pytest.mark.parametrize("name", ["Granite-3-1B-A400M", "Granite-3.1-1B-A400M:latest"])
def test_an_entry_is_found_in_any_case_and_by_its_shape(name: str) -> None:
    assert lookup(name).name == "granite-3.1-1b-a400m"


@pytest.mark.parametrize("name", ["MiniCPM5-15B-A2.5B", "minicpm5-15b-a2.5b"])
def test_two_pis_hold_minicpm5(tmp_path: Path, name: str) -> None:
    where = ["--devices", "2xraspberry-pi-5", "--store", str(tmp_path)]
    assert main(["plan", "--model", name, *where]) == 0


@pytest.mark.parametrize("name", ["Qwen4-35B-A3B", "qwen4-35b-a3b"])
def test_four_pis_hold_qwen4_and_the_plan_names_the_disk(tmp_path: Path, capsys, name) -> None:
    words = ["plan", "--model", name, "--devices", "4xraspberry-pi-5", "--store", str(tmp_path)]
    assert main([*words, "--context-tokens", "16384", "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    assert (plan["request_tokens"] >= 16_384, plan["offloading"]) == (True, False)
    assert plan["disk_bytes"] == plan["weights_bytes"] + plan["ngram_table_bytes"]
    for device in plan["devices"]:
        least = device["lots_bytes"] + plan["ngram_table_bytes"] / 2
        assert least < device["disk_bytes_min"] < plan["disk_bytes"]
    assert main(words) == 0
    assert f"Disk: {plan['disk_bytes'] / 1e9:.1f} GB" in capsys.readouterr().out


@pytest.mark.parametrize("name", ["llama-3.2-3b-instruct", "olmoe-1b-7b"])
def test_an_entry_can_be_planned_before_it_is_installed(tmp_path: Path, capsys, name: str) -> None:
    """Also one that has the name of its shape."""
    entry, where = lookup(name), ["--devices", "n100", "--store", str(tmp_path)]
    assert main(["plan", "--model", entry.name, "--json", *where]) == 0
    planned = json.loads(capsys.readouterr().out)["weights_bytes"]
    demand = catalogue_demand(entry)
    assert planned == demand.trunk_bytes + demand.bytes_of(demand.all_lots)
    assert planned == pytest.approx(entry.installed_bytes, rel=0.02)


def test_a_model_that_shares_a_shape_keeps_its_own_context() -> None:
    names = "qwen3-30b-a3b", "qwen3-30b-a3b-instruct-2507", "qwen3-coder-30b-a3b:Q2_K"
    assert [catalogue_demand(lookup(n)).context_max for n in names] == [40_960, 262_144, 262_144]
