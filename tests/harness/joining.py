"""Devices that join and merge inside one event loop: real membership, port and TLS, no engine.

Gossip is replaced by its result: a device sees the running devices that have its key.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from msgspec import structs
from starlette.applications import Starlette
from starlette.requests import Request

from coeld.agent.api.server.keys import Keys
from coeld.agent.joining.membership import Membership
from coeld.agent.joining.state import Session
from coeld.agent.support.http_client import HttpPeer
from coeld.host.disk_threads import flush_state_writes
from coeld.host.state_dir import next_identity
from coeld.settings.config import Config
from coeld.settings.network import NetworkSettings, SwarmSettings
from coeld.store.store import Store
from coeld.trust.credentials import Credentials
from coeld.trust.join_token import Token, parse
from coeld.trust.listener import SwarmListener
from coeld.wire.demand import Installed
from coeld.wire.records import DeviceRecord
from coeld.wire.status_network import NetworkStatus
from lab.daemons.driver import free_ports
from lab.waiting import until_async

HOST = "127.0.0.1"


class Device:
    def __init__(self, home: "Home", name: str) -> None:
        self._home, self.name, self.folder = home, name, home.folder / name
        self.folder.mkdir()
        self.store = Store(home.folder / f"{name}-store")
        (self.port,) = free_ports(1)
        self.address = f"{HOST}:{self.port}"
        self.record: DeviceRecord | None = None
        """Set while it runs with a key."""
        self.installed: tuple[Installed, ...] = ()
        """Its record lists these models."""
        self.others_s: Callable[[], list[float]] = lambda: [time.time() for _ in self._others()]
        """Returns what the clocks of the other members show."""
        self.restarts = 0
        self.task: asyncio.Task[None] | None = None

    def start(self, **settings: Any) -> "Device":
        """`settings`: of [swarm]."""
        swarm = SwarmSettings(discovery="off", **settings)
        config, restart = (
            Config(network=NetworkSettings(mqtt_port=self.port), swarm=swarm),
            asyncio.Event(),
        )

        def retire(_device: str) -> None:
            """There is no Home Assistant."""

        self.members = Membership(
            self.folder,
            self.store,
            self.name,
            config,
            restart.set,
            self._others,
            retire,
            lambda: self.others_s(),
        )
        self.task = self._home.group.create_task(self._run(restart))
        return self

    async def stop(self) -> None:
        if self.task:
            self.task.cancel()
            await asyncio.wait([self.task])
            await flush_state_writes()

    @property
    def key(self) -> str | None:
        return self.members.key.key if self.members.key else None

    @property
    def advice(self) -> str:
        return self.network().advice

    def network(self) -> NetworkStatus:
        return self.members.add_to(NetworkStatus())

    @property
    def api_keys(self) -> Keys:
        members = self.members
        return Keys(members.replica, lambda: members.exchange.share())

    async def post(self, path: str, **body: Any) -> Any:
        """The answer to a request on the local socket."""

        async def receive() -> dict[str, Any]:
            return {"type": "http.request", "body": json.dumps(body).encode()}

        (route,) = (route for route in self.members.routes if route.path == path)
        response = await route.endpoint(Request({"type": "http", "headers": []}, receive))
        return json.loads(response.body)

    def _others(self) -> list[DeviceRecord]:
        others = (each for each in self._home.devices if each is not self)
        return [
            structs.replace(
                each.record, table_digest=each.members.replica.digest, installed=each.installed
            )
            for each in others
            if each.record and each.key == self.key
        ]

    async def _run(self, restart: asyncio.Event) -> None:
        while True:
            restart.clear()
            self.members.replicate("0" * 16, peer=None)  # without a key it has no peers
            with contextlib.ExitStack() as stack:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self._open(stack))] if self.key else []
                    tasks.append(group.create_task(self.members.run()))
                    await restart.wait()
                    self.restarts += 1
                    for task in tasks:
                        task.cancel()

    def _open(self, stack: contextlib.ExitStack) -> Any:
        """Open the port; returns the coroutine that serves it."""
        identity = next_identity(self.folder, certified=True)
        credentials = Credentials(identity, self.members.key)
        listener = stack.enter_context(
            contextlib.closing(SwarmListener(HOST, self.port, credentials))
        )

        def peer(record: DeviceRecord) -> HttpPeer:
            names = {"node": record.origin, "name": record.name}
            return HttpPeer(HOST, record.blob_port, lambda: credentials.http, **names)

        calls = lambda: [(HOST, self.port)], listener.renewed, lambda _address: None, peer
        self.members.begin(
            Session(identity.node, credentials, *calls, lambda: None, lambda: None, list)
        )
        stack.callback(self.members.close)
        version = identity.node, identity.incarnation, 1
        self.record = DeviceRecord(*version, self.name, host=HOST, blob_port=self.port)
        stack.callback(setattr, self, "record", None)
        app = Starlette(
            routes=[*self.members.for_devices, self.members.replicate(identity.node, peer)]
        )
        return listener.run(
            app,
            asyncio.Protocol,
            self.members.handle_join,
            table_exchange=self.members.exchange.answer,
        )


class Home:
    def __init__(self, folder: Path, group: asyncio.TaskGroup) -> None:
        self.folder, self.group = folder, group
        self.devices: list[Device] = []

    def device(self, name: str) -> Device:
        """A new device, not yet started."""
        self.devices.append(Device(self, name))
        return self.devices[-1]


@contextlib.asynccontextmanager
async def home(folder: Path) -> AsyncIterator[Home]:
    async with asyncio.TaskGroup() as group:
        made = Home(folder, group)
        yield made
        for device in made.devices:
            await device.stop()


async def united(*devices: Device) -> None:
    """Wait until all have the same key and table."""
    await until_async(
        lambda: (
            all(d.record for d in devices)
            and len({(d.key, d.members.replica.digest) for d in devices}) == 1
        )
    )


async def minted(device: Device, **body: int) -> Token:
    while "token" not in (answer := await device.post("/tokens/create", **body)):
        assert answer["error"]["code"] == "starting"
        await until_async(lambda: device.record)
    return parse(answer["token"], "the answer")
