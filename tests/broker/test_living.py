"""What happens to real agents over the months: pauses, cloned cards, brokers that say no."""

import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coeld.host.state_dir import next_identity
from coeld.trust import swarm_key
from coeld.trust.swarm_key import SwarmKey
from coeld.ui.cli import main
from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports, wait_settled
from lab.daemons.mosquitto import Mosquitto
from tests.fakes.agents import Device
from tests.fakes.fake_model import install
from tests.harness.multicast import MULTICAST

pytestmark = pytest.mark.swarm
Command = Callable[..., str]


@pytest.fixture
def coeld(capsys: pytest.CaptureFixture[str]) -> Command:
    def run(device: Device, *words: str) -> str:
        main([*words, "--config", str(device.config)])
        return " ".join(capsys.readouterr().out.split())

    return run


def device_in(folder: Path, key: str = "", port: int = 0, **swarm: Any) -> Device:
    install(folder / "store")
    (folder / "state").mkdir()
    if key:
        swarm_key.write(folder / "state", SwarmKey("test", key))
    network = {"mqtt_port": port, "host": "localhost"}
    return Device(folder, folder / "store", network=network, swarm=swarm)


@pytest.mark.slow
def test_a_pause_is_told_to_the_others_and_outlasts_a_restart(
    tmp_path: Path, coeld: Command
) -> None:
    def resting(status: dict[str, Any]) -> list[str]:
        return [member["name"] for member in status["node"]["members"] if member["sparing"]]

    (port,) = free_ports(1)
    pi = device_in(tmp_path / "pi", port=port)
    laptop = device_in(tmp_path / "laptop", neighbours=[f"127.0.0.1:{port}"])
    with running(pi, laptop):
        wait_settled([pi, laptop])
        for wrong in ({"minutes": 0}, {"minutes": "5"}, {"minutes": 10**30}, [], b"{"):
            assert laptop.request("POST", "/pause", wrong)[0] == 400
        coeld(laptop, "pause", "--minutes", "90")
        laptop.kill()
        laptop.start().wait(serving)
        assert "paused for 90 min" in coeld(laptop, "status")
        pi.wait(lambda status: resting(status) == ["laptop"])
        coeld(laptop, "resume")
        pi.wait(lambda status: not resting(status))


@pytest.mark.parametrize(
    "way",
    [
        "neighbour",
        pytest.param("broker", marks=pytest.mark.slow),
        pytest.param("mdns", marks=(pytest.mark.slow, MULTICAST)),
    ],
)
def test_of_two_devices_with_one_identity_the_younger_takes_another(
    tmp_path: Path, request: pytest.FixtureRequest, way: str
) -> None:
    key, (port,) = swarm_key.new_key(), free_ports(1)
    others = [device_in(tmp_path / "other", key, port)] if way == "neighbour" else []
    swarm = {"neighbours": [f"127.0.0.1:{port}"]} if others else {"discovery": "mdns"}
    if way == "broker":
        swarm = {"brokers": [request.getfixturevalue("mosquitto").url]}
    older, clone = (device_in(tmp_path / name, key, **swarm) for name in ("older", "clone"))
    node = next_identity(older.folder / "state").node
    identity = json.loads((older.folder / "state/identity.json").read_text())
    nameless = identity | {"home": []}  # nothing tells the two machines apart
    (clone.folder / "state/identity.json").write_text(json.dumps(nameless))
    with running(older, *others):
        wait_settled([older, *others])
        with running(clone):
            wait_settled([older, clone, *others])
            statuses = older.wait(), clone.wait()
    assert statuses[0]["node"]["me"] == node != statuses[1]["node"]["me"]
    assert "is a copy" in clone.log
    assert "ERROR" not in clone.log + older.log


def test_status_and_doctor_say_why_each_broker_is_of_no_use(tmp_path: Path, coeld: Command) -> None:
    (tmp_path / "passwords").write_text("pi:secret\n")
    (tmp_path / "access").write_text("topic readwrite lights/#\n")
    guarded = Mosquitto(tmp_path, f"password_file {tmp_path}/passwords\nuser root")
    strict = Mosquitto(tmp_path, f"allow_anonymous true\nacl_file {tmp_path}/access\nuser root")
    absent, well = Mosquitto(tmp_path), Mosquitto(tmp_path)
    brokers = [guarded.url.replace("//", "//pi:guess@"), strict.url, absent.url, well.url]
    device = device_in(tmp_path / "d", brokers=brokers)
    with well, strict:
        subprocess.run(["mosquitto_passwd", "-U", tmp_path / "passwords"], check=True)
        with guarded, running(device):
            device.wait(lambda status: "access list" in str(status["advice"]))
            outputs = coeld(device, "status"), coeld(device, "doctor")
    for said in outputs:
        unusable = {*re.findall(r":(\d+)\s+cannot\s+be\s+used", said)}  # the verdict repeats one
        assert unusable == {str(each.port) for each in (guarded, strict, absent)}
        assert "Check user and password" in said
        assert "topic readwrite coeld/1/test/#" in said
        assert "No broker answers" in said
        assert "guess" not in said


@MULTICAST
@pytest.mark.slow
def test_who_is_alone_names_devices_of_another_swarm(tmp_path: Path, coeld: Command) -> None:
    (port,) = free_ports(1)
    attic = device_in(tmp_path / "attic", port=port, name="attic", discovery="mdns")
    alone = device_in(tmp_path / "alone", discovery="mdns", neighbours=[f"127.0.0.1:{port}"])
    with running(attic, alone):
        alone.wait(lambda status: status["bus"]["apart"] and "swarm.name" in str(status["advice"]))
        said = coeld(alone, "status", "--verbose")
    assert "127.0.0.1 is in another swarm, 'attic'" in said
    assert "this device works alone" in said


@pytest.mark.slow
def test_who_has_missed_a_new_key_is_told_to_join_again(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    renewed = device_in(tmp_path / "renewed", swarm_key.new_key(), port)
    away = device_in(tmp_path / "away", swarm_key.new_key(), neighbours=[f"127.0.0.1:{port}"])
    with running(renewed, away):
        away.wait(lambda status: "It has another key" in str(status["advice"]))
