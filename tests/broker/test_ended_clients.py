"""The embedded broker keeps no task of a client that has gone."""

import asyncio
import socket

import pytest

from coeld.agent.bus.broker import EmbeddedBroker
from coeld.agent.bus.topics import Topics
from lab.waiting import until_async
from tests.harness.mqtt_packets import connect


@pytest.mark.parametrize("keep_alive_s", [0, 60])
def test_a_client_that_gave_up_before_its_connect_was_read_is_forgotten(keep_alive_s: int) -> None:
    async def scenario() -> None:
        lost: list[str] = []
        broker = EmbeddedBroker("127.0.0.1", 0, Topics("test"), lambda _card: None, lost.append)
        await broker.start()
        tasks = asyncio.all_tasks()
        with socket.create_connection(("127.0.0.1", broker.port)) as client:
            client.sendall(connect("impatient", keep_alive_s) + b"\xf0\0")
            await until_async(lambda: lost == ["impatient"])
        await until_async(lambda: broker.clients == 0 and asyncio.all_tasks() == tasks)
        await broker.stop()

    asyncio.run(scenario())
