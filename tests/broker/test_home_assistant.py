"""A device on the user's own broker, as Home Assistant finds it when it comes later."""

import asyncio
import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiomqtt
import pytest

from coeld.settings.network import broker_at
from coeld.trust import swarm_key
from coeld.ui.cli import main
from lab.daemons.agents import ROOT, running, serving
from lab.daemons.mosquitto import Mosquitto
from lab.waiting import until_async
from tests.fakes.agents import Device
from tests.fakes.bus import Station
from tests.fakes.fake_model import install

pytestmark = pytest.mark.broker

OFTEN = (
    "import runpy, coeld.agent.process as agent; agent.HOME_S = 0.1; "
    "runpy.run_module('tests.fakes.run_agent', run_name='__main__')"
)
"""Runs a daemon that publishes ten times a second."""


async def kept(port: int, topic: str) -> Any:
    """The first message on a topic, retained or new."""
    async with asyncio.timeout(60), aiomqtt.Client("127.0.0.1", port) as client:
        await client.subscribe(topic)
        while not (payload := (await anext(aiter(client.messages))).payload):
            pass
        return json.loads(payload)


async def retained(port: int) -> list[str]:
    """The topics that a new subscriber is sent."""
    async with asyncio.timeout(60), aiomqtt.Client("127.0.0.1", port) as client:
        await client.subscribe("#")
        await client.publish("end")
        topics = []
        while str((message := await anext(aiter(client.messages))).topic) != "end":
            topics += [str(message.topic)] * message.retain
        return topics


async def overheard(port: int, begin: Callable[[], object]) -> list[tuple[str, bytes]]:
    """All new messages from `begin` on, until sensors are deleted and three heartbeats follow."""
    async with asyncio.timeout(60), aiomqtt.Client("127.0.0.1", port) as client:
        await client.subscribe("#")
        begin()
        heard, deleted, heartbeats = [], False, 0
        while heartbeats < 3:
            message = await anext(aiter(client.messages))
            if not message.retain:
                heard.append((topic := str(message.topic), message.payload))
                deleted |= topic.endswith("/config")
                heartbeats += deleted and "/all/" in topic
        return heard


@pytest.mark.slow
def test_the_documented_access_list_serves_home_assistant_and_the_switch_hides_all_names(
    tmp_path: Path,
) -> None:
    install(tmp_path / "store")
    rules = re.findall(r"(?m)^    (topic .+)", (ROOT / "docs/networking.md").read_text())
    access = ["topic readwrite #", "user pi", *(rule.replace("SWARM", "test") for rule in rules)]
    (tmp_path / "access").write_text("\n".join(access) + "\n")
    broker = Mosquitto(tmp_path, f"allow_anonymous true\nacl_file {tmp_path}/access\nuser root")
    key = swarm_key.SwarmKey("test", swarm_key.new_key())
    command = sys.executable, "-c", OFTEN

    def device_with(**swarm: bool) -> Device:
        brokers = {"brokers": [broker.url.replace("//", "//pi:secret@")]}
        settings = {"network": {"host": "localhost"}, "swarm": brokers | swarm}
        return Device(tmp_path / "kitchen", tmp_path / "store", **settings)

    device = device_with()
    (device.folder / "state").mkdir()
    swarm_key.write(device.folder / "state", key)
    with broker:
        with running(device, command=command):
            status = device.wait(lambda now: serving(now) and now["bus"]["links"][0]["up"])
            assert asyncio.run(kept(broker.port, "coeld/home/+"))["devices"] == 1
            sensor = asyncio.run(kept(broker.port, "homeassistant/sensor/+/config"))
            assert sensor["device"]["name"] == "kitchen"
            assert sensor["state_topic"] == f"coeld/home/{status['node']['me']}"
        device = device_with(home_assistant=False)
        try:
            heard = asyncio.run(overheard(broker.port, lambda: device.start(command)))
        finally:
            device.kill()
        assert asyncio.run(retained(broker.port)) == []
    assert not re.search(rf"kitchen|\b{status['engine']['model']}\b", str(heard))
    others = [(topic, data) for topic, data in heard if not topic.startswith("coeld/1/test/")]
    assert others == [(topic, b"") for topic in dict(others)], "only deletions, once each"


def test_states_are_not_retained_and_an_old_retained_one_is_deleted(tmp_path: Path) -> None:
    broker, state, config = Mosquitto(tmp_path), "coeld/home/x", "homeassistant/sensor/x/config"

    async def scenario() -> list[str]:
        async with aiomqtt.Client("127.0.0.1", broker.port) as older:
            await older.publish(state, "{}", qos=1, retain=True)
        async with Station(1, brokers=[broker_at(broker.url)]).on_air() as one:
            await until_async(lambda: one.bus.status().links[0].up)
            for topic in state, config:
                one.bus.publish_home_assistant(topic, "{}")
            await kept(broker.port, config)
        return await retained(broker.port)

    with broker:
        assert asyncio.run(scenario()) == [config]


@pytest.mark.slow
def test_sensors_are_deleted_when_a_device_is_removed_or_leaves(tmp_path: Path) -> None:
    install(tmp_path / "store")
    broker = Mosquitto(tmp_path)
    key = swarm_key.SwarmKey("test", swarm_key.new_key(), brokers=(broker.url,))
    one, two = (
        Device(tmp_path / name, tmp_path / "store", network={"host": "localhost"})
        for name in ("one", "two")
    )
    for device in one, two:
        (device.folder / "state").mkdir()
        swarm_key.write(device.folder / "state", key)

    def announced() -> set[str]:
        return {topic.split("_")[1] for topic in asyncio.run(retained(broker.port))}

    with broker, running(one, two):
        me = one.wait(lambda now: len(announced()) == len(now["node"]["members"]) == 2)
        asyncio.run(kept(broker.port, f"coeld/home/{me['node']['me']}"))
        two.stop()
        assert main(["remove", "two", "--gone", "--config", str(one.config)]) == 0
        one.wait(lambda now: announced() == {now["node"]["me"]})
        asyncio.run(kept(broker.port, "coeld/home/+"))
        assert main(["leave", "--config", str(one.config)]) == 0
        one.wait(lambda now: not now["network"]["encrypted"] and not announced())
