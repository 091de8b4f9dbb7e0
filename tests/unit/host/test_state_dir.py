"""Who a device is, over many starts and some accidents."""

import shutil
from pathlib import Path

import pytest

from coeld.errors import StartError
from coeld.host.pause import Pause
from coeld.host.state_dir import locked, next_identity
from coeld.trust import swarm_key
from coeld.wire.status_host import PauseStatus


def test_the_node_stays_the_incarnation_rises_and_no_temporary_file_is_left(tmp_path: Path) -> None:
    first, second = next_identity(tmp_path), next_identity(tmp_path)
    assert first.node == second.node
    assert (first.incarnation, second.incarnation) == (1, 2)
    assert {path.name for path in tmp_path.iterdir()} == {"identity.json", "identity.json.spare"}


@pytest.mark.parametrize(
    "damage", [b"", b"{", b"[]", b'{"node": "x", "incarnation": 1}', b"\xff" * 9000]
)
def test_a_damaged_identity_without_a_spare_copy_makes_a_new_device(
    tmp_path: Path, damage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    old = next_identity(tmp_path)
    (tmp_path / "identity.json").write_bytes(damage)
    (tmp_path / "identity.json.spare").unlink()
    new = next_identity(tmp_path)
    assert "was damaged" in caplog.text
    assert new.node != old.node
    assert next_identity(tmp_path).node == new.node


def test_two_daemons_cannot_share_a_directory(tmp_path: Path) -> None:
    with (
        locked(tmp_path),
        pytest.raises(StartError, match="another coeld daemon"),
        locked(tmp_path),
    ):
        pytest.fail("both got the lock")


def test_a_directory_that_cannot_be_made_is_explained(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StartError, match=r"device\.state_dir"), locked(tmp_path / "file" / "state"):
        pytest.fail("locked a file")


def a_machine(root: Path, serial: str = "", *adapters: str) -> Path:
    for name, address in zip("ab", adapters, strict=False):
        (root / "sys/class/net" / name / "device").mkdir(parents=True)
        (root / "sys/class/net" / name / "address").write_text(address)
        (root / "sys/class/net" / name / "addr_assign_type").write_text("0\n")
    if serial:
        (root / "sys/firmware/devicetree/base").mkdir(parents=True)
        (root / "sys/firmware/devicetree/base/serial-number").write_text(f"{serial}\0")
    return root


def test_a_copied_state_directory_becomes_a_device_of_its_own(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    original = tmp_path / "state"
    original.mkdir()
    first = next_identity(original)
    copy = shutil.copytree(original, tmp_path / "copy")
    younger = next_identity(copy)
    assert younger.node != first.node
    assert "is a copy" in caplog.text
    assert next_identity(copy).node == younger.node
    assert next_identity(original.rename(tmp_path / "renamed")).node == first.node


def test_a_card_in_another_machine_is_another_device_and_a_new_adapter_is_none(
    tmp_path: Path,
) -> None:
    state = tmp_path / "state"
    state.mkdir()
    laptop = a_machine(tmp_path / "laptop", "", "aa:1", "aa:2")
    docked = a_machine(tmp_path / "docked", "", "aa:2", "cc:3")
    pi, other_pi = a_machine(tmp_path / "pi", "1234"), a_machine(tmp_path / "pi2", "5678")
    nodes = [next_identity(state, root=root).node for root in (laptop, docked, pi, pi, other_pi)]
    assert nodes[0] == nodes[1]
    assert nodes[2] == nodes[3]
    assert len(set(nodes)) == 3


def test_who_was_made_before_there_were_keys_stays_until_a_swarm_has_one(tmp_path: Path) -> None:
    old = '{"node": "0123456789abcdef", "incarnation": 7}'
    (tmp_path / "identity.json").write_text(old)
    assert next_identity(tmp_path).node == "0123456789abcdef"
    certified = next_identity(tmp_path, certified=True)
    assert certified.node != "0123456789abcdef"
    assert next_identity(tmp_path).node == certified.node


def test_files_without_a_version_are_read_and_those_of_a_later_one_left_alone(
    tmp_path: Path,
) -> None:
    (tmp_path / "swarm.json").write_text(f'{{"name": "home", "key": "{"0" * 64}"}}')
    assert swarm_key.read(tmp_path).version == 1
    for name, read in (("identity.json", next_identity), ("swarm.json", swarm_key.read)):
        (tmp_path / name).write_text('{"version": 2}')
        with pytest.raises(StartError, match="newer coeld"):
            read(tmp_path)
        assert (tmp_path / name).read_text() == '{"version": 2}'


def test_a_pause_ends_by_itself_only_if_it_has_an_end(tmp_path: Path) -> None:
    assert not Pause(tmp_path).is_active
    Pause(tmp_path).begin(None)
    assert Pause(tmp_path).status() == PauseStatus(paused=True, left_s=None)
    Pause(tmp_path).begin(minutes=-1)
    assert not Pause(tmp_path).is_active
