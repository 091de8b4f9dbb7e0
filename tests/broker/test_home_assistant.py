"""A device on the user's own broker, as Home Assistant finds it when it comes later."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiomqtt
import pytest

from coeld.settings.network import broker_at
from coeld.trust import swarm_key
from coeld.ui.cli import main
from lab.daemons.agents import running, serving
from lab.daemons.mosquitto import Mosquitto
from tests.fakes.agents import Device
from tests.fakes.bus import Station, eventually
from tests.fakes.fake_model import install

pytestmark = pytest.mark.broker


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


def test_home_assistant_finds_a_device_and_its_values(tmp_path: Path) -> None:
    install(tmp_path / "store")
    broker = Mosquitto(tmp_path)
    broker.start()
    device = Device(tmp_path / "one", tmp_path / "store", swarm={"brokers": [broker.url]})
    try:
        with ThreadPoolExecutor(1) as pool, running(device):
            values = pool.submit(asyncio.run, kept(broker.port, "coeld/home/+"))
            me = device.wait(serving)["node"]["me"]
            assert values.result()["devices"] == 1
            sensor = asyncio.run(kept(broker.port, "homeassistant/sensor/+/config"))
            assert (sensor["device"]["name"], sensor["state_topic"]) == ("one", f"coeld/home/{me}")
    finally:
        broker.stop()


def test_states_are_not_retained_and_an_old_retained_one_is_deleted(tmp_path: Path) -> None:
    broker, state, config = Mosquitto(tmp_path), "coeld/home/x", "homeassistant/sensor/x/config"

    async def scenario() -> list[str]:
        async with aiomqtt.Client("127.0.0.1", broker.port) as older:
            await older.publish(state, "{}", qos=1, retain=True)
        async with Station(1, brokers=[broker_at(broker.url)]).on_air() as one:
            await eventually(lambda: one.bus.status().links[0].up)
            for topic in state, config:
                await one.bus.publish_home_assistant(topic, "{}")
            await kept(broker.port, config)
        return await retained(broker.port)

    broker.start()
    try:
        assert asyncio.run(scenario()) == [config]
    finally:
        broker.stop()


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

    broker.start()
    try:
        with running(one, two):
            me = one.wait(lambda now: len(announced()) == len(now["node"]["members"]) == 2)
            asyncio.run(kept(broker.port, f"coeld/home/{me['node']['me']}"))
            two.stop()
            assert main(["remove", "two", "--gone", "--config", str(one.config)]) == 0
            one.wait(lambda now: announced() == {now["node"]["me"]})
            asyncio.run(kept(broker.port, "coeld/home/+"))
            assert main(["leave", "--config", str(one.config)]) == 0
            one.wait(lambda now: not now["network"]["encrypted"] and not announced())
    finally:
        broker.stop()
