"""`coeld model` as a user sees it."""

import argparse
import json
import os
import re
import shlex
from pathlib import Path

import pytest

from coeld.errors import BadRequest, ModelError, UnknownModel
from coeld.importing.sources.catalogue import catalogue, lookup
from coeld.importing.sources.names import name_after
from coeld.planning.fleet import read_fleet
from coeld.store.integrity.scrub import unused_weights
from coeld.store.shape import matrix_form
from coeld.store.staging import unfinished
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.ui.commands import model as model_command
from coeld.ui.models import fitting
from coeld.ui.models import listing as model_list
from coeld.ui.render.progress import Lines
from tests.harness.swarm_status import typed


def run(*words: str) -> int:
    parser = argparse.ArgumentParser()
    model_command.add_arguments(parser)
    args = parser.parse_args(words)
    status: int = args.run(args) or 0
    return status


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """`list` plans every model that it offers, so it offers one, unless a test restores them."""
    monkeypatch.setattr(model_list, "catalogue", lambda: [lookup("smollm2-135m-instruct")])
    monkeypatch.setenv("COELD_STORE", str(tmp_path / "store"))
    monkeypatch.setattr(model_list, "socket_of", lambda _: tmp_path / "no.sock")
    monkeypatch.setattr(fitting, "this_machine", lambda _: read_fleet("raspberry-pi-5")[0])
    return tmp_path / "store"


Captured = pytest.CaptureFixture[str]


def listed(capsys: Captured, key: str) -> list:
    capsys.readouterr()
    run("list", "--json")
    return json.loads(capsys.readouterr().out)[key]


def test_a_file_is_added_listed_and_removed(place, tiny_gguf, capsys, monkeypatch) -> None:
    monkeypatch.setattr(model_list, "catalogue", catalogue)
    assert run("add", str(tiny_gguf), "--name", "mine") == 0
    said = capsys.readouterr()
    assert "mine: " in said.out
    assert ", 3 layers, " in said.out
    assert "try: coeld bench mine" in said.out
    assert "importing 100 %" in said.err

    assert run("list") == 0
    shown = capsys.readouterr().out
    assert "mine  " in shown
    assert "qwen3-30b-a3b * " in shown
    assert "granite-3.1-1b-a400m  " in shown
    assert "* untested with its trained weights" in shown
    assert run("list", "--json") == 0
    listed = json.loads(capsys.readouterr().out)
    assert [model["name"] for model in listed["installed"]] == ["mine"]
    assert listed["installed"][0]["experts"] == 8
    assert "smollm2-135m-instruct" in [model["name"] for model in listed["available"]]
    assert {model["tested"] for model in listed["available"]} == {True, False}

    assert run("rm", "mine") == 0
    assert Store(place).names() == []


def test_without_a_name_a_file_is_called_after_itself(place: Path, tiny_gguf: Path) -> None:
    path = place.parent / "My Model (Q8).gguf"
    path.write_bytes(tiny_gguf.read_bytes())
    assert run("add", str(path)) == 0
    assert Store(place).names() == ["my-model--q8-"]


@pytest.mark.parametrize("words", [("add", "nothing"), ("rm", "nothing")])
def test_an_unknown_name_is_an_error(place: Path, words: tuple[str, ...]) -> None:
    with pytest.raises(UnknownModel, match="'nothing'"):
        run(*words)


def test_a_known_model_does_not_take_the_name_of_another(place: Path, tiny_gguf: Path) -> None:
    run("add", str(tiny_gguf), "--name", "mine")
    with pytest.raises(ModelError, match="'mine' is installed already"):
        run("add", "smollm2-135m-instruct", "--name", "mine")


def test_a_known_model_that_is_installed_is_not_fetched_again(place: Path, tiny_gguf: Path) -> None:
    run("add", str(tiny_gguf), "--name", "smollm2-135m-instruct")
    before = Store(place).manifest("smollm2-135m-instruct")
    assert run("add", "smollm2-135m-instruct") == 0
    assert Store(place).manifest("smollm2-135m-instruct") == before


