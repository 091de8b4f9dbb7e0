"""Neighbours on the local network: announce this device over mDNS and listen for others.

Service type `_coeld._tcp.local.`, one instance per device. Its name is made of the node id and the
address, since mDNS can miss that a copied identity announces the same name. Swarm and node id are
in a TXT record. A device bound to loopback announces itself there only, any other on all its
interfaces, over IPv4 and IPv6. What it announces is its one address: whoever hears of it on a
network from which that cannot be reached tries for a while and forgets it. Without multicast (some
containers, some networks) there is a warning and the configured neighbours still work.
"""

import asyncio
import contextlib
import ipaddress
import logging
import socket
import zlib
from collections.abc import Callable
from typing import Any, Final

from zeroconf import Error, InterfaceChoice, IPVersion, ServiceStateChange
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
    strangers = {} if apart is None else apart
    strangers.clear()
    names: asyncio.Queue[str] = asyncio.Queue(FOUND_MAX)

    def changed(service_type: str, name: str, state_change: ServiceStateChange, **_: Any) -> None:
        gone = state_change is ServiceStateChange.Removed
        strangers.pop(name, None)
        if not gone and service_type == SERVICE and not names.full():
            names.put_nowait(name)

    def take(info: AsyncServiceInfo) -> None:
        told, own = info.properties or {}, (str(_ip(mqtt_address[0])), mqtt_address[1])
        its, node = ((told.get(key) or b"").decode(errors="replace") for key in (b"swarm", b"node"))
        for host in info.parsed_addresses()[:2]:
            if not (info.port and NODE_ID.match(node)) or (host, info.port) == own:
                continue
            if its == swarm:
                found(NodeId(node), host, info.port)
            elif len(strangers) < APART_MAX:
                strangers[info.name] = {"host": host, "swarm": its}

    try:
        async with opened(mqtt_address[0]) as zeroconf:
            name = f"{me}-{zlib.crc32(repr(mqtt_address).encode()):08x}"
            info = announcement(SERVICE, name, mqtt_address, {"swarm": swarm, "node": me})
            await zeroconf.async_register_service(info, allow_name_change=True)
            async with AsyncServiceBrowser(zeroconf.zeroconf, SERVICE, handlers=[changed]):
                while True:
                    other = AsyncServiceInfo(SERVICE, await names.get())
                    if await other.async_request(zeroconf.zeroconf, RESOLVE_MS):
                        take(other)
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
