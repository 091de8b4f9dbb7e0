"""Builds the parts of an agent from its configuration, and passes events between them."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec import structs

from coeld import __version__
from coeld.agent.bus.feed import GossipFeed
from coeld.agent.bus.mqtt import ControlBus
from coeld.agent.catalogue.installer import Installer
from coeld.agent.catalogue.models import Models
from coeld.agent.device import LocalDevice
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.forwarding.forwarder import Forwarder
from coeld.agent.joining.endpoint import Endpoint, PlainEndpoint
from coeld.agent.joining.membership import Membership
from coeld.agent.queueing.request_queue import RequestQueue
from coeld.agent.repair.relapse_file import RelapseFile
from coeld.agent.repair.self_repair import SelfRepair
from coeld.agent.speeds_file import SpeedsFile
from coeld.agent.support.account_check import AccountCheck
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.weights.transfers import Transfers
from coeld.diagnosis.releases import protocol_split
from coeld.host.cgroups import core_share, cpu_mask, usable_cores
from coeld.host.disk_threads import in_state_thread
from coeld.host.places import Places
from coeld.host.state_dir import Identity
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import is_loopback
from coeld.swarm.events import (
    EngineStarted,
    EngineStopped,
    Event,
    LinksMeasured,
    MessageReceived,
    ModelEvent,
    NeighbourLost,
    RelapsesRead,
    ResourcesSampled,
    SpeedsRead,
    Tick,
)
from coeld.swarm.node import Node, NodeConfig
from coeld.trust.accounts import LocalAccounts
from coeld.wire.ipc.node import CallFailed, LoadFailed, OpenFailed
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.records import MeasuredLink

if TYPE_CHECKING:  # zeroconf takes memory
    from coeld.agent.bus.shared_name import SharedName

INBOX_MAX: Final = 4096
"""So many messages may wait for the node. More are dropped, and gossip repeats them."""


class Parts:
    """Holds the parts that last as long as the swarm and the identity stay the same. Create it,
    `build` the parts, and `close` it at the end."""

    def __init__(self, device: LocalDevice, members: Membership, identity: Identity) -> None:
        """Open the ports for other devices. Raises StartError."""
        self.device, self.members, self.identity = device, members, identity
        self.inbox: asyncio.Queue[Event] = asyncio.Queue()
        self.accounts = AccountCheck(LocalAccounts(str(device.where.socket)))
        self.reach = self._open_endpoint()

    @property
    def config(self) -> Config:
        """Return the device's configuration, with its present address and swarm."""
        return self.reach.config

    def _open_endpoint(self) -> Endpoint:
        device, me = self.device, self.identity
        if self.members.key is None:
            return PlainEndpoint(device.config, me.node, self.accounts)
        from coeld.agent.joining.encrypted import EncryptedEndpoint

        folder = device.where.state_dir
        return EncryptedEndpoint(device.config, folder, me, device.name, self.members, self.deliver)

    async def build(self, engine_command: tuple[str, ...], on_clone: Callable[[], None]) -> None:
        """`on_clone` is called if an older device has this identity. Raises StartError."""
        me, incarnation = self.identity.node, self.identity.incarnation
        config, device, rng = self.config, self.device, Random()
        credentials, accounts = self.reach.credentials, self.reach.accounts
        self.bus = ControlBus(
            config, me, incarnation, self.deliver, rng, credentials, on_clone, accounts
        )
        self.relapses = RelapseFile(device.where.state_dir, me)
        relapses = await asyncio.to_thread(self.relapses.read)
        self.speeds = SpeedsFile(device.where.state_dir, me)
        speeds = await asyncio.to_thread(self.speeds.read)
        await self.bus.start()
        node = _node_config(self.reach, device.name, self.bus.port)
        self.core = Node(me, incarnation, node, rng)
        """Only `deliver` and the driver call it."""
        self.node = NodeWatch(self.core.view)
        self.deliver(RelapsesRead(*relapses))
        self.deliver(SpeedsRead(speeds))
        self.gossip = GossipFeed(self.node)
        self.bus.name_of = lambda other: self.node.view.devices.name_of(other)
        self.mdns = await in_state_thread(
            _shared_name, config, device.where, self.node, self.deliver
        )
        options = _engine_options(self.reach, me, device.where)
        self.engine = EngineClient(options, self.deliver, engine_command)
        self.weights = Transfers(self.engine, self.node, config, self.reach.peer)
        replica = self.members.replica
        self.table_route = self.members.replicate(me, self.reach.peer)
        self.models = Models(self.engine, self.node, self.weights, config, replica, self.deliver)
        self.repair = SelfRepair(device.where, config, self.models.replication, self.deliver)
        self.forwarder = Forwarder(
            self.node, config.engine, self.engine.health, self.reach.peer, self.reach.doubt
        )
        self.engine.on_recall = self.forwarder.members.share_recall
        self.queue = RequestQueue(
            self.models,
            self.engine,
            self.node,
            self.weights,
            self.forwarder,
            config.engine.patience_s,
            self.deliver,
            device.restart.is_set,
            self._version_split,
        )
        self.installer = Installer(self.models, str(device.where.socket))

    def _version_split(self) -> str:
        members = self.members.add_to(self.reach.status()).members
        split = protocol_split(self.bus.status(), members, "unavailable")
        return f"{split.summary} {split.advice}" if split else ""

    def close(self) -> None:
        self.reach.close()

    def links_measured(self, links: tuple[MeasuredLink, ...]) -> None:
        self.engine.use_links(links)
        self.deliver(LinksMeasured(links))

    def deliver(self, event: Event) -> None:
        """Queue an event. Messages of other devices may be dropped, local events never."""
        if isinstance(event, MessageReceived) and self.inbox.qsize() >= INBOX_MAX:
            self.device.dropped_messages += 1
            return
        if isinstance(event, ModelEvent):  # a request does not wait behind gossip or placement
            view, outcomes = self.core.admit(event, asyncio.get_running_loop().time())
            self.node.show(view)
            for outcome in outcomes:
                self.queue.decided(outcome)
            event = Tick()
        if isinstance(event, CallFailed | NeighbourLost):
            self.reach.doubt(event.node)
        if isinstance(event, LoadFailed):
            self.repair.load_failed(event.why)
        if isinstance(event, OpenFailed):
            self.repair.load_failed(event.failure.message)
        if isinstance(event, ResourcesSampled):
            event = ResourcesSampled(event.resources, bool(self.models.library.importing))
        if isinstance(event, EngineStopped):
            self.weights.forget()
            if self.device.stop.is_set():  # the signal may have reached all processes
                event = EngineStopped()
        if isinstance(event, EngineStarted):  # its speed comes before what it makes possible
            self.deliver(self.device.resources(self.engine))
            event = self.reach.with_public_address(event)
        self.inbox.put_nowait(event)


