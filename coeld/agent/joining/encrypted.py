"""How a device with a swarm's key is reached: through one port, by the others of the swarm alone.

Imported by those who have a key: cryptography takes memory.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec import structs

from coeld.agent.bus.discovery import discover
from coeld.agent.bus.mqtt import ControlBus
from coeld.agent.joining.membership import Membership
from coeld.agent.joining.reach import LOOPBACK, Reach, finds
from coeld.agent.weights.exchange import BlobServer
from coeld.common.errors import StartError
from coeld.common.host.address import own_address
from coeld.common.host.state_dir import Identity
from coeld.common.settings.config import Config
from coeld.common.settings.network import Swarm
from coeld.common.trust.credentials import Credentials
from coeld.common.trust.door import Door
from coeld.common.trust.swarm_key import SwarmKey
from coeld.swarm.events import EngineStarted, Event, Moved

LOOK_S: Final = 3.0
"""Between two looks at the addresses of this machine."""

log = logging.getLogger(__name__)


class Encrypted(Reach):
    """With a key."""

    def __init__(
        self,
        config: Config,
        state_dir: Path,
        identity: Identity,
        members: Membership,
        deliver: Callable[[Event], None],
    ) -> None:
        """Raises StartError."""
        assert members.key is not None
        self._me, self._members, self._deliver = identity.node, members, deliver
        try:
            self.credentials = Credentials(state_dir, identity, members.key)
        except OSError as exc:
            raise StartError(f"the state directory cannot be written: {exc}.") from exc
        host = config.network.host
        self._follows = host == LOOPBACK
        named = "" if self._follows else LOOPBACK if host == "localhost" else host
        self._door = Door(named, config.network.mqtt_port, self.credentials)
        self.engine, self.blob_port = (f"@{self._door.engine}", 0), self._door.port
        self.config = structs.replace(config, swarm=joined(config.swarm, members.key))
        self._reached_at(named or own_address() or LOOPBACK)
        self._changed = asyncio.Event()
        members.begin(self.credentials, self._renewed)

    def _reached_at(self, host: str) -> None:
        network = structs.replace(self.config.network, host=host, mqtt_port=self._door.port)
        self.config = structs.replace(self.config, network=network)

    @property
    def _address(self) -> tuple[str, int]:
        return self.config.network.host, self._door.port

    def told(self, event: EngineStarted) -> EngineStarted:
        host, port = self._address
        return structs.replace(event, data_host=host, data_port=port)

    async def run(self, weights: BlobServer, bus: ControlBus) -> None:
        self._bus = bus
        weights.app.router.routes.append(self._members.for_devices)
        async with asyncio.TaskGroup() as group:
            door = self._door.run(weights.app, bus.protocol, self._members.welcome)
            group.create_task(door, name="door")
            group.create_task(self._members.announce(lambda: self._address), name="invitations")
            if self._follows:
                group.create_task(self._follow(), name="own-address")
            if finds(self.config):
                group.create_task(self._discover(), name="discovery")

    async def _follow(self) -> None:
        """The address that the network gives this device."""
        while True:
            await asyncio.sleep(LOOK_S)
            host = own_address()
            if host and host != self.config.network.host:
                log.info("this device is reached at %s from now on", host)
                self._reached_at(host)
                self._bus.moved(host)
                self._deliver(Moved(host))
                self._changed.set()

    async def _discover(self) -> None:
        """Anew when there is something else to announce."""
        while key := self._members.key:
            self._changed.clear()
            async with asyncio.TaskGroup() as group:
                found = discover(
                    self._me, key.label, self._address, self._bus.connect, self._bus.apart
                )
                task = group.create_task(found, name="mdns")
                await self._changed.wait()
                task.cancel()

    def _renewed(self) -> None:
        """Who has not the new key hears and reaches nothing any more."""
        self._door.renewed()
        self._bus.renewed()
        self._changed.set()

    def close(self) -> None:
        self._members.close()
        self._door.close()


def joined(swarm: Swarm, key: SwarmKey) -> Swarm:
    """What is configured, and what came with the invitation."""
    found = structs.replace(
        swarm, name=key.name, neighbours=tuple(dict.fromkeys((*swarm.neighbours, *key.neighbours)))
    )
    if swarm.brokers:
        return found
    return structs.replace(found, brokers=key.brokers, brokers_only=key.brokers_only)
