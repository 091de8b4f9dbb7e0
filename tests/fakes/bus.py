"""Control buses in this process, and what they hear."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from random import Random

from coeld.agent.bus.mqtt import ControlBus
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import Broker, NetworkSettings, SwarmSettings
from coeld.swarm.events import Event, MessageReceived, NeighbourLost
from coeld.wire.messages import Beat
from lab.waiting import WAIT_S


def url(broker: Broker) -> str:
    """As a user writes it."""
    login = f"{broker.user}:{broker.password}@" if broker.user else ""
    return f"mqtt{'s' * broker.tls}://{login}{broker.host}:{broker.port}"


class Station:
    """One bus with its inbox."""

    def __init__(
        self,
        number: int,
        port: int = 0,
        seeds: Sequence[tuple[str, int]] = (),
        brokers: Sequence[Broker] = (),
        brokers_ca: str = "",
        embedded: bool = True,
    ) -> None:
        self.node = NodeId(f"{number:016x}")
        neighbours = tuple(f"{host}:{port}" for host, port in seeds)
        swarm = SwarmSettings(
            "test",
            neighbours=neighbours,
            discovery="off",
            brokers=(*map(url, brokers),),
            brokers_ca=brokers_ca,
            brokers_only=not embedded,
        )
        config = Config(network=NetworkSettings(mqtt_port=port), swarm=swarm)
        self.heard: list[Event] = []
        self._news = asyncio.Event()
        self.bus = ControlBus(config, self.node, 1, self._hear, Random(number))

    def _hear(self, event: Event) -> None:
        self.heard.append(event)
        self._news.set()

    def messages(self, sender: "Station") -> int:
        return sum(
            isinstance(event, MessageReceived) and event.sender == sender.node
            for event in self.heard
        )

    def lost(self, other: "Station") -> bool:
        return NeighbourLost(other.node) in self.heard

    def beat(self, incarnation: int = 1) -> Beat:
        return Beat("test", self.node, incarnation, 1, 1, "0" * 16)

    async def until(self, wanted: Callable[[], bool]) -> None:
        """Wait for an event after which `wanted` is true."""
        async with asyncio.timeout(WAIT_S):
            while not wanted():
                self._news.clear()
                await self._news.wait()

    @contextlib.asynccontextmanager
    async def on_air(self) -> AsyncIterator["Station"]:
        await self.bus.start()
        task = asyncio.create_task(self.bus.run())
        try:
            await asyncio.sleep(0)
            yield self
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


async def linked(*stations: Station) -> None:
    """Say hello until everybody has heard everybody."""
    async with asyncio.timeout(WAIT_S):
        pairs = [(a, b) for a in stations for b in stations if a is not b]
        while not all(a.messages(b) for a, b in pairs):
            for station in stations:
                station.bus.publish(station.beat())
            await asyncio.sleep(0.02)
