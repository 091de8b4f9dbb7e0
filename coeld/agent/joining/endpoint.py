"""Defines how other devices reach this one.

A device with a swarm's key serves members only, through one encrypted port (`encrypted.py`). One
without a key has one address, with a port for each purpose. It listens on loopback, and talks only
to local accounts (coeld.trust.accounts), unless `network.allow_unencrypted` lets it trust anybody.
"""

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Final

from msgspec import structs
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from coeld.agent.api.server import sockets
from coeld.agent.bus.mqtt import ControlBus
from coeld.agent.engine_link.engine_client import EngineClient
from coeld.agent.paths.link_monitor import LinkMonitor
from coeld.agent.support.account_check import AccountCheck
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.weights.exchange import BlobServer
from coeld.host.address import is_absent
from coeld.host.disk_threads import import_in_thread
from coeld.host.tcp import listen
from coeld.ids import NodeId
from coeld.settings.config import Config
from coeld.settings.network import is_loopback
from coeld.swarm.events import EngineStarted
from coeld.trust import BURST_BYTES_MAX
from coeld.trust.accounts import NOT_LOCAL
from coeld.wire.records import DeviceRecord
from coeld.wire.status_network import NetworkStatus

if TYPE_CHECKING:  # cryptography takes memory
    from coeld.trust.credentials import Credentials

LOOPBACK: Final = "127.0.0.1"
"""This is the default of `network.host`, so it does not count as the user's choice."""
HTTP_BURST: Final = (
    b"PUT /burst HTTP/1.1\r\nHost: coeld\r\nContent-Length: %d\r\n\r\n" % BURST_BYTES_MAX
)
"""Without a key, the bursts that measure a link go to the HTTP port."""

log = logging.getLogger(__name__)


class Endpoint:
    """Owns the ports for other devices during one run of the agent. Create it, start the bus, then
    `run` it in a task, and `close` it at the end."""

    credentials: "Credentials | None" = None
    accounts: AccountCheck | None = None
    """If this is set, the other end of every connection to or from a device must pass it."""
    config: Config
    """Includes the address at which this device is reached, and its swarm's name."""
    blob_port: int
    links: LinkMonitor
    engine: tuple[str, int]
    """The engine must listen at this address."""
    advice = ""
    """Explains how to join other devices, if that is still to do."""

    def with_public_address(self, event: EngineStarted) -> EngineStarted:
        """Return the event with the address at which others reach the engine."""
        return event

    def observe(self, present: tuple[DeviceRecord, ...]) -> None:
        """Take the records of this device and the others that are present."""
        self.links.observe(present)

    def doubt(self, node: NodeId) -> None:
        """Test the path to a device, because a connection to it has failed."""
        self.links.doubt(node)

    def peer(self, record: DeviceRecord) -> HttpPeer:
        """Return the HTTP server of another device."""
        address, accounts = (record.host, record.blob_port), self.accounts
        return HttpPeer(*address, node=record.origin, name=record.name, accounts=accounts)

    async def run(self, weights: BlobServer, bus: ControlBus, engine: EngineClient) -> None:
        """Serve other devices until cancelled."""
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError

    def status(self) -> NetworkStatus:
        """Return the `network` section of /status."""
        return NetworkStatus(
            swarm=self.config.swarm.name,
            host=self.config.network.host,
            encrypted=self.credentials is not None,
            advice=self.advice,
            absent=absent_addresses(self.config),
        )


class PlainEndpoint(Endpoint):
    """Connects a device that has no key, without encryption."""

    def __init__(self, config: Config, me: NodeId, accounts: AccountCheck) -> None:
        """Raises StartError."""
        network = config.network
        self.accounts = None if network.allow_unencrypted else accounts
        if not network.allow_unencrypted and not is_loopback(network.host):
            network = structs.replace(network, host=LOOPBACK)
        self.config, self._me = structs.replace(config, network=network), me
        self.engine = network.host, network.data_port
        remedy = "Check network.host, and choose another network.blob_port, or 0 for any"
        self._blobs = listen(network.host, network.blob_port, "blobs cannot be served", remedy)
        self.blob_port = self._blobs.getsockname()[1]
        self.links = LinkMonitor(lambda peer: (peer.data_host, peer.blob_port), HTTP_BURST)
        if is_loopback(network.host):
            self.advice = (
                "this device works alone. To form a swarm, run `coeld invite` on the first device, "
                "then `coeld join CODE` on each other"
            )
            if not (config.swarm.token or config.swarm.token_file):  # else it is about to join
                log.info("%s", self.advice)

    async def run(self, weights: BlobServer, bus: ControlBus, engine: EngineClient) -> None:
        weights.app.add_route("/burst", discard_burst, ["PUT"])
        async with asyncio.TaskGroup() as group:
            app = _guarded(weights.app, self.accounts) if self.accounts else weights.app
            blobs = sockets.serve(app, [self._blobs], half_close=False)
            group.create_task(blobs, name="blobs")
            if uses_mdns(self.config):
                await import_in_thread("coeld.agent.bus.discovery")
                from coeld.agent.bus.discovery import discover

                own = [(self.config.network.host, bus.port)]
                found = discover(self._me, self.config.swarm.name, own, bus.found, bus.apart)
                group.create_task(found, name="discovery")

    def close(self) -> None:
        self._blobs.close()


def _guarded(app: ASGIApp, accounts: AccountCheck) -> ASGIApp:
    async def enter(scope: Scope, receive: Receive, send: Send) -> None:
        admitted = await accounts.admits_caller(scope["state"]["socket"])
        inner = app if admitted else Response(NOT_LOCAL, 403, {"Connection": "close"})
        await inner(scope, receive, send)

    return enter


async def discard_burst(request: Request) -> Response:
    with contextlib.suppress(ClientDisconnect):
        async for _ in request.stream():
            pass
    return Response(status_code=204)


def absent_addresses(config: Config) -> dict[str, str]:
    """Return the configured addresses that this machine does not have now, with their settings."""
    named = dict.fromkeys(config.api.listen, "api.listen") | {config.network.host: "network.host"}
    return {host: key for host, key in named.items() if is_absent(host)}


def uses_mdns(config: Config) -> bool:
    """Return whether devices are looked for on the local network."""
    return config.swarm.discovery == "mdns" and config.swarm.embedded
