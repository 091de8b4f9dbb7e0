"""Serves the other members of an encrypted swarm, through one port.

Only a device with a key imports this module, because cryptography takes memory.
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from msgspec import structs

from coeld.agent.bus.discovery import discover
from coeld.agent.bus.mqtt import ControlBus
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.joining.endpoint import LOOPBACK, Endpoint, uses_mdns
from coeld.agent.joining.membership import Membership
from coeld.agent.joining.state import Session
from coeld.agent.paths.candidates import sharing_a_subnet
from coeld.agent.paths.finder import PathFinder
from coeld.agent.paths.greetings import Greeting
from coeld.agent.paths.link_monitor import LinkMonitor
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.support.tasks import aligned_delay_s
from coeld.agent.weights.exchange import BlobServer
from coeld.errors import StartError
from coeld.host.address import local_addresses, network_changes
from coeld.host.disk_threads import queue_state_write
from coeld.host.state_dir import Identity
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import SwarmSettings, joined_address, split_address
from coeld.swarm.events import EngineStarted, Event, Moved
from coeld.trust import BURST
from coeld.trust.credentials import Credentials, device_of, remove_old_file
from coeld.trust.listener import SwarmListener
from coeld.trust.swarm_key import SwarmKey
from coeld.wire.records import ADDRESSES_MAX, DeviceRecord
from coeld.wire.status_network import NetworkStatus

SILENT_HEARTBEATS: Final = 2.4
"""After this silence the path to a neighbour is tested, well before the neighbour is suspected."""

log = logging.getLogger(__name__)


class EncryptedEndpoint(Endpoint):
    """Connects a device that has a swarm's key: it runs the listener, the paths and discovery."""

    def __init__(
        self,
        config: Config,
        state_dir: Path,
        identity: Identity,
        name: str,
        members: Membership,
        deliver: Callable[[Event], None],
    ) -> None:
        """Raises StartError."""
        assert members.key is not None
        self._me, self._members, self._deliver = identity.node, members, deliver
        try:
            self.credentials = Credentials(identity, members.key)
        except OSError as exc:
            raise StartError(f"the state directory cannot be written: {exc}.") from exc
        queue_state_write(lambda: remove_old_file(state_dir))
        network = config.network
        bind_host = {LOOPBACK: "", "localhost": LOOPBACK}.get(network.host, network.host)
        self._bind_host = bind_host
        self._name = name
        self._incarnation = identity.incarnation
        self._listener = SwarmListener(bind_host, network.mqtt_port, self.credentials)
        self.engine = f"@{self._listener.engine}", 0
        self.blob_port = self._listener.port
        self.config = structs.replace(config, swarm=_with_key_settings(config.swarm, members.key))
        self._local = local_addresses()
        self._use_addresses()
        self._paths = PathFinder(
            self._me,
            self.credentials,
            lambda: members.roster.members,
            self._greeting,
            self._path_changed,
        )
        self.links = LinkMonitor(self._locate, BURST)
        self._observed: tuple[DeviceRecord, ...] = ()
        self._changed = asyncio.Event()
        session = Session(
            self._me,
            self.credentials,
            addresses=lambda: self._addresses,
            renewed=self._renewed,
            introduce=lambda address: self._bus.introduce(address),
            peer=self.peer,
            rekeying=lambda: self._bus.rekeying(),
            accept_links=self._paths.accept_links,
            foreign_hosts=lambda: [each.host for each in self._bus.apart.values()],
        )
        members.begin(session)

    def _use_addresses(self) -> None:
        """Work out what to announce: this machine's addresses, and those of `network.announce`."""
        port, network = self._listener.port, self.config.network
        hosts = (
            [self._bind_host]
            if self._bind_host
            else [each.host for each in self._local] or [LOOPBACK]
        )
        first, *others = [(host, port) for host in hosts]
        extra = [split_address("network.announce", text, port) for text in network.announce]
        self._addresses = tuple(dict.fromkeys((first, *extra, *others)))[:ADDRESSES_MAX]
        network = structs.replace(network, host=first[0], mqtt_port=port)
        self.config = structs.replace(self.config, network=network)

    def with_public_address(self, event: EngineStarted) -> EngineStarted:
        host, port = self._addresses[0]
        return structs.replace(event, data_host=host, data_port=port)

    def observe(self, present: tuple[DeviceRecord, ...]) -> None:
        if present is not self._observed:
            self._observed = present
            self._paths.observe(present[1:])
            self._members.exchange.wake()
            super().observe(present)

    def doubt(self, node: NodeId) -> None:
        self._paths.doubt(node, verify=True)
        super().doubt(node)

    def peer(self, record: DeviceRecord) -> HttpPeer:
        return replace(
            super().peer(record),
            tls=self._http_tls,
            owns=lambda certificate: device_of(certificate) == record.origin,
            locate=lambda: self._locate(record),
        )

    def _locate(self, record: DeviceRecord) -> Address | None:
        return self._paths.address(record.origin, (record.host, record.blob_port))

    def _http_tls(self) -> ssl.SSLContext:
        assert self.credentials is not None
        return self.credentials.http

    def status(self) -> NetworkStatus:
        status = super().status()
        status.addresses = [joined_address(*each) for each in self._addresses]
        status.paths = self._paths.status()
        status.refused_connections = self._listener.refused_connections
        return status

    async def run(self, weights: BlobServer, bus: ControlBus, engine: EngineClient) -> None:
        self._bus, self._engine = bus, engine
        bus.paths, engine.on_peer_silent = self._paths, self._paths.doubt
        weights.app.router.routes.extend(self._members.for_devices)
        self._paths.moved(self._local)
        self._deliver(Moved(self.config.network.host, self._addresses))
        members, paths = self._members, self._paths
        parts = {
            "paths": paths.run(),
            "listener": self._listener.run(
                weights.app,
                bus.protocol,
                members.handle_join,
                paths.protocol,
                members.exchange.answer,
            ),
            "own-addresses": self._follow_addresses(),
            "silent-links": self._doubt_silent_links(),
        }
        if uses_mdns(self.config):
            parts["discovery"] = self._discover()
        async with asyncio.TaskGroup() as group:
            for name, part in parts.items():
                group.create_task(part, name=name)

    def _greeting(self) -> Greeting:
        return Greeting(self._name, self._addresses, self._incarnation)

    def _path_changed(self, node: NodeId, reconnect: bool) -> None:
        table = self._paths.table()
        self._engine.use_paths(table)
        self.links.path_changed(node)
        if (path := table.get(node)) and path.address:
            self._bus.use_path(node, path.address, reconnect)

    async def _doubt_silent_links(self) -> None:
        heartbeat_s = self.config.swarm.heartbeat_ms / 1000
        while True:
            await asyncio.sleep(aligned_delay_s(heartbeat_s))
            for node in self._bus.silent(SILENT_HEARTBEATS * heartbeat_s):
                self._paths.doubt(node)

    async def _follow_addresses(self) -> None:
        async with contextlib.aclosing(network_changes()) as changes:
            async for _ in changes:
                before, self._local = self._local, local_addresses()
                if before != self._local:
                    self._moved(lost=not {*before} <= {*self._local})
                self._listener.answer_on(sharing_a_subnet(self._local))
                self._paths.moved(self._local)

    def _moved(self, lost: bool) -> None:
        before = self._addresses
        self._use_addresses()
        self._bus.moved(self.config.network.host, lost)
        self._changed.set()
        if self._addresses != before:
            hosts = ", ".join(host for host, _port in self._addresses)
            log.info("this device is reached at %s from now on", hosts)
            self._deliver(Moved(self.config.network.host, self._addresses))

    async def _discover(self) -> None:
        """Run mDNS, and restart it whenever the addresses or the key change."""
        while key := self._members.key:
            self._changed.clear()
            async with asyncio.TaskGroup() as group:
                bus = self._bus
                found = discover(self._me, key.label, self._addresses, bus.found, bus.apart)
                task = group.create_task(found, name="mdns")
                await self._changed.wait()
                task.cancel()

    def _renewed(self) -> None:
        """Close everything that was opened with the old key."""
        self._listener.renewed()
        self._bus.renewed()
        self._paths.key_changed()
        self._changed.set()

    def close(self) -> None:
        self._members.close()
        self._listener.close()


def _with_key_settings(swarm: SwarmSettings, key: SwarmKey) -> SwarmSettings:
    """Combine the configured settings with those that came with the invitation. Only this device's
    own `brokers_only` turns its embedded broker off; an inviter can only keep it on."""
    return structs.replace(
        swarm,
        name=key.name,
        neighbours=tuple(dict.fromkeys((*swarm.neighbours, *key.neighbours))),
        brokers=swarm.brokers or key.brokers,
        brokers_only=bool(swarm.brokers_only and (swarm.brokers or key.brokers_only)),
    )
