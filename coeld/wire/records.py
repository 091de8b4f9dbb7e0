"""Defines the record that each device gossips about itself; coeld.wire.messages carries it.

A `DeviceRecord` is everything that one device advertises, with a `ModelRecord` for each of its
slots. Only that device writes it, and versions it by (incarnation, seq), so merging keeps the
newest and the order of arrival does not matter.

Structs travel as arrays of their fields. A new field goes to the end of its struct, has a default,
and needs no new version: records are forwarded as the bytes that arrived, so an older device passes
it on. Tuples and enumerations cannot be extended. Every version must keep the first four fields of
`DeviceRecord`, so that a device can name a peer of another version.
"""

from enum import IntEnum
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, Struct

from coeld.ids import NodeId
from coeld.sizing.context import SpillFault
from coeld.sizing.facts import FULL_PACE, UNSHARED, CoreShare, GpuOffer, Pace
from coeld.sizing.lot_sets import MODEL_LOTS_MAX, from_bytes
from coeld.sizing.readings import NO_READINGS, Readings
from coeld.wire.delivery import Delivery, LinkDelivery
from coeld.wire.demand import COUNTER_MAX as COUNTER_MAX
from coeld.wire.demand import (
    MODELS_MAX,
    SLOTS_MAX,
    Counter,
    Installed,
    Installs,
    Model,
    ModelNames,
    Unloads,
    Want,
)
from coeld.wire.demand import VERSION_MAX as VERSION_MAX
from coeld.wire.demand import Release as Release
from coeld.wire.device_names import is_plain
from coeld.wire.health import NO_RELAPSES, RelapseRecord
from coeld.wire.pruning import NOT_MEASURED, PruningState
from coeld.wire.rollout import NO_VERSIONS, Versions
from coeld.wire.workload import NO_REQUESTS, MeasuredDecode, PeriodTotals, Rates, WorkloadSummary

VERSION: Final = 17
"""Devices work together if they speak this version, and have at least LEVEL_MIN."""
LEVEL: Final = 1
"""Counts the compatible changes of behaviour that other members must know of."""
LEVEL_MIN: Final = 1
"""A member below this level prices layouts differently, and would keep opening rounds."""

LAYOUT_BYTES_MAX: Final = 8192
"""This bounds one compressed layout."""
LINKS_MAX: Final = 64
"""A device measures and advertises its links to at most so many others."""
ADDRESSES_MAX: Final = 16
"""A device advertises at most so many addresses."""
TABLE_PARTS_MAX: Final = 4096
"""An n-gram table has at most so many parts."""
PATH_CHARS_MAX: Final = 256
RTT_US_MAX: Final = 60_000_000
MB_PER_S_MAX: Final = 1_000_000
CUT_US_MAX: Final = 10**7
MISS_EXPONENT_MAX: Final = 10

