"""scripts/deploy with compatible releases, on fake services. tests/installed uses real ones."""

import io
import re
import runpy
import subprocess
import sys
from itertools import repeat
from pathlib import Path

import pytest

from coeld import __version__
from coeld.engine.parallel.transport import frames
from coeld.wire import records
from lab.daemons.agents import ROOT
from tests.harness.deploy_boards import Board, configured, deployed_boards, versions
from tests.harness.deploy_hosts import BROKEN, deploy, power_off

NO_WAIT, NO_DRAIN = "--timeout=0", "--drain-timeout=0"


@pytest.fixture
def boards(tmp_path: Path) -> list[Board]:
    boards = deployed_boards(tmp_path)
    for board in boards:
        board.script["find_python"] = lambda: "python3"  # the search starts processes
    return boards


def require_one_at_a_time(boards: list[Board]) -> None:
    """Makes the boards slow to load, and fails the test if one stops while another is not back."""
    for board in boards:

        def stop(board: Board = board) -> None:
            assert all(other.is_serving for other in boards if other is not board)
            board.running = False

        board.load_checks, board.stop = 3, stop


def restarts(said: str) -> list[str]:
    return re.findall(r"(pi\d): restarting", said)


def typed(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    stdin = io.StringIO(text)
    stdin.isatty = lambda: True
    monkeypatch.setattr(sys, "stdin", stdin)


def test_the_protocols_of_this_release_can_be_read() -> None:
    """If they move, every upgrade silently restarts all hosts together."""
    code = runpy.run_path(str(ROOT / "scripts/deploy_host.py"))["READ_PROTOCOLS"]
    said = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True)
    numbers = records.VERSION, frames.VERSION, frames.NUMERICS, records.LEVEL
    assert said.split() == [__version__, *map(str, numbers)]


@pytest.mark.parametrize("version", ["3", "1"])
def test_a_host_restarts_only_when_the_last_serves_its_share(boards, version) -> None:
    require_one_at_a_time(boards)
    succeeded, said = deploy(boards, version, NO_DRAIN)
    assert succeeded
    assert restarts(said) == ["pi1", "pi2", "pi3"]
    assert said.count("[2/3] pi2: waiting: it does not serve its share of tiny yet.") == 1
    assert boards[2].is_serving
    assert versions(boards) == {version}


def test_a_host_that_is_named_alone_must_open_the_model_and_serve_its_share(boards) -> None:
    boards[0].load_checks, boards[0].open_checks = 4, 2
    said = deploy(boards[:1], "3")[1]
    assert "waiting: it has not opened tiny yet." in said
    assert boards[0].is_serving


@pytest.mark.parametrize(
    "protocols", ["16 36 6 1", "17 35 6 1", "17 36 5 1", "17 36 6 0", "unknown"]
)
def test_one_incompatible_host_makes_all_switch_together(boards, protocols) -> None:
    boards[1].protocols = lambda version: protocols if version == "2" else "17 36 6 1"
    assert "together, because the releases are not compatible" in deploy(boards, "3")[1]
    assert versions(boards) == {"3"}


def test_releases_before_the_baseline_switch_together_even_among_themselves(boards) -> None:
    for board in boards:
        board.protocols = lambda _: "17 36 6 0"
    assert "pi3 together" in deploy(boards, "3")[1]


def test_a_higher_level_is_no_reason_to_switch_together(boards) -> None:
    for board in boards:
        board.protocols = lambda version: "17 36 6 1" if version == "2" else "17 36 6 2"
    assert "one at a time" in deploy(boards, "3")[1]


def test_new_settings_and_the_option_switch_all_together(boards, tmp_path) -> None:
    assert "because their settings change" in deploy(boards, "3", configured(tmp_path, "#"))[1]
    assert "because --together" in deploy(boards, "4", "--together")[1]


def test_a_host_whose_service_is_down_does_not_restart_the_others_together(boards) -> None:
    boards[1].protocols = lambda version: "unknown" if version == "2" else "17 36 6 1"
    boards[1].stop()
    said = deploy(boards, "3")[1]
    assert restarts(said) == ["pi1", "pi2", "pi3"]
    assert "not named" not in said
    assert versions(boards) == {"3"}


@pytest.mark.parametrize("kind", ["received", "coordinated"])
def test_a_host_finishes_its_running_answers_first(boards, kind) -> None:
    answers = repeat(1, 30)
    setattr(boards[1], kind, answers)
    left_at_switch = []
    boards[1].after["save"] = lambda: left_at_switch.extend(answers)
    said = deploy(boards, "3")[1]
    assert "pi2: waiting for up to 300 s, because it has running answers." in said
    assert "pi1: waiting" not in said
    assert not left_at_switch


def test_the_wait_for_running_answers_ends(boards) -> None:
    boards[1].received = repeat(1)
    assert "pi2: going on after 0 s (--drain-timeout)" in deploy(boards, "3", NO_DRAIN)[1]
    assert versions(boards) == {"3"}


