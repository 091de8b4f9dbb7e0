"""With real agents, the command in a verdict mends the situation that the verdict describes."""

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coeld.trust import swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.ui.cli import main
from lab.daemons.agents import running
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.fakes.fake_model import install

pytestmark = pytest.mark.swarm
Command = Callable[[Device, str], tuple[int, str]]


@pytest.fixture
def coeld(capsys: pytest.CaptureFixture[str]) -> Command:
    def run(device: Device, line: str) -> tuple[int, str]:
        """Run a line as a shell on that device would."""
        for command in line.split(" && "):
            if code := main([*shlex.split(command)[1:], "--config", str(device.config)]):
                break
        return code, " ".join("".join(capsys.readouterr()).split())

    return run


def pair(folder: Path) -> tuple[Device, Device, str]:
    """Return attic, which has the model, kitchen, which has joined it, and attic's address."""
    install(folder / "attic/store")
    key, ports = swarm_key.new_key(), free_ports(2)
    addresses = [f"127.0.0.1:{port}" for port in ports]
    devices = []
    for name, port, other in zip(("attic", "kitchen"), ports, addresses[::-1], strict=True):
        network = {"mqtt_port": port, "host": "localhost"}
        devices.append(Device(folder / name, folder / name / "store", network=network))
        (folder / name / "state").mkdir()
        swarm_key.write(folder / name / "state", SwarmKey("test", key, (other,)))
    return devices[0], devices[1], addresses[0]


def verdict(device: Device, words: str) -> dict[str, Any]:
    """Wait for a verdict whose headline contains these words."""
    found = device.wait(lambda status: words in "{state}: {summary}".format(**status["verdict"]))
    return found["verdict"]


def code_in(printed: str) -> str:
    """Standard output comes first. A warning on standard error may follow."""
    return json.JSONDecoder().raw_decode(printed)[0]["code"]


def assert_forgotten(attic: Device, coeld: Command) -> None:
    verdict(attic, "can answer on this device")
    status = attic.status()
    assert (status["bus"]["links"], status["network"]["paths"]) == ([], [])
    assert (len(status["node"]["members"]), status["network"]["members"]) == (1, [])
    assert "ok swarm: ready" in coeld(attic, "coeld doctor")[1]
    assert [check for check in status["advice"] if check["name"] not in ("memory", "disk")] == []


@pytest.mark.slow
def test_an_unplugged_member_is_named_is_removed_and_joins_again(
    tmp_path: Path, coeld: Command
) -> None:
    attic, kitchen, address = pair(tmp_path)
    with running(attic, kitchen):
        for device in (attic, kitchen):
            verdict(device, "can answer on a swarm of 2")
        kitchen.kill()
        found = verdict(attic, "degraded: kitchen has been away since")
        headline = f"degraded: {found['summary']}"
        assert headline in coeld(attic, "coeld status")[1]
        code, output = coeld(attic, "coeld doctor")
        assert (code, f"!! swarm: {headline}" in output) == (1, True)
        attic.wait(lambda _: headline in attic.log)
        assert attic.log.count(headline) == 1

        attic.stop()
        assert verdict(attic.start(), "degraded: ") == found
        assert coeld(attic, found["command"])[0] == 0
        assert_forgotten(attic, coeld)
        attic.stop()
        assert_forgotten(attic.start(), coeld)

        found = verdict(kitchen.start(), "This device was removed")
        assert "`coeld invite` on attic" in found["advice"]
        code = code_in(coeld(attic, "coeld invite --json")[1])
        assert coeld(kitchen, found["command"].replace("CODE", f"{code} --at {address}"))[0] == 0
        for device in (attic, kitchen):
            verdict(device, "can answer on a swarm of 2")


@pytest.mark.slow
def test_a_running_device_learns_of_its_removal_and_the_other_forgets_it(
    tmp_path: Path, coeld: Command
) -> None:
    attic, kitchen, _ = pair(tmp_path)
    with running(attic, kitchen):
        for device in (attic, kitchen):
            verdict(device, "can answer on a swarm of 2")
        assert coeld(attic, "coeld remove kitchen")[0] == 0
        verdict(kitchen, "This device was removed")
        assert_forgotten(attic, coeld)


@pytest.mark.slow
def test_an_empty_member_waits_for_the_device_with_the_model(
    tmp_path: Path, coeld: Command
) -> None:
    attic, kitchen, _ = pair(tmp_path)
    known = {"id": "0" * 16, "name": "attic", "last_seen": 1_700_000_000}
    (kitchen.folder / "state/members.json").write_text(json.dumps({"members": [known]}))
    with running(kitchen):
        verdict(kitchen, "unavailable: attic has been away since 2023-11-1")
        code, output = coeld(kitchen, "coeld doctor")
        assert (code, "ok swarm" in output, "model add" in output) == (1, False, False)
        with running(attic):  # it was reinstalled, and has a new id
            found = verdict(kitchen, "degraded: attic has been away")
            assert coeld(kitchen, found["command"])[0] == 0
            verdict(kitchen, "can answer on a swarm of 2")


@pytest.mark.slow
def test_a_device_with_too_little_memory_invites_an_empty_one(
    tmp_path: Path, coeld: Command
) -> None:
    manifest, (port,) = install(tmp_path / "store", layers=24), free_ports(1)
    memory = {"budget_mb": 1, "offload": False, "narrow": False}
    assert 1e6 < manifest.weights_bytes < 1.8e6
    network = {"mqtt_port": port, "host": "localhost"}
    small = Device(tmp_path / "small", tmp_path / "store", network=network, memory=memory)
    network |= {"mqtt_port": 0}
    empty = Device(tmp_path / "empty", tmp_path / "none", network=network, memory=memory)
    with running(small, empty):
        assert "`coeld join CODE` here" in verdict(empty, "unavailable: No model")["advice"]
        found = verdict(small, "unavailable: This device has too little memory")
        code = code_in(coeld(small, f"{found['command']} --json")[1])
        assert coeld(empty, f"coeld join {code} --at 127.0.0.1:{port}")[0] == 0
        for device in (small, empty):
            verdict(device, "can answer on a swarm of 2")
