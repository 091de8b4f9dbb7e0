"""Finds neighbours on the local network: it announces this device over mDNS and browses.

Service type `_coeld._tcp.local.`, one instance per device. Its name is made of the node id and the
addresses, since mDNS can miss that a copied identity announces the same name. Swarm, node id and
all addresses are in a TXT record. A device bound to loopback announces itself there only, any other
on all its adapters, over IPv4 and IPv6. Without multicast (some containers, some networks) there is
a warning and the configured neighbours still work.
"""

import asyncio
import contextlib
import logging
import zlib
from collections.abc import Callable, Sequence
from typing import Any, Final

from zeroconf import Error, InterfaceChoice, IPVersion, ServiceStateChange
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from coeld.agent.bus.topics import NODE_ID
from coeld.errors import ConfigError
from coeld.host.address import Ip, is_scoped, local_addresses, parse_ip
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.settings.network import joined_address, split_address
from coeld.wire.records import ADDRESSES_MAX
from coeld.wire.status_network import OtherSwarm

SERVICE: Final = "_coeld._tcp.local."
RESOLVE_MS: Final = 2000
APART_MAX: Final = 8
HOST_CHARS_MAX: Final = 240
"""An entry of a TXT record has at most 255 bytes."""
FOUND_MAX: Final = 256
"""So many names may wait to be resolved, which bounds what a noisy network can cost."""

log = logging.getLogger(__name__)
logging.getLogger("zeroconf").setLevel(logging.ERROR)  # it warns of every interface without IPv6


async def discover(
    me: NodeId,
    swarm: str,
    addresses: Sequence[Address],
    found: Callable[[NodeId, str, int], None],
    apart: dict[str, OtherSwarm] | None = None,
) -> None:
    """Announce this device and browse for others until cancelled.

    `found` gets the node, host and MQTT port for each address of another device, also of one with
    our identity. `apart` is kept filled with the host and swarm of devices in other swarms.
    """
    resolver = _PeerResolver(swarm, addresses, found, {} if apart is None else apart)
    try:
        async with opened(addresses[0][0]) as zeroconf:
            name = f"{me}-{zlib.crc32(repr(addresses).encode()):08x}"
            info = announcement(SERVICE, name, addresses, {"swarm": swarm, "node": me})
            await zeroconf.async_register_service(info, allow_name_change=True)
            async with AsyncServiceBrowser(
                zeroconf.zeroconf, SERVICE, handlers=[resolver.on_change]
            ):
                await resolver.run(zeroconf)
    except (OSError, ValueError, Error) as exc:
        log.warning(
            "devices on the local network cannot be discovered (%s); name them in swarm.neighbours",
            exc,
        )


class _PeerResolver:
    """Resolves the names that the browser finds, one at a time, and reports their devices."""

    def __init__(
        self,
        swarm: str,
        addresses: Sequence[Address],
        found: Callable[[NodeId, str, int], None],
        apart: dict[str, OtherSwarm],
    ) -> None:
        self._swarm = swarm
        self._own = {(_ip(host), port) for host, port in addresses}
        self._found = found
        self._apart = apart
        self._apart.clear()
        self._names: asyncio.Queue[str] = asyncio.Queue(FOUND_MAX)

    def on_change(
        self, service_type: str, name: str, state_change: ServiceStateChange, **_: Any
    ) -> None:
        """Queue a new or changed service. The browser calls this, and it must not block."""
        self._apart.pop(name, None)
        removed = state_change is ServiceStateChange.Removed
        if not removed and service_type == SERVICE and not self._names.full():
            self._names.put_nowait(name)

    async def run(self, zeroconf: AsyncZeroconf) -> None:
        while True:
            info = AsyncServiceInfo(SERVICE, await self._names.get())
            if await info.async_request(zeroconf.zeroconf, RESOLVE_MS):
                self._report(info)

    def _report(self, info: AsyncServiceInfo) -> None:
        swarm = info.decoded_properties.get("swarm") or ""
        node = info.decoded_properties.get("node") or ""
        addresses = [
            (host, port) for host, port in addresses_of(info) if (_ip(host), port) not in self._own
        ]
        if not addresses or not NODE_ID.match(node):
            return
        if swarm == self._swarm:
            for host, port in addresses:
                self._found(NodeId(node), host, port)
        elif len(self._apart) < APART_MAX:
            self._apart[info.name] = OtherSwarm(addresses[0][0], swarm)


def announcement(
    service: str, name: str, addresses: Sequence[Address], properties: dict[str, str]
) -> AsyncServiceInfo:
    """Describe a service that is reached at these addresses. Raises ValueError if all are names."""
    first = next((each for each in addresses if _ip(each[0])), None)
    if first is None or (ip := _ip(first[0])) is None:
        raise ValueError("mDNS needs an IP address")
    texts = (joined_address(*each) for each in addresses if len(each[0]) <= HOST_CHARS_MAX)
    return AsyncServiceInfo(
        service,
        f"{name}.{service}",
        port=first[1],
        properties=properties | {f"at{number}": text for number, text in enumerate(texts)},
        addresses=[ip.packed],
        server=f"coeld-{name}.local.",
    )


def addresses_of(info: AsyncServiceInfo) -> list[Address]:
    """Return all addresses of a resolved service, each link-local IPv6 one once for each adapter of
    this machine that may lead there."""
    listed: list[Address] = []
    for number in range(ADDRESSES_MAX):
        with contextlib.suppress(ConfigError):
            listed.append(split_address("", info.decoded_properties.get(f"at{number}") or ""))
    scopes = [f"%{each.adapter}" for each in local_addresses() if is_scoped(each.host)]
    return [
        ("127.0.0.1" if host == "localhost" else host + scope, port)
        for host, port in listed
        for scope in (scopes if is_scoped(host) else [""])
    ]


class _Zeroconf(AsyncZeroconf):
    """Closes its sockets even if it is cancelled while it sends its goodbyes. uvloop cannot close a
    loop in which they are left open, so the process would never end."""

    async def async_close(self) -> None:
        try:
            await super().async_close()
        except asyncio.CancelledError:
            await super().async_close()  # no service is left, so this sends nothing
            raise


def opened(host: str = "") -> AsyncZeroconf:
    """Open mDNS on all adapters, or on loopback if `host` is there. Raises OSError."""
    if (ip := _ip(host)) and ip.is_loopback:
        own = IPVersion.V4Only if ip.version == 4 else IPVersion.V6Only
        return _Zeroconf(interfaces=[str(ip)], ip_version=own)
    for versions in (IPVersion.All, IPVersion.V4Only):
        with contextlib.suppress(OSError):  # one of the two is switched off
            return _Zeroconf(interfaces=InterfaceChoice.All, ip_version=versions)
    return _Zeroconf(interfaces=InterfaceChoice.All, ip_version=IPVersion.V6Only)


def _ip(host: str) -> Ip | None:
    return parse_ip("127.0.0.1" if host == "localhost" else host)