def test_a_host_waits_while_the_swarm_cannot_spare_it(boards) -> None:
    def obstacle(version: str) -> str:
        said = deploy(boards[:2], version, NO_DRAIN, NO_WAIT)[1]
        return re.findall("pi1: going on .* although (.*)", said)[0]

    boards[2].checks_left = 1
    assert obstacle("3") == "standbys are serving the share of pi3."
    boards[2].checks_left, boards[1].avoided = 0, {"pi3": "silent"}
    assert obstacle("4") == "requests are avoiding pi3."
    boards[1].avoided, boards[1].routes.next = {}, "a group of 3 devices"
    assert obstacle("5") == "tiny is being divided anew."


def test_a_host_that_is_left_out_for_its_speed_counts_as_serving(boards) -> None:
    for board in boards:
        board.routes.left_out = ["pi1"]
    said = deploy(boards, "3", NO_DRAIN, NO_WAIT)[1]
    assert "pi1: it is back in service" in said
    assert "going on" not in said


def test_a_swarm_without_a_model_or_unable_to_serve_it_is_upgraded_without_a_wait(boards) -> None:
    for board in boards:
        board.routes.covered, board.routes.next = 0, "a group of 3 devices"
    assert "waiting" not in deploy(boards, "3")[1]
    for board in boards:
        board.has_model = False
    assert "waiting" not in deploy(boards, "4")[1]
    assert versions(boards) == {"4"}


def test_a_failure_restores_only_the_switched_hosts_one_at_a_time(boards) -> None:
    require_one_at_a_time(boards)
    boards[1].failing["3"] = 500
    succeeded, said = deploy(boards, "3", NO_DRAIN)
    assert not succeeded
    assert restarts(said) == ["pi1", "pi2", "pi2", "pi1"]
    assert said.endswith("All run their previous version again.")
    assert versions(boards) == {"2"}


def test_a_release_that_cannot_load_its_share_fails_although_the_others_answer(boards) -> None:
    boards[0].cannot_load.add("3")
    assert "pi1: it cannot load its share of tiny" in deploy(boards, "3", NO_WAIT)[1]
    assert versions(boards) == {"2"}
    boards[0].cannot_load.add("2")  # now the upgrade makes nothing worse
    assert deploy(boards, "3", NO_WAIT)[0]


def test_a_host_that_fails_after_its_own_turn_stops_the_upgrade(boards) -> None:
    boards[1].after["switch"] = lambda: boards[0].failing.update({"3": 500})
    assert restarts(deploy(boards, "3")[1]) == ["pi1", "pi2", "pi2", "pi1"]
    assert versions(boards) == {"2"}


def test_a_host_that_cannot_be_restored_does_not_hold_up_the_others(boards) -> None:
    boards[1].failing["3"] = 500
    boards[1].after["restore"] = lambda: sys.exit("the connection ended.")
    assert deploy(boards, "3")[1].endswith("Going back failed too. Repeat this command.")
    assert boards[0].version == "2"
    assert deploy(boards, "2")[0]
    assert versions(boards) == {"2"}


def press_control_c() -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("interruption", [power_off, press_control_c])
@pytest.mark.parametrize("step", ["save", "switch", "check", "clean"])
def test_an_interrupted_upgrade_resumes_and_restarts_no_host_twice(boards, step, interruption):
    require_one_at_a_time(boards)
    boards[1].after[step] = interruption
    assert not deploy(boards, "3")[0]
    assert deploy(boards[::-1], "3", NO_DRAIN)[0]
    assert [board.starts for board in boards] == [2] * 3
    assert versions(boards) == {"3"}


@pytest.mark.parametrize("version", ["3", "4"])
def test_a_failure_after_an_interruption_also_restores_the_earlier_hosts(boards, version) -> None:
    boards[0].after["check"] = power_off
    assert not deploy(boards, "3")[0]
    boards[2].failing[version] = 500
    assert "All run their previous version again" in deploy(boards, version)[1]
    assert versions(boards) == {"2"}


def test_an_interrupted_upgrade_can_be_undone(boards) -> None:
    boards[0].after["switch"] = power_off
    assert not deploy(boards, f"3{BROKEN}")[0]
    assert restarts(deploy(boards, "2")[1]) == ["pi1"]
    assert versions(boards) == {"2"}


def test_an_interrupted_switch_from_an_incompatible_release_goes_back_together(boards) -> None:
    for board in boards:
        board.protocols = lambda version: "16 33 6 1" if version == "2" else "17 36 6 1"
    boards[2].after["switch"] = power_off
    assert not deploy(boards, f"3{BROKEN}")[0]
    assert "together, because the interrupted upgrade" in deploy(boards, f"3{BROKEN}")[1]
    assert versions(boards) == {"2"}