@pytest.mark.parametrize("words", ["--bits 4", "--trunk-bits 8", "--budget 1MB --calibrate t.txt"])
def test_a_known_model_that_is_installed_is_not_taken_for_another_width_of_it(
    place: Path, tiny_gguf: Path, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    monkeypatch.chdir(place.parent)
    Path("t.txt").write_text("a text")
    run("add", str(tiny_gguf), "--name", "smollm2-135m-instruct")
    with pytest.raises(ModelError, match="is installed already"):
        run("add", "smollm2-135m-instruct", *words.split())


@pytest.mark.parametrize(
    "words",
    ["--calibrate /nowhere", "--report", "--budget 1MB", "--budget 1MB --calibrate t.txt --bits 4"],
)
def test_what_does_not_go_together_is_refused_before_anything_is_fetched(
    place: Path, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    monkeypatch.chdir(place.parent)
    Path("t.txt").write_text("a text")
    monkeypatch.setattr(model_command, "install_with_progress", lambda *_: pytest.fail("fetched"))
    with pytest.raises(BadRequest, match="--budget"):
        run("add", "smollm2-135m-instruct", *words.split())


def test_a_damaged_model_is_listed_and_can_be_removed(
    place: Path, tiny_gguf: Path, capsys: Captured
) -> None:
    run("add", str(tiny_gguf))
    (place / "models/tiny.json.spare").unlink()
    (place / "models" / "tiny.json").write_text("{}")
    assert run("list") == 0
    assert "DAMAGED" in capsys.readouterr().out
    assert run("rm", "tiny") == 0
    assert list((place / "blobs").iterdir()) == []


def add_interrupted(*words: str) -> None:
    def interrupt(*_arguments: object) -> None:
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Store, "save", interrupt)
        assert main(["model", "add", *words]) == 130


def test_an_interruption_is_reported_without_a_traceback(
    place: Path, tiny_gguf: Path, capsys: Captured
) -> None:
    add_interrupted(str(tiny_gguf))
    assert "to continue" in capsys.readouterr().err
    assert Store(place).names() == []


def test_a_terminal_gets_a_bar(
    place: Path, tiny_gguf: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    assert run("add", str(tiny_gguf)) == 0
    assert "importing" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("hf:Qwen/Qwen3-0.6B@main", "qwen3-0.6b"),
        ("./models/OLMoE 1B/", "olmoe-1b"),
        ("a.Q8_0.gguf", "a.q8_0"),
        ("UPPER.GGUF", "upper"),
        ("🦊 fox.gguf", "fox"),
        ("Café.gguf", "cafe"),
    ],
)
def test_a_source_gives_the_name(source: str, name: str) -> None:
    assert name_after(source) == name


@pytest.mark.parametrize("source", ["Моя модель.gguf", "模型 7b.gguf", "🦊.gguf"])
def test_a_file_whose_name_would_lose_letters_needs_another_name(
    place: Path, tiny_gguf: Path, source: str
) -> None:
    path = place.parent / source
    path.write_bytes(tiny_gguf.read_bytes())
    with pytest.raises(ModelError, match="--name"):
        run("add", str(path))
    assert run("add", str(path), "--name", "mine") == 0


def test_bits_are_chosen_for_experts_and_trunk(place: Path, tiny_gguf: Path) -> None:
    assert run("add", str(tiny_gguf), "--bits", "4", "--trunk-bits", "32") == 0
    manifest = Store(place).manifest("tiny")
    assert matrix_form(manifest.experts[0][0], "fc1", 128, 64).bits == 4
    assert matrix_form(manifest.trunk[0], "o", 64, 64).bits == 32


@pytest.mark.parametrize(("option", "bits"), [("--bits", "5"), ("--trunk-bits", "2")])
def test_a_width_that_does_not_exist_is_answered_with_those_that_do(
    place: Path, capsys: Captured, option: str, bits: str
) -> None:
    with pytest.raises(SystemExit):
        run("add", "smollm2-135m-instruct", option, bits)
    choices = "8, 4, 3, 2, 32" if option == "--bits" else "8, 6, 5, 4, 32"
    assert f"choose from {choices}" in capsys.readouterr().err.replace("'", "")  # 3.14 quotes them
    assert not place.exists()


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("other", "model rm other"),
        ("tiny", "model rm tiny --unfinished"),
        ("other", "doctor --fix --socket nowhere"),
    ],
)
def test_remains_are_listed_and_removed_without_touching_installed_models(
    place: Path, tiny_gguf: Path, capsys: Captured, name: str, command: str
) -> None:
    run("add", str(tiny_gguf), "--bits", "8")
    before = set(place.rglob("*"))
    add_interrupted(str(tiny_gguf), "--bits", "32", "--name", name, "--update")
    assert f"coeld model rm {name} --unfinished" in capsys.readouterr().err
    size = sum(path.stat().st_size for path in set(place.rglob("*")) - before if path.is_file())
    assert listed(capsys, "unfinished") == [{"name": name, "bytes": size}]
    main(command.split())
    assert set(place.rglob("*")) == before


def test_suggested_commands_reach_the_store_that_was_named(
    place: Path, tiny_gguf: Path, capsys: Captured
) -> None:
    other = place.with_name("my models")
    assert run("add", str(tiny_gguf), "--store", str(other)) == 0
    assert Store(other).names() == ["tiny"]
    assert f"coeld run tiny --store '{other}'" in capsys.readouterr().out
    before = set(other.rglob("*"))
    add_interrupted(str(tiny_gguf), "--bits", "32", "--name", "wide", "--store", str(other))
    assert main(shlex.split(capsys.readouterr().err.rpartition(": coeld ")[2])) == 0
    assert set(other.rglob("*")) == before


