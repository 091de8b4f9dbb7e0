"""The decisions of scripts/deploy, with fake services on hosts that are folders."""

import io
import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile
from zlib import crc32

import pytest

from coeld.ui.commands import service
from lab.daemons.agents import ROOT
from tests.harness.deploy_boards import Board, configured, deployed_boards, versions
from tests.harness.deploy_hosts import BROKEN, deploy, power_off, wheel_path

NO_WAIT = "--timeout=0"


@pytest.fixture(autouse=True)
def own_python_first(monkeypatch) -> None:
    """Every host starts `python3`, which may be a slow shim of a version manager."""
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")


@pytest.fixture
def boards(tmp_path: Path) -> list[Board]:
    """Their releases are incompatible. test_deploy_rolling.py has compatible ones."""
    boards = deployed_boards(tmp_path)
    for board in boards:
        board.protocols = lambda version: f"{crc32(version.encode())} 36 6 1"
    return boards


def interrupt(boards: list[Board], version: str) -> None:
    """Leave an upgrade unchecked since long ago."""
    boards[-1].after["switch"] = power_off
    assert not deploy(boards, version)[0]
    for board in boards:
        os.utime(board.home / "rollback/expected.json", (0, 0))


def test_new_hosts_form_one_swarm_and_a_repeat_restarts_nothing(boards) -> None:
    assert deploy(boards, "2")[0]
    assert [(len(board.swarm), board.starts) for board in boards] == [(3, 1)] * 3
    assert not boards[0].tokens


def test_a_new_host_gets_the_swarm_and_its_settings_in_any_order(boards, tmp_path) -> None:
    new = Board(tmp_path / "pi0", boards[0].tokens)
    assert "Joining pi0 to pi1" in deploy([new, *boards], "2")[1]
    assert new.settings.read_text().endswith("# first")


def test_a_failed_join_leaves_no_valid_token(boards) -> None:
    boards[2].depart()
    boards[2].after["join"] = lambda: sys.exit("the connection ended.")
    assert not deploy(boards, "2")[0]
    assert not boards[0].tokens


def test_an_upgrade_leaves_only_the_new_release(boards) -> None:
    succeeded, said = deploy(boards, "10")
    assert succeeded
    assert "downgrade" not in said
    assert versions(boards) == {"10"}


def test_hosts_install_the_versions_in_the_wheels_lock_file(boards) -> None:
    assert "--constraint" not in boards[1].pip_commands[-1]
    with ZipFile(wheel_path(boards[0], "3"), "w") as wheel:
        wheel.writestr("coeld/constraints.txt", "numpy==2.0.0")
    interrupt(boards, "3")
    words = boards[1].pip_commands[-1]
    assert Path(words[words.index("--constraint") + 1]).read_text() == "numpy==2.0.0"


def python(path: Path, minor: int) -> str:
    """Write a program that describes itself like this version of Python."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\necho {minor} '{path}'\n")
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def old_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave only Python 3.10 on the PATH, as on JetPack 6."""
    python(tmp_path / "bin/python3", 10)
    for program in "tar", "gzip":
        (tmp_path / "bin" / program).symlink_to(shutil.which(program))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SUDO_USER", raising=False)


def test_each_host_uses_its_own_python_and_first_that_of_its_service(
    boards, old_python, tmp_path
) -> None:
    manuals = python(tmp_path / ".coeld-python/bin/python", 12)
    python(tmp_path / "bin/python3.13", 13)
    environment = boards[0].home / "releases/2 a/bin/python"
    environment.parent.mkdir(parents=True)
    environment.symlink_to(sys.executable)
    (boards[0].home / "coeld").write_text(f"#!/bin/sh\npython='{environment}'\n")
    oldest = python(boards[1].root / "venv/bin/python", 11)
    (boards[1].units / "coeld.service").write_text(f"ExecStart={oldest} -m coeld up")
    assert deploy(boards, "3")[0]
    wanted = [os.path.realpath(sys.executable), oldest, manuals]
    assert [board.pythons["stage"] for board in boards] == wanted
    assert deploy(boards, "3", "--python=/opt/python")[0]
    assert {board.pythons["stage"] for board in boards} == {"/opt/python"}


