"""What doctor looks at when nobody answers, and what it mends."""

import json
import socket
from pathlib import Path

import pytest

from coeld import __version__, state_files
from coeld.diagnosis.checks import checks
from coeld.errors import StartError
from coeld.store.store import Store
from coeld.trust import swarm_key
from coeld.ui.cli import main
from coeld.wire.status import Check
from lab.models.importing import linked
from tests.harness.swarm_status import typed

WELL = {
    "versions": {"coeld": __version__},
    "verdict": {"state": "ready", "summary": "tiny can answer on this device."},
    "agent": {"store_trouble": "", "budget_is_measured": True},
    "engine": {"trouble": "", "model": "tiny", "load_trouble": "", "kernels": {}},
    "weights": {"fetching": ""},
    "sensors": {
        "memory": {"available_bytes": 10**9, "total_bytes": 2 * 10**9, "pressure_percent": 0},
        "heat": {"celsius": 50, "limit_celsius": None, "clock_full_mhz": 0, "complaints": []},
        "battery": None,
        "disk": {"free_bytes": 10**10, "read_mb_per_s": 0},
        "gpus": [],
    },
    "bus": {"links": [], "older": []},
    "node": {
        "routes": {"covered": 24, "total": 24, "missing_bytes": 0},
        "me": "a1",
        "members": [{"node": "a1", "name": "attic", "status": "alive"}],
    },
}


def advised(**changed: object) -> list[Check]:
    return [check for check in checks(typed(WELL | changed)) if check.advice]


def test_what_is_well_needs_nothing() -> None:
    assert advised() == []


def test_each_trouble_is_named_with_its_remedy() -> None:
    link = {"host": "pi", "port": 1883, "external": True, "trouble": "Wrong password: …"}
    assert advised(bus={"links": [link], "older": []})[0].found == "pi:1883 cannot be used"
    newer = [{"node": "1" * 16, "name": "attic", "host": "10.0.0.7"}]
    assert advised(bus=WELL["bus"] | {"newer": newer})[0].advice == "Update coeld here."
    heat = WELL["sensors"]["heat"] | {"complaints": ["under-voltage"]}
    assert "power supply" in advised(sensors=WELL["sensors"] | {"heat": heat})[0].advice


@pytest.mark.parametrize("state", ["starting", "degraded", "unavailable"])
def test_a_swarm_that_is_not_ready_is_the_only_finding_and_never_ok(state: str) -> None:
    verdict = {"state": state, "summary": "attic is away.", "advice": "Switch it on."}
    (check,) = advised(verdict=verdict, engine=WELL["engine"] | {"trouble": "Install a model."})
    assert (check.name, check.found) == ("swarm", f"{state}: attic is away.")


def test_doctor_names_a_daemon_that_hangs_and_says_everything_to_programs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coeld.ui.commands.doctor.STATUS_S", 0.2)
    monkeypatch.setenv("COELD_STORE", str(tmp_path))
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "s"))
        silent.listen()
        assert main(["doctor", "--json", "--socket", str(tmp_path / "s")]) == 1
    found = {check["name"]: check for check in json.loads(capsys.readouterr().out)}
    assert found["daemon"]["found"] == "does not answer"
    assert found["memory"]["advice"] == ""  # looked at all the same
    assert found["python"].keys() == {"name", "found", "advice"}


