"""The list of members survives restarts, forgets removed devices and is rarely written."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from coeld.agent.joining import roster as module
from coeld.agent.joining.roster import FILE, Roster, RosterEntry
from coeld.ids import NodeId
from coeld.wire.demand import Installed, Release
from coeld.wire.records import DeviceRecord
from coeld.wire.shared_table import MemberRow

NOW = 1_800_000_000


def record(number: int, incarnation: int = 1, host: str = "10.0.0.1") -> DeviceRecord:
    node = NodeId(f"{number:016x}")
    return DeviceRecord(node, incarnation, 1, f"pi-{number}", host=host, blob_port=1884)


def listing(roster: Roster, *numbers: int) -> Roster:
    roster.follow(tuple(MemberRow(record(number).origin) for number in numbers), NodeId("me"), NOW)
    return roster


def names(members: list[RosterEntry]) -> list[str]:
    return [member.name for member in members]


def test_a_list_of_the_first_version_opens() -> None:
    members = Roster(Path(__file__).parents[3] / "samples/members-1").members
    assert members == [
        RosterEntry("519bb0cbb0ed0491", "garage", 1798347600, ("192.168.1.21:1884",))
    ]


def test_members_are_remembered_with_their_last_address_and_time(tmp_path: Path) -> None:
    roster = listing(Roster(tmp_path), 1, 2)
    roster.update([record(1), record(2)], NOW)
    assert names(Roster(tmp_path).away) == ["pi-1", "pi-2"]
    roster.update([record(1, host="fd00::1"), record(2)], NOW + 5)
    roster.update([record(2)], NOW + 6)
    assert (names(roster.present), names(roster.away)) == (["pi-2"], ["pi-1"])
    roster.flush()
    assert Roster(tmp_path).members[0] == RosterEntry(
        f"{1:016x}", "pi-1", NOW + 5, ("[fd00::1]:1884",)
    )


def test_a_forgotten_member_returns_only_by_joining_again(tmp_path: Path) -> None:
    roster = listing(Roster(tmp_path), 1, 2)
    roster.update([record(1), record(2)], NOW)
    listing(roster, 2)
    roster.update([record(1), record(2)], NOW + 1)
    assert names(roster.members) == names(Roster(tmp_path).members) == ["pi-2"]
    listing(roster, 1, 2).update([record(1, incarnation=3)], NOW + 2)
    assert names(roster.present) == ["pi-1"]
    roster.clear()
    assert Roster(tmp_path).members == []


@pytest.mark.parametrize(("flaps", "writes"), [(False, 1), (True, 144)])
def test_a_day_costs_few_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flaps: bool, writes: int
) -> None:
    written = []
    monkeypatch.setattr(module.state_files, "write", lambda _path, text: written.append(text))
    roster = listing(Roster(tmp_path), 1)
    for step in range(24 * 60):
        roster.update([] if flaps and step % 2 else [record(1)], NOW + 60 * step)
    assert len(written) == writes


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"members": [{"id": "x"}]}'])
def test_a_damaged_list_starts_empty(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE).write_bytes(content)
    assert Roster(tmp_path).members == []


@pytest.mark.parametrize(("clean_stop", "since"), [(True, NOW + 9000), (False, NOW + 9900)])
def test_a_member_is_never_called_away_since_a_time_when_it_still_ran(
    tmp_path: Path, clean_stop: bool, since: int
) -> None:
    roster = listing(Roster(tmp_path), 1, 2)
    roster.update([record(1), record(2)], NOW)
    roster.update([record(1)], NOW + 1000)
    roster.update([record(1)], NOW + 9000)
    if clean_stop:
        roster.flush()
    for start in (NOW + 9900, NOW + 20_000):
        roster = Roster(tmp_path)
        roster.update([], start)
        assert [member.last_seen for member in roster.away] == [since, NOW]


def test_a_new_model_is_saved_at_once_and_outlasts_its_members_restart(tmp_path: Path) -> None:
    roster, tiny = listing(Roster(tmp_path), 1), Installed("tiny", Release(1, "a" * 64))
    for step, (models, data_port) in enumerate([((), 1), ((tiny,), 1), ((), 0)]):
        roster.update([replace(record(1), installed=models, data_port=data_port)], NOW + step)
    assert roster.used_names() == Roster(tmp_path).used_names() == {("tiny", "aaaaaaaa")}
    roster.update([replace(record(1), data_port=1)], NOW + 3)
    assert roster.used_names() == set()
