"""NAME:TYPE, and the smaller files that the commands name where the default one does not fit."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from huggingface_hub import constants

from coeld.importing.sources.catalogue import entry_for, listed_files, lookup
from coeld.importing.sources.hub_reference import parse_reference
from coeld.planning.fit import catalogue_demand, fit, named_fit
from coeld.planning.fleet import read_fleet
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.ui.models import fitting, listing
from lab.daemons import hub_server
from lab.daemons.hub_server import Hub, running_hub
from tests.harness.downloads import pinned_to

NAME, PI = "qwen3-30b-a3b", "raspberry-pi-5"
SMALL = parse_reference(lookup(f"{NAME}:Q2_K").source)


@pytest.fixture(autouse=True)
def store(tmp_path: Path, monkeypatch) -> Store:
    """No daemon runs, and this device is a Pi of 16 GB."""
    fleet, config = tmp_path / "fleet.toml", tmp_path / "agent.toml"
    fleet.write_text(f'[[device]]\nprofile = "{PI}"\nmemory_gb = 16\n')
    config.write_text(f'api.socket = "{tmp_path}/none"\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fitting, "this_machine", lambda _: read_fleet(str(fleet))[0])
    monkeypatch.setenv("COELD_STORE", str(tmp_path / "store"))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
    return Store(tmp_path / "store")


@pytest.fixture
def hub(tiny_gguf: Path, tmp_path: Path, monkeypatch) -> Iterator[Hub]:
    (folder := tmp_path / "repository").mkdir()
    for quant in "Q2_K", "Q2_K_L", "UD-Q2_K_XL", "UD-IQ2_M", "Q6_K":
        shutil.copy(tiny_gguf, folder / f"m-{quant}.gguf")
    with running_hub() as hub:
        hub.repositories[SMALL.repository], hub.commit = folder, SMALL.revision
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        yield hub


def plan(capsys, model: str, devices: str, *words: str) -> tuple[int, dict]:
    status = main(["plan", "--model", model, "--devices", devices, "--json", *words])
    return status, json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("typed", "quant"), [("Q2_K", "Q2_K"), ("iq2_m", "UD-IQ2_M"), ("Q6_K", "Q6_K")]
)
def test_a_type_is_installed_from_the_pinned_commit(
    hub, store, tiny_gguf, capsys, typed, quant
) -> None:
    with pinned_to(f"{NAME}:{typed}", tiny_gguf):
        assert main(["model", "add", f"{NAME}:{typed}"]) == 0
    manifest = store.manifest(f"{NAME}-{quant.lower()}")
    assert manifest.source == f"hf:{SMALL.repository}@{SMALL.revision}:m-{quant}.gguf"
    assert (entry_for(manifest.source), manifest.licence) == (lookup(NAME), "Apache-2.0")
    fetched = hub.weight_bytes()
    assert main(["model", "add", f"{NAME}:{typed}"]) == 0
    assert hub.weight_bytes() == fetched
    capsys.readouterr()
    assert plan(capsys, f"{NAME}:{typed}", PI)[1]["weights_bytes"] < 1e7, "as it is installed"
    assert main(["model", "rm", f"{NAME}:{typed}"]) == 0
    assert store.names() == []


@pytest.mark.parametrize(
    "source", [f"{NAME}:Q2_K", f"hf:{SMALL.repository}@{SMALL.revision}:m-Q2_K.gguf"]
)
def test_another_file_under_the_pinned_commit_is_not_downloaded(hub, store, capsys, source) -> None:
    assert main(["model", "add", source]) == 1
    problem, _, command = capsys.readouterr().err.partition("all the same: coeld ")
    assert ("sha256 differs" in problem, hub.sent, store.names()) == (True, [], [])
    assert main(command.split()) == 0


@pytest.mark.parametrize("where", ["mirror", "cache"])
def test_a_file_without_a_listed_hash_is_compared_with_the_catalogue(
    hub, store, tiny_gguf, monkeypatch, capsys, where
) -> None:
    monkeypatch.setattr(hub_server, "LARGE", ())
    if where == "cache":
        cache = Path(constants.HF_HUB_CACHE, f"models--{SMALL.repository.replace('/', '--')}")
        shutil.copytree(hub.repositories[SMALL.repository], cache / "snapshots" / SMALL.revision)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert main(["model", "add", f"{NAME}:Q2_K"]) == 1
    assert ("sha256" in capsys.readouterr().err, store.names()) == (True, [])
    with pinned_to(f"{NAME}:Q2_K", tiny_gguf):
        assert main(["model", "add", f"{NAME}:Q2_K"]) == 0


def test_the_default_type_is_the_entry_itself() -> None:
    assert lookup(f"{NAME}:q4_k_m") is lookup(NAME)
    assert lookup("qwen3-coder:Q2_K").name == "qwen3-coder-30b-a3b-q2_k", "Ollama's name"


@pytest.mark.parametrize(
    ("model", "said"),
    [
        (f"{NAME}:Q5_K_M", "m-Q6_K.gguf"),
        (f"{NAME}:small", "known to exist in Q4_K_M, Q4_K_S"),
        ("granite-3.1-1b-a400m:Q4_K_M", "--bits"),
    ],
)
def test_no_other_file_replaces_a_type_that_is_missing(hub, store, capsys, model, said) -> None:
    assert main(["model", "add", model]) == 1
    assert said in capsys.readouterr().err
    assert (hub.weight_bytes(), store.names()) == (0, [])


def test_run_names_a_file_that_fits_and_still_takes_the_one_asked_for(hub, capsys) -> None:
    assert main(["run", NAME, "Why?"]) == 1, "the hub lacks the default file's repository"
    problem, advice, *_, error = capsys.readouterr().err.splitlines()
    assert f"{NAME} needs" in problem
    assert advice.endswith(f"coeld run {NAME}:UD-Q3_K_XL")
    assert "fewer bits cost quality" in advice
    assert "Qwen/Qwen3-30B-A3B-GGUF" in error
    assert hub.weight_bytes() == 0


def test_the_list_names_the_files_that_fit(monkeypatch, capsys) -> None:
    names = NAME, "qwen3-coder-next", "olmoe-1b-7b"
    monkeypatch.setattr(listing, "catalogue", lambda: [*map(lookup, names)])
    assert main(["model", "list"]) == 0
    heading, line = capsys.readouterr().out.splitlines()[-2:]
    assert "fewer bits cost quality" in heading
    assert line.startswith(f"  {NAME}:UD-Q3_K_XL (13.8 GB, ")


@pytest.mark.parametrize(
    "devices", [PI, f"2x{PI}", pytest.param(f"3x{PI}", marks=pytest.mark.slow)]
)
def test_the_named_file_is_the_largest_that_fits(devices: str) -> None:
    entry, machines = lookup("qwen3.6-35b-a3b"), read_fleet(devices)
    smaller = named_fit(entry.name, catalogue_demand(entry), machines, True)["smaller"]
    files = listed_files(entry)
    fitting = (f.typed_name for f in files if fit(catalogue_demand(f), machines, False)["fits"])
    assert (smaller and smaller["name"]) == next(fitting, None)


def test_four_pis_hold_qwen3_coder_next_in_ud_iq2_m() -> None:
    entry = lookup("qwen3-coder-next:UD-IQ2_M")
    demand = catalogue_demand(entry)
    found = fit(demand, read_fleet(f"4x{PI}"), False)
    assert (found["fits"], found["offloading"]) == (True, False)
    size = demand.trunk_bytes + demand.bytes_of(demand.all_lots)
    assert size == pytest.approx(entry.download_bytes, rel=0.02)


def test_the_plan_names_a_file_that_it_then_fits(capsys) -> None:
    status, default = plan(capsys, NAME, "fleet.toml")
    assert (status, default["quant"]) == (3, "Q4_K_M")
    status, small = plan(capsys, default["smaller"]["name"], "fleet.toml")
    assert (status, small["quant"], small["smaller"]) == (0, "UD-Q3_K_XL", None)
    assert round(small["tokens_per_s"], 2) == default["smaller"]["tokens_per_s"]


def test_an_entry_is_planned_in_its_own_type(capsys) -> None:
    name, devices = "qwen3-4b-instruct-2507", f"4x{PI}"
    speed = plan(capsys, name, devices)[1]["tokens_per_s"]
    assert speed == plan(capsys, name, devices, "--quant", "Q4_K_M")[1]["tokens_per_s"]
