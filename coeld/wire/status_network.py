"""The `network`, `shared_name` and `bus` sections of /status. See coeld.wire.status."""

from msgspec import Struct

from coeld.ids import NodeId


class TriedAddress(Struct):
    address: str
    adapter: str
    error: str | None


class PathStatus(Struct, kw_only=True):
    """Describes the path to a device. Its adapter, kind, address and round-trip time are None while
    that device cannot be reached."""

    node: NodeId
    name: str
    adapter: str | None
    kind: str | None
    address: str | None
    rtt_us: int | None
    changes: int
    lost_cable: bool
    reaches_us: bool | None
    tried: list[TriedAddress]


class KnownMember(Struct):
    """Names another member of the swarm, whether or not it is running."""

    node: NodeId
    name: str
    last_seen: int | None
    """This is a Unix time."""


class NetworkStatus(Struct, kw_only=True):
    swarm: str = ""
    host: str = ""
    encrypted: bool = False
    advice: str = ""
    addresses: list[str] = []
    paths: list[PathStatus] = []
    absent: dict[str, str] = {}
    """Maps each configured address that this machine lacks to the setting that names it."""
    refused_connections: int = 0
    members: list[KnownMember] = []
    token_trouble: str = ""
    """This explains why joining with a token has not succeeded."""
    excluded_by: str = ""
    locked_out: list[KnownMember] = []
    """These devices were away during a removal, and have not joined again."""


class SharedNameStatus(Struct):
    name: str
    port: int
    holder: str | None
    taken_by: str | None


class IncompatibleDevice(Struct):
    """Names a device that speaks another version of the gossip protocol."""

    node: NodeId
    name: str
    host: str
    protocol: int = 0
    coeld_version: str = ""
    """This is empty until the device has gossiped its own record."""


class OtherSwarm(Struct):
    host: str
    swarm: str


class BusLinkStatus(Struct, kw_only=True):
    host: str
    port: int
    node: NodeId | None
    up: bool
    messages: int
    dropped: int
    external: bool
    trouble: str = ""


class BusStatus(Struct, kw_only=True):
    topology: str
    broker_port: int
    broker_clients: int
    broker_refused: int
    malformed: dict[str, int]
    ignored: dict[NodeId, str] = {}
    """Says for each device whose record this one does not accept, what is wrong with it."""
    older: list[IncompatibleDevice] = []
    newer: list[IncompatibleDevice] = []
    apart: list[OtherSwarm] = []
    repeated: int
    links: list[BusLinkStatus]
    inbox_dropped: int = 0