def _node_config(reach: Endpoint, name: str, mqtt_port: int) -> NodeConfig:
    config, swarm = reach.config, reach.config.swarm
    return NodeConfig(
        swarm=swarm.name,
        name=name,
        coeld_version=__version__,
        host=config.network.host,
        mqtt_port=mqtt_port or None,
        blob_port=reach.blob_port,
        heartbeat_ms=swarm.heartbeat_ms,
        silence_ms=swarm.silence_ms,
        suspicion_ms=swarm.suspicion_ms,
        spans=swarm.spans,
        requantize=config.memory.narrow,
        idle_s=config.model.idle_s,
        cores=core_share(config.engine.threads or usable_cores()),
        cpu_mask=cpu_mask(),
        requests_max=config.engine.requests_max,
        requests_per_stage=not config.engine.requests_max_is_set,
    )


def _shared_name(
    config: Config, where: Places, node: NodeWatch, deliver: Callable[[Event], None]
) -> "SharedName | None":
    """Return None unless the owner has opened the API's port to other machines."""
    api = config.api
    if not api.mdns_name or config.swarm.discovery != "mdns" or all(map(is_loopback, api.listen)):
        return None
    from coeld.agent.bus.shared_name import SharedName

    return SharedName(api, where.state_dir, node, deliver)


def _engine_options(reach: Endpoint, me: NodeId, where: Places) -> EngineOptions:
    config, (host, port) = reach.config, reach.engine
    return EngineOptions(
        store_dir=str(where.store_dir),
        node=me,
        swarm=config.swarm.name,
        host=host,
        port=port,
        credentials=str(reach.credentials.path) if reach.credentials else "",
        accounts_socket=str(where.socket) if reach.accounts else "",
        calibration=str(where.state_dir / "calibration.json"),
        budget_mb=config.memory.budget_mb,
        disk_reserve_bytes=config.device.disk_reserve_bytes,
        **structs.asdict(config.engine),
    )