def test_a_member_that_falls_asleep_meanwhile_is_no_failure(boards) -> None:
    boards[0].after["switch"] = boards[2].stop
    succeeded, said = deploy(boards[:2], "3", NO_WAIT)
    assert succeeded
    assert "Members that are not named keep their version: pi3." in said


@pytest.mark.parametrize("removed", [0, 2])
def test_a_removal_during_the_upgrade_is_no_failure(boards, removed) -> None:
    def remove() -> None:
        boards[removed].depart("pi2")
        boards[removed].routes.covered = 0

    boards[0].after["switch"] = remove
    assert "Going back" not in deploy(boards, "3", NO_WAIT)[1]
    assert versions(boards) == {"3"}


def test_a_member_that_only_the_upgraded_host_misses_is_a_failure(boards) -> None:
    boards[0].after["switch"] = lambda: setattr(boards[0], "swarm", boards[:1])
    assert "pi1: it does not see pi2, pi3" in deploy(boards[:2], "3", NO_WAIT)[1]
    assert boards[1].starts == 1


def test_an_incompatible_upgrade_asks_before_it_leaves_a_member_behind(boards, monkeypatch) -> None:
    boards[2].stop()
    for board in boards:
        board.protocols = lambda version: "17 36 6 1" if version == "2" else "18 36 6 1"
    typed(monkeypatch, "\n")
    assert "left behind: pi3.\nContinue?" in deploy(boards[:2], "3")[1]
    assert [board.starts for board in boards] == [1] * 3


@pytest.mark.parametrize(
    ("memory_bytes", "offload_bytes", "missing_blobs", "warning"),
    [
        (550, 0, 0, ""),
        (549, 0, 0, "the others have too little memory"),
        (200, 550, 0, ""),
        (200, 549, 0, "the others have too little memory"),
        (100, 1000, 0, "the others have too little memory"),
        (550, 0, 1, "no other member has all files"),
    ],
)
def test_it_warns_first_if_the_others_cannot_serve_the_model(
    boards, memory_bytes, offload_bytes, missing_blobs, warning
) -> None:
    """Each needs 100 bytes for the trunk, and two must divide the other 900."""
    for board in boards[1:]:
        board.memory_bytes, board.offload_bytes = memory_bytes, offload_bytes
        board.missing_blobs = missing_blobs
    before, _ = deploy(boards, "3")[1].split("Switching")
    found = re.findall(r"Warning: while (\w+) restarts, (.*) (?:for|of) tiny", before)
    assert found == ([("pi1", warning)] if warning else [])


def test_paused_and_absent_members_are_no_standbys(boards) -> None:
    def warnings(version: str) -> list[str]:
        return re.findall("Warning: while (.*), so", deploy(boards[:2], version)[1])

    boards[1].is_paused = boards[2].is_paused = True
    boards[1].memory_bytes = 200
    assert warnings("3") == ["pi1 restarts, a paused member has to load part of tiny"]
    boards[2].stop()
    assert warnings("4") == ["pi1 restarts, the others have too little memory for tiny"]


@pytest.mark.parametrize(("text", "version"), [("y\n", "3"), ("\n", "2")])
def test_an_outage_needs_consent_in_a_terminal(boards, monkeypatch, text, version) -> None:
    boards[1].memory_bytes = boards[2].memory_bytes = 200
    typed(monkeypatch, text)
    assert "Continue?" in deploy(boards, "3")[1]
    assert {board.version for board in boards} == {version}


def test_a_host_that_the_others_need_waits_for_their_answers_too(boards) -> None:
    boards[1].memory_bytes = boards[2].memory_bytes = 200
    boards[2].received = repeat(1)
    said = deploy(boards, "3", NO_DRAIN)[1]
    assert re.findall(r"(pi\d): going on .* answers on other hosts need it", said) == ["pi1"]


def test_a_lone_board_gets_the_warning_but_no_question(boards, monkeypatch) -> None:
    boards[0].depart()
    typed(monkeypatch, "\n")
    assert "no other running member has tiny, so requests fail" in deploy(boards[:1], "3")[1]
    assert versions(boards[:1]) == {"3"}


def test_it_ends_with_each_finding_once_and_the_hosts_that_have_it(boards) -> None:
    for board in boards:
        board.checks = [
            {"name": "memory", "found": "plenty", "advice": ""},
            {"name": "swarm", "found": "is in the verdict", "advice": "Install a model."},
        ]
    assert "Findings" not in deploy(boards, "2")[1]
    for board in boards[::2]:
        board.checks.append({"name": "suggestion", "found": "EEE is on.\n   ethtool", "advice": ""})
    boards[1].checks.append({"name": "heat", "found": "90 °C", "advice": "Add a fan."})
    succeeded, said = deploy(boards, "2")
    assert succeeded
    assert said.endswith(":\npi1, pi3: EEE is on.\n   ethtool\npi2: heat: 90 °C\n   Add a fan.\n")