def test_doctor_removes_damaged_files_so_that_they_are_fetched_again(
    tiny_store: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store = linked(tiny_store, tmp_path / "store")
    ref = store.manifest("tiny").blobs()[3]
    data = bytearray(store.blob_path(ref).read_bytes())
    data[-1] ^= 1
    store.blob_path(ref).unlink()
    store.blob_path(ref).write_bytes(data)
    (tmp_path / "a.toml").write_text(f'[device]\nstore_dir = "{store.root}"')
    words = ["doctor", "--fix", "--config", str(tmp_path / "a.toml"), "--socket", "/nowhere"]
    assert main(words) == 1
    assert "1 were damaged" in capsys.readouterr().out
    assert not store.has(ref)


def test_doctor_names_the_file_that_keeps_the_daemon_from_starting(tmp_path, capsys) -> None:
    (tmp_path / "swarm.json").touch()
    config = tmp_path / "a.toml"
    config.write_text(f'[device]\nstate_dir = "{tmp_path}"\nstore_dir = "{tmp_path}/store"')
    assert main(["doctor", "--config", str(config), "--socket", str(tmp_path / "none")]) == 1
    assert f"!! file: {tmp_path}/swarm.json is damaged" in capsys.readouterr().out


@pytest.fixture
def doctor(tmp_path, capsys):
    """Runs the command without a daemon, and returns its output."""
    config = tmp_path / "a.toml"
    config.write_text(f'[device]\nstate_dir = "{tmp_path}"\nstore_dir = "{tmp_path}/store"')

    def run(*flags: str) -> str:
        main(["doctor", *flags, "--config", str(config), "--socket", str(tmp_path / "none")])
        return capsys.readouterr().out

    return run


def test_an_invalid_edit_never_replaces_the_spare_copy_and_is_kept(tmp_path, doctor) -> None:
    swarm_key.write(tmp_path, key := swarm_key.SwarmKey("home", swarm_key.new_key()))
    path = tmp_path / "swarm.json"
    path.write_text(edit := json.dumps(json.loads(path.read_text()) | {"neighbours": "pi"}))
    assert swarm_key.read(tmp_path) == key
    assert f"!! file: {path} is damaged" in doctor()
    assert f"{path}.rejected" in doctor("--fix")
    assert (swarm_key.read(tmp_path), state_files.is_intact(path)) == (key, True)
    assert (tmp_path / "swarm.json.rejected").read_text() == edit


def test_a_lost_swarm_key_stops_the_start_until_the_owner_restores_it(tmp_path, doctor) -> None:
    swarm_key.write(tmp_path, key := swarm_key.SwarmKey("home", swarm_key.new_key()))
    (tmp_path / "swarm.json").unlink()
    assert "swarm.json is missing" in doctor()
    with pytest.raises(StartError, match="coeld doctor --fix"):
        swarm_key.read(tmp_path)
    doctor("--fix")
    assert swarm_key.read(tmp_path) == key


def test_weights_without_a_manifest_go_only_on_request(tmp_path, doctor, monkeypatch) -> None:
    monkeypatch.setattr("coeld.ui.commands.doctor.IN_TRANSFER_S", 0)
    (store := Store(tmp_path / "store")).create()
    ref = store.put(b"weights")
    assert ("--remove-unused" in doctor("--fix"), store.has(ref)) == (True, True)
    doctor("--remove-unused")
    assert not store.has(ref)


def test_doctor_names_each_line_with_a_former_default_without_failing(tmp_path, capsys) -> None:
    config = tmp_path / "a.toml"

    def suggestions(*lines: str) -> list[dict[str, str]]:
        paths = f'[device]\nstate_dir = "{tmp_path}"\nstore_dir = "{tmp_path}/store"'
        config.write_text("\n".join([*lines, paths]))
        main(["doctor", "--json", "--config", str(config), "--socket", "/nowhere"])
        return [one for one in json.loads(capsys.readouterr().out) if "former" in one["found"]]

    found = suggestions(
        "memory.narrow = true",
        "[engine]",
        'prefix_cache_disk_mb = "2 GB"',
        "image_pixels_max = 400_000  # as it was",
    )
    assert [one["found"].partition(" is a ")[0] for one in found] == [
        f"{config}, line 1: `narrow = true`",
        f"{config}, line 3: `prefix_cache_disk_mb = 2000`",
        f"{config}, line 4: `image_pixels_max = 400000`",
    ]
    assert not any(one["advice"] for one in found)  # advice would make the command exit with 1
    assert not suggestions("[engine]", "prefix_cache_disk_mb = 500", "# image_pixels_max = 400000")