def test_a_host_without_a_suitable_python_gets_an_offer(boards, old_python, tmp_path) -> None:
    python(tmp_path / "bin/python3.12", 15)
    succeeded, said = deploy(boards[:1], "3")
    assert not succeeded
    assert said.startswith("pi1: coeld needs Python 3.11 to 3.14")
    assert said.endswith("No service was changed.")
    assert "Agree in a terminal to fetch Python" in said
    found = python(tmp_path / "bin/python3.11", 11)
    assert deploy(boards, "3")[0]
    assert boards[0].pythons["stage"] == found


@pytest.mark.parametrize(("typed", "is_fetched"), [("y\ny\n", True), ("\n", False)])
def test_python_is_fetched_if_the_owner_agrees(boards, old_python, monkeypatch, typed, is_fetched):
    stdin = io.StringIO(typed)
    stdin.isatty = lambda: True
    monkeypatch.setattr(sys, "stdin", stdin)
    boards[0].script["fetch_python"] = lambda: "/fetched/python"
    succeeded, said = deploy(boards[:1], "3")
    assert "Fetch Python 3.14 from conda-forge" in said
    assert succeeded == (boards[0].pythons["stage"] == "/fetched/python") == is_fetched


def test_a_host_without_any_python_gets_the_command(tmp_path: Path) -> None:
    """This `ssh` runs the command here, as root would, and with no Python on the PATH."""
    programs = {"ssh": 'for last; do :; done; exec /bin/sh -c "$last"', "id": "echo 0"}
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "env").symlink_to(shutil.which("env"))
    command = sys.executable, ROOT / "scripts/deploy.py", "--wheel=unused", "pi1"
    done = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert done.stderr.startswith("pi1: it has no Python. Run there: sudo apt install python3")


def test_the_host_with_the_oldest_c_library_provides_the_wheel(boards) -> None:
    for board, glibc in zip(boards, ("2.41", "2.35", "2.36"), strict=True):
        fake = {"libc_ver": lambda glibc=glibc: ("glibc", glibc), "machine": lambda: "other"}
        board.script["platform"] = SimpleNamespace(**fake)
    assert deploy(boards, "3")[1].startswith("pi2: no --wheel is named")


def test_a_host_that_cannot_stage_stops_all_before_the_switch(boards) -> None:
    boards[1].after["stage"] = lambda: sys.exit("No space left")
    assert "pi2: No space left\nNo service was changed." in deploy(boards, "3")[1]
    assert [board.starts for board in boards] == [1] * 3


@pytest.mark.parametrize("code", [500, 503])
def test_one_failing_host_takes_all_back_with_their_settings(boards, tmp_path, code) -> None:
    boards[1].failing["3"] = code
    _, said = deploy(boards, "3", configured(tmp_path, "# second"), NO_WAIT)
    assert "All run their previous version again" in said
    assert versions(boards) == {"2"}
    assert boards[0].settings.read_text().endswith("# first")
    assert f"{boards[0].settings}.rejected" in said
    assert Path(f"{boards[0].settings}.rejected").read_text().endswith("# second")


def test_an_upgrade_that_loses_a_member_goes_back_and_can_be_repeated(boards) -> None:
    boards[0].after["switch"] = boards[2].stop
    assert "it does not see pi3" in deploy(boards[:2], "3", NO_WAIT)[1]
    assert versions(boards[:2]) == {"2"}
    assert deploy(boards[:2], "3", NO_WAIT)[0]