def test_removing_a_model_to_make_room_keeps_an_unfinished_import(
    place: Path, tiny_gguf: Path, tiny_next_gguf: Path
) -> None:
    run("add", str(tiny_gguf))
    add_interrupted(str(tiny_next_gguf), "--name", "next")
    before = unfinished(Store(place))
    run("rm", "tiny")
    assert unfinished(Store(place)) == before != {}


def test_remains_of_an_import_without_a_name_count_as_unused(place: Path) -> None:
    store = Store(place)
    with store.lock():
        store.put(b"weights")
        (store.partial / "0123.journal").write_text("[]")
    assert unfinished(store) == {}
    assert [path.read_bytes() for path in unused_weights(store)] == [b"weights"]


def test_the_configured_store_is_used(
    place: Path, tiny_gguf: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    monkeypatch.chdir(place.parent)
    Path("agent.toml").write_text(f'[device]\nstore_dir = "{place.parent / "ssd"}"')
    run("add", str(tiny_gguf))
    assert " kB once installed in " in capsys.readouterr().err.splitlines()[0]
    assert Store(place.parent / "ssd").names() == ["tiny"]
    assert run("rm", "tiny") == 0
    assert not place.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_what_root_adds_belongs_to_the_owner_of_the_store(place: Path, tiny_gguf: Path) -> None:
    place.mkdir()
    os.chown(place, 4321, 4321)
    run("add", str(tiny_gguf))
    assert {path.stat().st_uid for path in place.rglob("*")} == {4321}


def test_the_list_says_what_fits_this_device_and_a_swarm_without_a_model(
    place: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    device = {"status": "alive", "engine": False, "name": "", "stays_wide": False}
    device |= {"memory_budget_bytes": 4 * 10**9, "kernel_mb_per_s": 10_000}
    members = [device | {"node": letter * 16} for letter in "ab"]
    status = {"node": {"me": "a" * 16, "members": members}}
    monkeypatch.setattr(model_list, "catalogue", catalogue)
    monkeypatch.setattr(model_list, "get_status", lambda *_: typed(status))
    run("list")
    shown = capsys.readouterr().out
    assert max(map(len, shown.splitlines()[1:])) <= 80
    rows = {row.split()[0]: " ".join(row.split()) for row in re.split(r"\n  (?=\S)", shown)}
    assert "this swarm tok/s" in rows["name"]
    assert re.search(r"fits \d.*alone: \S+ tok/s", rows["granite-3.1-1b-a400m"])
    assert re.search(r"fits \d.*alone: .* short", rows["olmoe-1b-7b"])
    assert rows["qwen3-30b-a3b"].count("GB short") == 2
    assert "MB of memory" in rows["all-minilm-l6-v2"]

    for member in members:  # their stores are empty, so the speed of their disks is not known
        member["disk_free_bytes"] = 30 * 10**9
    run("list", "--json")
    listed = {model["name"]: model for model in json.loads(capsys.readouterr().out)["available"]}
    fitting, larger = listed["qwen3-30b-a3b"]["device"], listed["qwen3-next-80b-a3b"]
    assert (fitting["offloading"], fitting["tokens_per_s"]) == (True, None)
    assert (larger["device"]["offloading"], larger["swarm"]["offloading"]) == (False, True)


def test_rate_and_time_left_leave_out_what_was_resumed(capsys: Captured) -> None:
    report = Lines(iter([0.0, 10.0, 20.0]).__next__)
    for megabytes in (500, 550, 600):
        report(megabytes * 10**6, 10**9, "downloading")
    assert capsys.readouterr().err.splitlines() == [
        "downloading 50 % of 1.0 GB",
        "downloading 60 % of 1.0 GB, 5.0 MB/s, 80 s left",
    ]


@pytest.mark.parametrize("typed", ["SmolLM2-135M-Instruct:latest", "smollm2:135m"])
def test_commands_resolve_names_alike(
    place: Path, tiny_gguf: Path, typed: str, capsys: Captured
) -> None:
    assert run("add", str(tiny_gguf), "--name", "SmolLM2-135M-Instruct") == 0
    assert main(["bench", typed, "--prompt-tokens", "100000", "--threads", "1"]) != 0
    assert "context" in capsys.readouterr().err, "it has found the model"
    assert main(["plan", "--model", typed, "--devices", "n100", "--json"]) == 0
    assert "SmolLM2-135M" not in capsys.readouterr().out, "not the catalogue's shape"
    assert run("rm", typed) == 0
    assert Store(place).names() == []


def damage(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.chmod(0o644)
    path.write_bytes(data)


@pytest.mark.parametrize("options", [(), ("--update",)])
def test_adding_a_damaged_model_again_repairs_it(
    place: Path, tiny_gguf: Path, options: tuple[str, ...]
) -> None:
    store = Store(place)
    run("add", str(tiny_gguf))
    manifest = store.manifest("tiny")
    damage(store.blob_path(manifest.experts[1][2]))
    assert run("add", str(tiny_gguf), *options) == 0
    store.verify(manifest.blobs())
    with pytest.raises(ModelError, match="nothing to update" if options else "installed already"):
        run("add", str(tiny_gguf), *options)
    assert (store.models(), unfinished(store), store.unused_blobs()) == ([manifest], {}, set())


def test_a_repair_slices_experts_as_they_are_installed(place: Path, tiny_gguf: Path) -> None:
    """An earlier release may have had another default."""
    run("add", str(tiny_gguf), "--slices", "2")
    manifest = Store(place).manifest("tiny")
    damage(Store(place).blob_path(manifest.experts[1][1]))
    assert run("add", str(tiny_gguf)) == 0
    Store(place).verify(manifest.blobs())


def test_a_damaged_model_is_marked_and_not_replaced_by_other_weights(
    place: Path, tiny_gguf: Path, tiny_next_gguf: Path, capsys: Captured
) -> None:
    store = Store(place)
    run("add", str(tiny_gguf))
    manifest = store.manifest("tiny")
    damage(store.blob_path(manifest.experts[1][2]))
    with pytest.raises(ModelError, match="same options"):
        run("add", str(tiny_next_gguf))
    assert (store.models(), unfinished(store), store.unused_blobs()) == ([manifest], {}, set())
    run("list")
    assert "INCOMPLETE: 1 of its files" in capsys.readouterr().out


def test_an_alias_is_made_listed_and_removed(
    place: Path, tiny_gguf: Path, capsys: Captured
) -> None:
    run("add", str(tiny_gguf))
    assert run("cp", "Tiny:latest", "gpt-4o-mini") == run("cp", "gpt-4o-mini", "third") == 0
    run("list")
    assert "third  alias of tiny" in capsys.readouterr().out
    with pytest.raises(BadRequest, match="also served as gpt-4o-mini, third"):
        run("rm", "tiny")
    with pytest.raises(UnknownModel):
        run("cp", "nothing", "other")
    assert (run("rm", "third"), Store(place).names()) == (0, ["tiny"])
    assert (run("rm", "tiny", "--force"), Store(place).names()) == (0, [])


def test_aliases_of_earlier_releases_are_read(place, tiny_gguf, capsys) -> None:
    run("add", str(tiny_gguf))
    (place / "aliases.json").write_text(
        '{"aliases":[["ada",1,"tiny"],["third",3,""]],"version":1}\n'
    )
    assert listed(capsys, "aliases") == [{"name": "ada", "model": "tiny"}]


def test_reasoning_can_be_turned_off_in_an_alias_of_an_earlier_release(place, tiny_gguf, capsys):
    run("add", str(tiny_gguf))
    (place / "aliases.json").write_bytes(
        b'{"aliases":[["biscuit",1,"tiny",{"system":"Woof.","seed":7,"stop":["END"],'
        b'"num_predict":3},""]],"version":2}\n \t\t\t\t\t\t\t\t  \t    \t \t  \t\t\t\t       '
        b"\t\t\t\t\t \t   \t \t\t\t       \t  \t    \t \n"
    )
    stored = {"name": "biscuit", "system": "Woof.", "seed": 7, "stop": ["END"], "num_predict": 3}
    run("cp", "biscuit", "quick", "--set", "think=false")
    assert listed(capsys, "defaults") == [stored, stored | {"name": "quick", "think": False}]


def test_defaults_are_inherited_and_removed_with_their_model(place, tiny_gguf, capsys) -> None:
    run("add", str(tiny_gguf))
    run("cp", "tiny", "tiny", "--system", "Be brief.", "--set", "top_k=3")
    run(
        "cp",
        "tiny",
        "me/fast",
        "--set=kl_budget=.03",
        "--set=top_k=",
        "--set=stop=1",
        "--set=stop=a=",
    )
    assert listed(capsys, "defaults") == [
        {"name": "me--fast", "system": "Be brief.", "stop": ["1", "a="], "kl_budget": 0.03},
        {"name": "tiny", "system": "Be brief.", "top_k": 3},
    ]
    with pytest.raises(BadRequest, match="temperature"):
        run("cp", "tiny", "hot", "--set", "temperature=nan")
    assert run("rm", "me/fast") == run("rm", "tiny") == run("add", str(tiny_gguf)) == 0
    assert listed(capsys, "defaults") == []
