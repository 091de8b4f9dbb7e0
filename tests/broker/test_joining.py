"""Inviting, joining, removing and leaving, with real agents, commands and mDNS on loopback."""

import json
import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coeld.agent.joining.roster import Roster
from coeld.trust import swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.ui.cli import main
from lab.daemons.agents import alive, running, serving
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.multicast import MULTICAST

pytestmark = pytest.mark.swarm
HERE = {"network": {"mqtt_port": 0, "host": "localhost"}, "swarm": {"discovery": "mdns"}}
"""On this machine alone, though encrypted."""


def together(status: dict[str, Any]) -> bool:
    return alive(status) == 2 and serving(status) and status["network"]["encrypted"]


@MULTICAST
@pytest.mark.timing
def test_an_empty_device_joins_with_a_code_gets_the_model_and_is_shut_out_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    install(tmp_path / "first/store")
    sections = HERE | {"swarm": {"discovery": "mdns", "name": "attic"}}
    first = Device(tmp_path / "first", tmp_path / "first/store", **sections)
    second = Device(tmp_path / "second", tmp_path / "second/store", **HERE)

    def coeld(device: Device, *words: str) -> tuple[int, str]:
        status = main([*words, "--config", str(device.config)])
        said = capsys.readouterr()
        return status, said.out + said.err

    with running(first):
        assert "coeld invite" in first.wait(serving)["network"]["advice"]
        coeld(first, "invite")  # and mislaid
        first.wait(lambda status: status["network"]["encrypted"])
        code = json.loads(coeld(first, "invite", "--json")[1])["code"]
        number = code.rpartition("-")[2]
        assert "code is wrong" in coeld(second, "join", f"maple-otter-river-{number}")[1]
        assert coeld(second, "join", *code.upper().split("-"))[0] == 0  # no daemon runs there yet
        assert (second.folder / "state/swarm.json").stat().st_mode & 0o777 == 0o600
        with running(second):
            for device in (first, second):
                assert device.wait(together)["network"]["swarm"] == "attic"
            assert "no such device 'third'" in coeld(first, "remove", "third")[1]
            assert coeld(first, "remove", "second")[0] == 0
            first.wait(lambda status: alive(status) == 1 and serving(status))
            second.wait(lambda status: alive(status) == 1)
            second.wait(lambda status: "was removed" in status["verdict"]["summary"])
            assert first.status()["network"]["members"] == []
            assert coeld(second, "leave")[0] == 0
            second.wait(lambda status: not status["network"]["encrypted"])
            assert (second.stop()[0], first.stop()[0]) == (0, 0)
    assert "INFO joined: second" in first.log
    for log in (first.log, second.log):
        assert set(re.findall(r"(?m)^[\d-]{10} [\d:]{8} (\w+) ", log)) == {"INFO"}, log


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and iproute2")
def test_a_new_address_is_told_while_the_device_runs(tmp_path: Path) -> None:
    install(tmp_path / "store")
    device = Device(tmp_path / "d", tmp_path / "store")
    (tmp_path / "d/state").mkdir()
    swarm_key.write(tmp_path / "d/state", SwarmKey("home", swarm_key.new_key()))

    def inside(*words: str) -> None:
        """In the network of the device."""
        command = ["nsenter", "--net", "--target", str(device.process.pid), "ip", *words]
        subprocess.run(command, check=True)

    def reached_at(host: str, status: dict[str, Any]) -> bool:
        (me,) = status["node"]["members"]
        return status["network"]["host"] == me["host"] == host

    start = f"ip link set lo up; exec {sys.executable} -m tests.fakes.run_agent $0"
    try:
        device.start(("unshare", "--net", "sh", "-c", start))
        device.wait(lambda status: serving(status) and reached_at("127.0.0.1", status))
        for host in ("10.9.0.1", "10.9.0.2"):
            inside("address", "add", f"{host}/32", "dev", "lo")
            device.wait(partial(reached_at, host))
            inside("address", "del", f"{host}/32", "dev", "lo")
    finally:
        device.kill()


@MULTICAST
@pytest.mark.timing
def test_who_stays_gets_the_new_key_and_who_is_removed_does_not(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    install(tmp_path / "store")
    old = SwarmKey("home", swarm_key.new_key())
    devices = [Device(tmp_path / name, tmp_path / "store", **HERE) for name in ("a", "b", "stolen")]
    for device in devices:
        (device.folder / "state").mkdir()
        swarm_key.write(device.folder / "state", old)
    first, second, stolen = devices
    asleep = {"id": "0" * 16, "name": "asleep", "last_seen": 1_700_000_000}
    (first.folder / "state/members.json").write_text(json.dumps({"members": [asleep]}))

    def remove(*words: str) -> tuple[int, str]:
        return main(["remove", *words, "--config", str(first.config)]), "".join(capsys.readouterr())

    with running(*devices):
        for device in devices:
            device.wait(lambda status: alive(status) == 3)
        for words, reason in (
            (("stolem", "--gone", "--yes"), "no such device 'stolem'; did you mean stolen?"),
            ((first.status()["node"]["me"], "--gone"), "is this device"),
            (("stolen",), "locks out the members that are away: asleep"),
        ):
            status, said = remove(*words)
            assert (status, reason in said) == (1, True), said
        assert swarm_key.read(first.folder / "state").key == old.key
        status, said = remove("stolen", "--yes")
        assert (status, "join again: asleep." in said) == (0, True), said
        stolen.wait(lambda status: alive(status) == 1)
        for device in (first, second):
            device.wait(lambda status: alive(status) == 2)
        keys = [swarm_key.read(device.folder / "state").key for device in devices]
        assert keys[0] == keys[1] not in (old.key, keys[2])
        for device, other in ((first, "b"), (second, "a")):
            assert [member.name for member in Roster(device.folder / "state").members] == [other]
