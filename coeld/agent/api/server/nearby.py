"""Decides by its addresses whether a request comes from the owner's own network."""

import re
from ipaddress import ip_network
from typing import Final

from starlette.types import Scope

from coeld.agent.api.server.sockets import PROXY_HEADER
from coeld.host.address import Ip, local_addresses, parse_ip

PRIVATE: Final = tuple(map(ip_network, (
    "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7",
    "127.0.0.0/8", "::1/128", "169.254.0.0/16", "fe80::/10",
    "100.64.0.0/10",  # Tailscale, whose IPv6 addresses are private
)))  # fmt: skip
ADDRESS: Final = re.compile(r"\d{1,3}(?:\.\d{1,3}){3}|[\da-fA-F]{0,4}:[\da-fA-F:.]+")
"""Finds what may be an address in a header, without its port and brackets."""


def is_nearby(scope: Scope) -> bool:
    """Behind a proxy, the clients that it names must be nearby too, and it must name one. A client
    may have written those headers, so they never make up for the address of the connection."""
    headers = {(name, value) for name, value in scope["headers"] if PROXY_HEADER.search(name)}
    values = b" ".join(value for name, value in headers if not name.endswith(b"-host"))
    addresses = _parsed(ADDRESS.findall(values.decode("latin-1")))
    if headers and not addresses:
        return False
    addresses |= _parsed([(scope.get("client") or ("",))[0]])
    public = [ip for ip in addresses if not any(ip in network for network in PRIVATE)]
    links = [one.interface.network for one in local_addresses()] if public else []
    return bool(addresses) and all(any(ip in link for link in links) for ip in public)


def _parsed(texts: list[str]) -> set[Ip]:
    return {ip for text in texts if (ip := parse_ip(text)) is not None}