@pytest.mark.parametrize("archive_has_state", [False, True])
def test_a_rollback_leaves_the_state_and_the_owners_drop_ins(boards, archive_has_state) -> None:
    state, drop_ins = boards[0].state, boards[0].units / "coeld.service.d"
    for name in "swarm.json", "keys.json":
        (state / name).write_text("before")
    interrupt(boards, f"3{BROKEN}")
    if archive_has_state:  # as scripts/deploy of cb53671a wrote it
        archive = boards[0].home / "rollback/files.tar"
        subprocess.run(["tar", "-rf", archive, *state.iterdir()], check=True)
    drop_ins.mkdir()
    kept = state / "swarm.json", state / "used-tokens", drop_ins / "override.conf"
    for path in (*kept, drop_ins / "coeld-gpu.conf"):
        path.write_text("after")
    (state / "keys.json").unlink()
    assert "All run their previous version again" in deploy(boards, f"3{BROKEN}")[1]
    found = {path: path.read_text() for path in (*state.iterdir(), *drop_ins.iterdir())}
    assert found == dict.fromkeys(kept, "after")


def test_a_rollback_covers_every_unit_file_that_the_service_installs() -> None:
    paths = {value for value in vars(service).values() if isinstance(value, Path)}
    paths |= {service.UNITS / name for name in service.NAMES}
    replaced = runpy.run_path(str(ROOT / "scripts/deploy_host.py"))["REPLACED"]
    assert {path for path in paths if service.UNITS in path.parents} <= set(replaced)


def test_a_release_that_fails_on_one_host_becomes_the_fallback_on_none(boards) -> None:
    boards[1].failing["3"] = 503
    interrupt(boards, "3")
    interrupt(boards, f"4{BROKEN}")
    assert "Its fallback is kept" in deploy(boards, "3", NO_WAIT)[1]
    assert versions(boards) == {"2"}


def test_an_interrupted_upgrade_that_works_becomes_the_fallback(boards) -> None:
    interrupt(boards, "3")
    assert not deploy(boards, f"4{BROKEN}")[0]
    assert versions(boards) == {"3"}


def test_an_interrupted_rollback_can_be_repeated(boards) -> None:
    boards[0].after["restore"] = lambda: sys.exit("the connection ended.")
    assert "Going back failed too" in deploy(boards, f"3{BROKEN}")[1]
    assert not deploy(boards, f"3{BROKEN}")[0]
    assert versions(boards) == {"2"}


def test_a_removal_during_an_upgrade_is_no_failure_and_is_not_undone(boards) -> None:
    boards[0].after["switch"] = lambda: boards[2].depart("pi1")
    assert "Joining" not in deploy(boards, "3", NO_WAIT)[1]
    assert versions(boards) == {"3"}


def test_a_host_that_leaves_while_the_command_runs_is_not_joined_again(boards) -> None:
    boards[2].after["stage"] = boards[2].depart
    assert deploy(boards, "3")[0]
    assert len(boards[0].swarm) == 2


def test_a_removed_host_gets_no_token(boards) -> None:
    boards[2].depart("pi1")
    succeeded, said = deploy(boards, "2")
    assert not succeeded
    assert "has shut them out: pi3" in said
    assert len(boards[0].swarm) == 2


@pytest.mark.parametrize(
    ("typed", "options", "version"),
    [("y\n", [], "1.9"), ("\n", [], "2"), ("", [], "2"), ("", ["--yes"], "1.9"), (None, [], "1.9")],
)
def test_a_downgrade_warns_and_asks_in_a_terminal(boards, monkeypatch, typed, options, version):
    stdin = io.StringIO(typed)
    stdin.isatty = lambda: typed is not None
    monkeypatch.setattr(sys, "stdin", stdin)
    assert "coeld 1.9 is a downgrade (pi1 has 2," in deploy(boards, "1.9", *options)[1]
    assert versions(boards) == {version}


@pytest.mark.parametrize("older", ["2", "2.post20260101000000+g99999999"])
def test_a_downgrade_is_noticed_while_the_service_is_stopped(boards, older) -> None:
    assert deploy(boards, "2.post20260102000000+g11111111")[0]
    boards[0].stop()
    assert "is a downgrade" in deploy(boards[:1], older)[1]
