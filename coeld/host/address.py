"""Lists this machine's IP addresses with their adapters, and watches them for changes.

DHCP changes addresses, cables are plugged in and VPNs come up while the daemon runs. Reading them
sends nothing and needs no privileges.
"""

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import AsyncGenerator, Sequence
from enum import IntEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from coeld.host.small_files import ROOT, exists, matching, text

MDNS_GROUP: Final = "224.0.0.251"
"""This destination lies outside every local subnet, so the default route applies to it."""
TRANSIENT_FLAGS: Final = 0x01 | 0x08 | 0x20 | 0x40
"""Combines IFA_F_TEMPORARY, IFA_F_DADFAILED, IFA_F_DEPRECATED and IFA_F_TENTATIVE of
linux/if_addr.h."""
NETLINK_GROUPS: Final = 0x1 | 0x10 | 0x40 | 0x100 | 0x400
"""Subscribes to changes of links, and of IPv4 and IPv6 addresses and routes (linux/rtnetlink.h)."""
SETTLE_S: Final = 0.02
"""Changes come in bursts, which are reported as one."""
POLL_S: Final = 3.0

Ip = ipaddress.IPv4Address | ipaddress.IPv6Address


class AdapterKind(IntEnum):
    """Classifies adapters, best first. Bridges and container adapters count as tunnels."""

    CABLE = 0
    WIFI = 1
    TUNNEL = 2


class LocalAddress(NamedTuple):
    adapter: str
    kind: AdapterKind
    interface: ipaddress.IPv4Interface | ipaddress.IPv6Interface
    """Holds the address with its subnet."""

    @property
    def host(self) -> str:
        return str(self.interface.ip)


def local_addresses(root: Path = ROOT) -> tuple[LocalAddress, ...]:
    """Return the addresses that other machines can use, the most widely reachable first."""
    running = {name for name, state in psutil.net_if_stats().items() if state.isup}
    transient = _transient(root)
    found = []
    for label, entries in psutil.net_if_addrs().items():
        adapter = label.partition(":")[0]  # "eth0:1" is a further address of eth0
        folder = f"{root}/sys/class/net/{adapter}"
        if adapter in running and not exists(f"{folder}/brport"):
            found += [
                LocalAddress(adapter, _kind(folder), interface)
                for interface in map(_interface, entries)
                if interface and not interface.is_loopback and interface.ip not in transient
            ]
    default = source_for(MDNS_GROUP)

    def rank(address: LocalAddress) -> tuple[object, ...]:
        ip = address.interface.ip
        virtual = address.kind is AdapterKind.TUNNEL
        return virtual, ip.is_link_local, ip.version, address.host != default, address.adapter, ip

    return tuple(sorted(found, key=rank))


def served_address(listen: Sequence[str]) -> str:
    """Return the most widely reachable address at which the API listens, or ""."""
    wanted = set(map(parse_ip, listen))
    for each in local_addresses():
        ip = each.interface.ip
        if wanted & {ip, type(ip)(0)} and not is_scoped(each.host):
            return each.host
    return ""


def source_for(host: str) -> str:
    """Return the address from which the routing table reaches `host`; "" if there is no route."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((host, 9))  # connecting a UDP socket sends no packet
        return str(sock.getsockname()[0])
    return ""


def parse_ip(host: str) -> Ip | None:
    """Return the address without its "%adapter", IPv4-mapped ones as IPv4; None for a host name."""
    try:
        ip = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return (ip.ipv4_mapped or ip) if isinstance(ip, ipaddress.IPv6Address) else ip


def is_scoped(host: str) -> bool:
    """Returns whether this is a link-local IPv6 address, which means nothing without an adapter."""
    ip = parse_ip(host)
    return isinstance(ip, ipaddress.IPv6Address) and ip.is_link_local


def is_absent(host: str) -> bool:
    """Returns whether `host` is an IP address that no adapter of this machine has now."""
    if (ip := parse_ip(host)) is None or ip.is_loopback or ip.is_unspecified:
        return False
    return all(each.interface.ip != ip for each in local_addresses())


async def resolve(name: str) -> list[str]:
    """Return all addresses of a host name; none if it cannot be resolved now."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        return []
    return [*dict.fromkeys(str(each[4][0]) for each in found)]


async def network_changes() -> AsyncGenerator[None, None]:
    """Yield at once, and then whenever an adapter, address or route may have changed."""
    try:
        sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
    except OSError:  # a sandbox forbids netlink
        while True:
            yield
            await asyncio.sleep(POLL_S)
    with sock:
        sock.bind((0, NETLINK_GROUPS))
        while True:
            yield
            with contextlib.suppress(OSError):  # all messages are read, or some were dropped
                await asyncio.get_running_loop().sock_recv(sock, 1)
                await asyncio.sleep(SETTLE_S)
                while sock.recv(1):
                    pass


def _interface(entry: Any) -> ipaddress.IPv4Interface | ipaddress.IPv6Interface | None:
    if entry.family not in (socket.AF_INET, socket.AF_INET6) or not (ip := parse_ip(entry.address)):
        return None
    mask = parse_ip(entry.netmask or "")
    return ipaddress.ip_interface((ip, ip.max_prefixlen if mask is None else int(mask).bit_count()))


def _kind(folder: str) -> AdapterKind:
    """A bridge, bond or VLAN is as good as the best adapter below it."""
    if exists(f"{folder}/wireless") or exists(f"{folder}/phy80211"):
        return AdapterKind.WIFI
    if exists(f"{folder}/device"):
        return AdapterKind.CABLE
    return min(map(_kind, matching(folder, "lower_*")), default=AdapterKind.TUNNEL)


def _transient(root: Path) -> set[Ip]:
    """Return the IPv6 addresses that do not work yet, or will not last."""
    rows = [line.split() for line in text(f"{root}/proc/net/if_inet6").splitlines()]
    return {
        ipaddress.IPv6Address(int(row[0], 16)) for row in rows if int(row[4], 16) & TRANSIENT_FLAGS
    }
