"""At which address the devices of the local network reach this one, and listening there.

DHCP may change it, and a cable may be plugged in later, so it is asked for again and again: two
system calls for each adapter, and nothing is sent.
"""

import contextlib
import ipaddress
import socket
from pathlib import Path
from typing import Any, Final

import psutil

from coeld.common.errors import StartError

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
BACKLOG: Final = 256
OUTSIDE: Final = ("224.0.0.251", 5353)
"""Where mDNS goes: the kernel says by which address, without a packet."""


def listen(host: str, port: int, what: str, remedy: str) -> socket.socket:
    """A TCP socket; an empty `host` means all addresses. Raises StartError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=BACKLOG)
    except OSError as exc:
        address = f"{host or 'any address'}, port {port}"
        raise StartError(f"{what} on {address}: {exc.strerror or exc}. {remedy}.") from exc


def own_address(root: Path = Path("/")) -> str:
    """Of an adapter that is real hardware, if there is one; the address that leads outside before
    others, IPv4 before IPv6. Empty: this machine is in no network."""
    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    found = [
        (not (root / "sys/class/net" / name / "device").exists(), address.version, name, address)
        for name, addresses in sorted(psutil.net_if_addrs().items())
        for address in _addresses(addresses)
        if name in up
    ]
    if not found:
        return ""
    first = min(found)
    usual = _outgoing()
    equals = [str(address) for *kind, _name, address in found if kind == [*first[:2]]]
    return usual if usual in equals else equals[0]


def _addresses(told: list[Any]) -> list[Address]:
    """Those that other devices can use."""
    found = []
    for each in told:
        with contextlib.suppress(ValueError):  # a hardware address
            address = ipaddress.ip_address(each.address.partition("%")[0])
            if not (address.is_loopback or address.is_link_local):
                found.append(address)
    return found


def _outgoing() -> str:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(OUTSIDE)
        return str(sock.getsockname()[0])
    return ""
