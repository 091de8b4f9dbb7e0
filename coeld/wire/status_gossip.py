"""Defines the lines of `GET /gossip`: the messages of coeld.wire.records, with named fields."""

from msgspec import Struct

from coeld.ids import NodeId
from coeld.sizing.readings import NO_READINGS, Readings
from coeld.wire.status_node import MemberState, WorkloadStatus


class GossipedLink(Struct):
    node: NodeId
    rtt_us: int
    mb_per_s: int


class GossipedBid(Struct):
    round: int
    price_ns: int


class GossipedModel(Struct, kw_only=True):
    """Describes a model that a device has open, or is opening."""

    name: str
    opening: bool
    loaded_percent: int | None
    """It has loaded this much of what it is to hold; None means that it is to hold nothing."""
    failing: bool
    bid: GossipedBid | None
    """This is its own latest bid, which only a device with the same model open can decode."""
    requests_per_hour: int
    workload: WorkloadStatus | None


class GossipedRecord(Struct, kw_only=True):
    """Holds what a device says about itself. See DeviceRecord for the fields."""

    node: NodeId
    name: str
    incarnation: int
    seq: int
    kernel_mb_per_s: int
    row_mb_per_s: int
    speed_percent: int = 100
    busy: bool = False
    """These two are its `Pace`, which the speeds include."""
    cpu_load_percent: int
    celsius: int
    sparing: bool
    memory_budget_bytes: int
    disk_free_bytes: int
    disk_mb_per_s: int
    gpu_name: str
    gpu_memory_bytes: int
    gpu_mb_per_s: int
    """It is 0 unless the GPU is in use."""
    probed: bool
    links: list[GossipedLink]
    installed: list[str]
    models: list[GossipedModel]
    wants: dict[str, str]
    """This maps models to the names of their priorities."""
    in_use: list[str]
    readings: Readings = NO_READINGS


class GossipLine(Struct, tag_field="kind"):
    time: float
    """This device has written the line at this Unix time."""


class KnownLine(GossipLine, tag="known"):
    """Lists the latest record of each present device. It is the first line of a stream, and takes
    the place of the messages that a slow reader has missed."""

    records: list[GossipedRecord]
    missed: int = 0


class RecordsLine(GossipLine, tag="records"):
    """A device has published its own record, or passed on those of others."""

    sender: NodeId
    records: list[GossipedRecord]


class HeartbeatLine(GossipLine, tag="heartbeat"):
    sender: NodeId
    count: int
    news: dict[NodeId, MemberState]


class SyncLine(GossipLine, tag="sync"):
    """A device has asked for some records, or else to compare what two devices know."""

    sender: NodeId
    wanted: list[NodeId]


AnyGossipLine = KnownLine | RecordsLine | HeartbeatLine | SyncLine
