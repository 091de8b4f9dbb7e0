"""A device announces the swarm's name only while it is a member."""

import asyncio
from pathlib import Path
from random import Random

from coeld.agent.bus import shared_name
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import run_until
from coeld.settings.api import ApiSettings
from coeld.swarm.node import Node, NodeConfig
from coeld.wire.status_network import NetworkStatus
from lab.waiting import until_async


class Responder:
    """Notes what zeroconf would announce."""

    name = ""

    async def async_update_service(self, info):
        self.name = info.server
        return asyncio.sleep(0)

    async def async_unregister_service(self, _info):
        self.name = ""
        return asyncio.sleep(0)


def test_a_locked_out_device_gives_up_the_name(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(shared_name, "DECIDE_S", 0.01)
    node, responder = Node("1" * 16, 1, NodeConfig(), Random(0)), Responder()
    watch = NodeWatch(node.view)

    def deliver(event) -> None:
        watch.show(node.step(event, 0.0).view)

    name = shared_name.SharedName(ApiSettings(tcp_port=8000), tmp_path, watch, deliver)

    async def scenario() -> None:
        name.observe("ready", NetworkStatus(), is_split=False)
        await until_async(lambda: responder.name == "coeld.local.")
        name.observe("degraded", NetworkStatus(excluded_by="attic"), is_split=False)
        await until_async(lambda: not responder.name)

    asyncio.run(run_until(scenario(), name._follow(responder, "192.0.2.7")))
