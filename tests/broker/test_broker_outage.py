"""A broker that was named for its sensors does not split an encrypted swarm."""

import socket
from pathlib import Path
from typing import Any

import pytest

from coeld.trust import swarm_key
from coeld.ui.cli import main
from lab.daemons.agents import alive, running
from lab.daemons.driver import free_ports
from lab.daemons.mosquitto import Mosquitto
from tests.fakes.agents import Device
from tests.fakes.fake_model import install

pytestmark = pytest.mark.swarm


def pair(folder: Path, url: str) -> list[Device]:
    """Attic has the broker in its settings, and kitchen from its invitation. Neither has the
    other's address."""
    install(folder / "store")
    key, devices = swarm_key.new_key(), []
    for name, own, invited in ("attic", [url], ()), ("kitchen", [], (url,)):
        network = {"mqtt_port": free_ports(1)[0], "host": "localhost"}
        device = Device(folder / name, folder / "store", network=network, swarm={"brokers": own})
        device.state.mkdir()
        swarm_key.write(device.state, swarm_key.SwarmKey("test", key, (), invited, True))
        devices.append(device)
    return devices


def meet(*devices: Device) -> None:
    for device in devices:
        device.wait(lambda status: alive(status) == 2 and status["network"]["members"])


def names_the_setting(status: dict[str, Any]) -> bool:
    return "remove `brokers_only = true`" in status["verdict"]["advice"]


@pytest.mark.slow
def test_members_meet_without_their_broker_unless_one_forbids_it(tmp_path: Path, capsys) -> None:
    broker = Mosquitto(tmp_path)
    attic, kitchen = pair(tmp_path, broker.url)
    with broker, running(attic, kitchen):
        meet(attic, kitchen)
        attic.stop()
        kitchen.stop()
    with running(attic, kitchen):
        meet(attic, kitchen)
        attic.wait(lambda status: "The MQTT broker" in status["verdict"]["summary"])
        attic.stop()
        attic.set(swarm={"brokers_only": True})
        assert "The MQTT broker" in attic.start().wait(names_the_setting)["verdict"]["summary"]
        assert main(["doctor", "--config", str(attic.config)]) == 1
        assert "brokers_only" in capsys.readouterr().out
        kitchen.wait(names_the_setting)


def test_without_a_key_a_broker_still_frees_the_embedded_ones_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        network, swarm = (
            {"mqtt_port": taken.getsockname()[1]},
            {"brokers": [Mosquitto(tmp_path).url]},
        )
        device = Device(tmp_path / "one", tmp_path / "store", network=network, swarm=swarm)
        with running(device):
            assert device.wait()["bus"]["topology"] == "external"
