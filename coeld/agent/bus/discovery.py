"""Neighbours on the local network: announce this device over mDNS and listen for others.

Service type `_coeld._tcp.local.`, one instance per device, named by its node id; swarm and node id
are in a TXT record, because a name that is taken (by a copied identity, or by oneself before a
quick restart) is changed. A device bound to loopback announces itself there only, any other on all
its interfaces, over IPv4 and IPv6. What it announces is its one address: whoever hears of it on a
network from which that cannot be reached tries for a while and forgets it. Without multicast (some
containers, some networks) there is a warning and the configured neighbours still work.
"""

import asyncio
import contextlib
import ipaddress
import logging
import socket
from collections.abc import Callable
from typing import Final

from zeroconf import Error, InterfaceChoice, IPVersion, ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from coeld.agent.bus.topics import NODE_ID
from coeld.common.ids import NodeId

SERVICE: Final = "_coeld._tcp.local."
RESOLVE_MS: Final = 2000
APART_MAX: Final = 8
FOUND_MAX: Final = 256
"""Devices resolved in one run; bounds what a noisy network can cost."""

log = logging.getLogger(__name__)
logging.getLogger("zeroconf").setLevel(logging.ERROR)  # it warns of every interface without IPv6


async def discover(
    me: NodeId,
    swarm: str,
    mqtt_address: tuple[str, int],
    found: Callable[[NodeId, str, int], None],
    apart: dict[str, dict[str, str]] | None = None,
) -> None:
    """Announce and browse until cancelled. `found` gets node, host and MQTT port of others, also of
    one with our identity; `apart` is kept to host and swarm of those in other swarms."""
    host, port = mqtt_address
    try:
        async with opened(host) as zeroconf:
            finder = _Finder((str(_ip(host)), port), swarm, found, {} if apart is None else apart)
            info = announcement(SERVICE, me, mqtt_address, {"swarm": swarm, "node": me})
            await zeroconf.async_register_service(info, allow_name_change=True)
            async with AsyncServiceBrowser(zeroconf.zeroconf, SERVICE, handlers=[finder.changed]):
                await finder.resolve_all()
    except (OSError, ValueError, Error) as exc:
        log.warning(
            "devices on the local network cannot be discovered (%s); name them in swarm.neighbours",
            exc,
        )


def announcement(
    service: str, name: str, address: tuple[str, int], told: dict[str, str]
) -> AsyncServiceInfo:
    """Of something that is found at that address."""
    host, port = address
    return AsyncServiceInfo(
        service,
        f"{name}.{service}",
        port=port,
        properties=told,
        addresses=[_ip(host).packed],
        server=f"coeld-{name}.local.",
    )


def opened(host: str) -> AsyncZeroconf:
    """On the interfaces that fit our own address; empty: on all. Raises OSError, ValueError."""
    if host:
        address = _ip(host)
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((str(address), 0))  # zeroconf would leak a socket if this fails later
        if address.is_loopback:
            own = IPVersion.V4Only if address.version == 4 else IPVersion.V6Only
            return AsyncZeroconf(interfaces=[str(address)], ip_version=own)
    for versions in (IPVersion.All, IPVersion.V4Only):
        with contextlib.suppress(OSError):  # one of the two is switched off
            return AsyncZeroconf(interfaces=InterfaceChoice.All, ip_version=versions)
    return AsyncZeroconf(interfaces=InterfaceChoice.All, ip_version=IPVersion.V6Only)


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    return ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)


class _Finder:
    """Resolves the names that the browser sees, one after the other."""

    def __init__(
        self,
        own: tuple[str, int],
        swarm: str,
        found: Callable[[NodeId, str, int], None],
        apart: dict[str, dict[str, str]],
    ) -> None:
        self._own, self._swarm, self._found, self._apart = own, swarm, found, apart
        apart.clear()
        self._names: asyncio.Queue[tuple[Zeroconf, str]] = asyncio.Queue(FOUND_MAX)

    def changed(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        gone = state_change is ServiceStateChange.Removed
        self._apart.pop(name, None)
        if not gone and service_type == SERVICE and not self._names.full():
            self._names.put_nowait((zeroconf, name))

    async def resolve_all(self) -> None:
        while True:
            zeroconf, name = await self._names.get()
            info = AsyncServiceInfo(SERVICE, name)
            if await info.async_request(zeroconf, RESOLVE_MS):
                self._take(info)

    def _take(self, info: AsyncServiceInfo) -> None:
        told = info.properties or {}
        swarm, node = (
            (told.get(key) or b"").decode(errors="replace") for key in (b"swarm", b"node")
        )
        for host in info.parsed_addresses()[:2]:
            if not (info.port and NODE_ID.match(node)) or (host, info.port) == self._own:
                continue
            if swarm == self._swarm:
                self._found(NodeId(node), host, info.port)
            elif len(self._apart) < APART_MAX:
                self._apart[info.name] = {"host": host, "swarm": swarm}