Node = Annotated[NodeId, Meta(pattern=r"^[0-9a-f]{16}\Z")]
Host = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:%\-]{0,253}\Z")]
Port = Annotated[int, Meta(ge=0, le=65535)]
Addresses = Annotated[tuple[tuple[Host, Port], ...], Meta(max_length=ADDRESSES_MAX)]
NAME_CHARS_MAX: Final = 64
Name = Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
Fingerprint = Annotated[str, Meta(pattern=r"^(?:[0-9a-f]{16})?\Z")]
Percent = Annotated[int, Meta(ge=0, le=100)]
Lots = Annotated[bytes, Meta(max_length=MODEL_LOTS_MAX // 8)]
"""This encodes a set of lots; see coeld.sizing.lot_sets."""
Bid = Annotated[bytes, Meta(max_length=LAYOUT_BYTES_MAX)]
"""This is `Layout.data`. Only devices that have the model open decode it."""


class Status(IntEnum):
    """These are SWIM's member states. Within one incarnation a larger value is worse."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


ALIVE, SUSPECT, DEAD, LEFT = Status
"""Every message reads these, and an attribute of the class takes five times as long."""


class MeasuredLink(NamedTuple):
    """Describes the link to another device, as this end measured it."""

    node: Node
    rtt_us: Annotated[int, Meta(ge=1, le=RTT_US_MAX)]
    """Probes cover the network alone, in a quiet moment. In a record, real work corrects it."""
    rtt_p99_us: Annotated[int, Meta(ge=1, le=RTT_US_MAX)]
    mb_per_s: Annotated[int, Meta(ge=1, le=MB_PER_S_MAX)]
    """Large transfers reach this. It is 0 until a burst has been measured."""


class TableHolding(NamedTuple):
    """Describes what a device's disk has of a model's n-gram table."""

    parts: Annotated[int, Meta(ge=1, le=TABLE_PARTS_MAX)]
    part_bytes: Counter
    """The whole table has so many parts of at most this size."""
    held: Annotated[bytes, Meta(max_length=TABLE_PARTS_MAX // 8)]
    """Has a bit for each part that is on the disk."""
    full: bool
    """The disk has no room for another part."""


GRACE_MS_MAX: Final = 2000
"""With the default deadline, that makes 3 s, after which gossip suspects a silent device anyway."""
Grace = tuple[Node, Annotated[int, Meta(ge=1, le=GRACE_MS_MAX)]]
"""Asks engines to wait so many ms longer for a silent holder; see coeld.swarm.update.grace."""


class ModelRecord(Struct, frozen=True, array_like=True):
    """Advertises the model in one slot of a device. The defaults describe an empty slot.

    A new field goes last, with a default and bounds, and needs no new protocol version. Set it with
    `Slot.advertise`; `Slot.close` resets all that it does not list. If a decision depends on the
    field, list it in `market`, `supply` or `demand` below: other devices decide again only when one
    of those changes. The planner and the price see what `fleet_of` copies.
    """

    hash: Model | None = None
    """The engine has this model open; it is None while the slot is empty or opening."""
    versions: Versions = NO_VERSIONS
    opening: bool = False
    """The slot has been assigned a model that is not open yet."""
    reserved_bytes: Counter = 0
    """Other open models, and this one's back end, take this part of the device's memory budget."""
    bids: Annotated[tuple[Bid, ...], Meta(max_length=3)] = ()
    """It carries its own bid, and the layouts in use whose bidder is gone."""
    generation: Counter = 0
    """It uses the layout of this generation."""
    serving: Lots = b""
    requantized: Lots = b""
    """It holds these lots of `serving` in fewer bits than they are stored in."""
    claimed: Counter = 0
    """It will serve so many lots when it has finished loading."""
    prepared: Fingerprint = ""
    """It has this layout's weights on disk, but must drop the present ones to load them."""
    failing: bool = False
    """It could not load weights that a layout gave it."""
    miss_exponent: Annotated[float, Meta(ge=0, le=MISS_EXPONENT_MAX)] = 0
    """Its expert pool measured this; see `Fleet.miss_exponent`."""
    request_rates: Rates = NO_REQUESTS
    """They are only displayed: placement does not depend on them."""
    table: TableHolding | None = None
    """It is None for a model without an n-gram table, and until the store has been checked."""
    pruning: PruningState = NOT_MEASURED
    graces: Annotated[tuple[Grace, ...], Meta(max_length=LINKS_MAX)] = ()
    """It is the standby of these holders, and has their experts on a slow disk."""
    late: Annotated[tuple[Node, ...], Meta(max_length=LINKS_MAX)] = ()
    """It is waiting for these holders, and they have fallen silent."""
    period: PeriodTotals | None = None
    """It coordinated these answers in its last period, if any."""
    workload: WorkloadSummary | None = None
    """This is its summary of the whole swarm's periods; it is None until there was one."""
    decode: MeasuredDecode | None = None
    lacks_kv_copies: bool = False
    """A request that it coordinates has outgrown the copies of its KV cache. Only displayed."""
    spill_fault: SpillFault = ""
    offloading: bool = False
    """It reads experts from disk because they exceed its memory. Both are only displayed."""
    computes_nan: bool = False
    """Several devices have computed NaN for the last request that this one has received."""
    burst_requests: Counter = 0
    """It has been coordinating so many requests at once; see coeld.swarm.deployment.bursts."""
    is_burst_replica: bool = False
    """It has no part in the layout, and answers alone during a burst once it serves all lots."""
    delivery: Delivery | None = None
    is_busy_replica: bool = False
    """It is a burst replica, and has had requests for some seconds."""

    def demand(self) -> tuple[object, ...]:
        """Return the values that follow the requests. No route depends on them."""
        return self.burst_requests, self.is_busy_replica

    def market(self) -> tuple[object, ...]:
        """Return the values whose change makes the auction look again."""
        return (
            self.hash,
            self.opening,
            self.reserved_bytes,
            self.bids,
            self.failing,
            self.miss_exponent,
            self.period is None,
            self.workload,
            self.delivery,
        )

    def supply(self) -> tuple[object, ...]:
        """Return the values that routes and version switches depend on."""
        return (
            self.hash,
            self.versions,
            self.serving,
            self.requantized,
            self.prepared,
            self.table,
            self.pruning.schedules,
            self.graces,
            self.late,
            self.is_burst_replica,
        )


NO_MODEL: Final = ModelRecord()


class NameClaim(NamedTuple):
    """Offers to hold the swarm's mDNS name; see coeld.swarm.perception.name_election."""

    name: Name = ""
    address: Host = ""
    can_answer: bool = False
    holds: bool = False


NO_CLAIM: Final = NameClaim()


class DeviceRecord(Struct, frozen=True, array_like=True, dict=True):
    """Holds everything that a device advertises about itself."""

    origin: Node
    incarnation: Counter
    seq: Counter
    name: Name = ""

    # Where it listens. A port of 0 means that it does not run that service.
    host: Host = ""
    mqtt_port: Port = 0
    blob_port: Port = 0
    data_host: Host = ""
    """The engine listens at this address: `host`, resolved if that is a name without a key."""
    data_port: Port = 0
    addresses: Addresses = ()
    """With a key, these are all addresses of its one port; `host` is that of the first."""

    # What it has and measures; see coeld.sizing.facts.Resources. An unknown figure is 0.
    memory_budget_bytes: Counter = 0
    spare_bytes: Counter = 0
    cache_bytes: Counter = 0
    kernel_mb_per_s: Counter = 0
    row_mb_per_s: Counter = 0
    cut_us: Annotated[int, Meta(ge=0, le=CUT_US_MAX)] = 0
    gpu: GpuOffer | None = None
    cores: CoreShare = UNSHARED
    """It computes with these cores, which other devices on the same machine may share."""
    cpu_load_percent: Percent = 0
    celsius: Annotated[int, Meta(ge=0, le=200)] = 0
    disk_free_bytes: Counter = 0
    disk_mb_per_s: Counter = 0
    offload_bytes: Counter = 0
    """Its store may hold so much if it reads experts from there on demand; otherwise it is 0."""
    offload_mb_per_s: Counter = 0
    """This is `disk_mb_per_s`, rounded to steps."""
    links: Annotated[tuple[MeasuredLink, ...], Meta(max_length=LINKS_MAX)] = ()
    """These links differ from the assumed LAN. They are sorted by device."""
    probed: bool = False
    """It has measured its links to all devices that were present."""

    # What its owner allows.
    sparing: bool = False
    """It is paused or low on battery, and takes only what no other device can."""
    requantize_off: bool = False
    """It allows no lot to be requantized."""
    spans_off: bool = False
    """It allows no pipeline stages. All devices should agree on this."""

    # Its models.
    models: Annotated[tuple[ModelRecord, ...], Meta(max_length=SLOTS_MAX)] = ()
    """There is one for each slot. Devices may keep the same model in different slots."""
    installed: Annotated[tuple[Installed, ...], Meta(max_length=MODELS_MAX)] = ()
    wants: Annotated[tuple[Want, ...], Meta(max_length=MODELS_MAX)] = ()
    in_use: ModelNames = ()
    """It runs or may begin requests for these models, so no device may close them."""
    installs: Installs = ()
    """Its `model.install` names these models."""
    table_digest: Fingerprint = ""
    """It is equal on devices that have the same shared table (coeld.wire.shared_table)."""

    coeld_version: Name = ""
    name_claim: NameClaim = NO_CLAIM

    # What is wrong with its disk.
    read_only: bool = False
    damaged_file: Annotated[str, Meta(max_length=PATH_CHARS_MAX)] = ""
    """This is the path of a file that it cannot repair."""
    gpu_name: Name = ""
    """It has this GPU, whether or not it uses it."""
    gpu_memory_bytes: Counter = 0
    """This is 0 for a GPU that shares the CPU's memory."""
    api_host: Host = ""
    api_port: Port = 0
    """Clients reach its HTTP API at this address and port."""
    unloads: Unloads = ()
    """The owner has just asked this device to unload these models everywhere."""
    disk_full: bool = False
    """Less than its `device.disk_free_mb` is free."""
    findings: Annotated[tuple[tuple[Node, Name], ...], Meta(max_length=LINKS_MAX)] = ()
    """It has found these devices, or itself, in these conditions; see coeld.wire.health."""
    pace: Pace = FULL_PACE
    """Its offer is this part of the speeds above."""
    cpu_mask: Counter = 0
    requests_max: Counter = 0
    """`NodeConfig` explains these two."""
    relapse_record: RelapseRecord | None = None
    lacks_kv_memory: bool = False
    """Memory is so short that its KV cache has no room for an ordinary prompt. Only displayed."""
    level: Counter = 0
    """This is the LEVEL of its release."""
    requests_per_stage: bool = False
    """Its `requests_max` applies to each stage of a route, because the owner has set no limit."""
    store_format_max: Counter = 9
    """It reads the store formats up to this one."""
    readings: Readings = NO_READINGS
    """A further measured number belongs in here."""
    clock_ahead_s: Annotated[int, Meta(ge=-COUNTER_MAX, le=COUNTER_MAX)] = 0
    """Its clock is this far ahead of the others; see coeld.swarm.perception.clocks."""
    link_delivery: LinkDelivery | None = None

    def can_read(self, model: Installed) -> bool:
        return model.store_format <= self.store_format_max

    @property
    def is_loading(self) -> bool:
        """Return whether it is loading weights, which may come through its links."""
        return any(from_bytes(each.serving).bit_count() < each.claimed for each in self.models)

    @property
    def relapses(self) -> RelapseRecord:
        return self.relapse_record or NO_RELAPSES

    def market(self) -> tuple[object, ...]:
        """Return the values whose change makes the auction look again."""
        speeds = self.kernel_mb_per_s, self.row_mb_per_s, self.cut_us, self.gpu, self.cores
        room = self.memory_budget_bytes, self.offload_bytes, self.offload_mb_per_s
        limits = self.sparing, self.requantize_off, self.spans_off, self.relapses
        models = [model.market() for model in self.models]
        links = self.links, self.probed, self.link_delivery
        return self.incarnation, speeds, self.pace, room, limits, links, models

    def supply(self) -> tuple[object, ...]:
        """Return the values that routes, broker links and version switches depend on."""
        models = [model.supply() for model in self.models]
        return self.incarnation, self.host, self.mqtt_port, self.data_host, self.data_port, models

    def demand(self) -> tuple[object, ...]:
        """Return the values that decide which models are open, and who is a burst replica."""
        loads = [each.demand() for each in self.models]
        models = self.installed, self.wants, self.in_use, self.unloads, loads
        return models, self.memory_budget_bytes, self.requantize_off, self.data_port, self.findings

    @cached_property
    def data(self) -> bytes:
        """Return the encoded record. It is cached, because many devices may ask for it."""
        return _encode(self)


class MemberEntry(NamedTuple):
    """Summarizes what the sender knows of one device: its versions and its state."""

    node: Node
    incarnation: Counter
    seq: Counter
    """The sender holds this version of the record; 0 means none of this incarnation."""
    heartbeat: Counter
    """This is the latest heartbeat that the sender knows of, directly or not."""
    status: Status
    accuser: Node | None = None
    """This device suspects it from its own observation. It is set only with SUSPECT."""


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_record: Final = msgspec.msgpack.Decoder(DeviceRecord).decode


def read_record(data: bytes) -> DeviceRecord:
    """Decode and validate `DeviceRecord.data`. Raises ValueError."""
    record = _decode_record(data)
    _check_record(record)
    record.__dict__["data"] = data
    return record


def _check_record(record: DeviceRecord) -> None:
    require(is_plain(record.name), "a name is not printable")
    require(is_plain(record.damaged_file), "a path is not printable")
    require(all(a.node < b.node for a, b in pairwise(record.links)), "links are not ascending")
    require(0 <= record.cores.percent <= 100, "a share of cores above all")
    require(all(link.rtt_us <= link.rtt_p99_us for link in record.links), "a percentile too low")


def require(valid: bool, fault: str) -> None:
    if not valid:
        raise ValueError(fault)
