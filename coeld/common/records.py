"""What devices say to each other over MQTT: three kinds of message, typed, in MessagePack.

A `Beat` is a sign of life of constant size: one fingerprint stands for all that its sender knows,
and fresh news ride along. Who sees another fingerprint sends an `Ask` with fingerprints of parts
of its view; the answer is a beat with news of all who are in the parts that differ. A `Delta`
carries whole records. A `Record` is everything one device says about itself, written by that device
alone and versioned by (incarnation, seq), so merging is "keep the newest" and no order of arrival
matters.

The first byte of a message is the version of this protocol. Structs travel as arrays of their
fields: new fields go to the end and have a default, and whoever does not know them passes them on
all the same, for records travel on as the bytes that arrived. So a new field needs no new
version; tuples and enumerations are closed: what they lack becomes a field. `decode` checks
everything at this edge: types and bounds by the annotations, what these cannot say in `_check…`.
Inside, every value is valid.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta, Raw, Struct
from msgspec.structs import asdict, fields, replace

from coeld.common.demand import COUNTER_MAX as COUNTER_MAX
from coeld.common.demand import (
    MODELS_MAX,
    SLOTS_MAX,
    Counter,
    Installed,
    Model,
    ModelName,
    ModelNames,
    Want,
)
from coeld.common.demand import VERSION_MAX as VERSION_MAX
from coeld.common.demand import Release as Release
from coeld.common.errors import FrameError
from coeld.common.facts import UNSHARED, CoreShare, GpuOffer
from coeld.common.ids import Lot, NodeId
from coeld.common.lot_sets import LOTS_PER_RECORD_MAX, Expert, Layer, Which, pack, unpack
from coeld.common.routes import LAYERS_MAX

VERSION: Final = 5
"""Also raised with the engines' protocol: a device that cannot compute must not win experts."""
SAME_FORMAT: Final = b"\x04"
"""The first byte of an earlier version whose messages have today's format."""
JSON_START: Final = b'{"v":'
"""Of every message up to version 3."""

MESSAGE_BYTES_MAX: Final = 256 * 1024
"""Brokers of the user's own may refuse more."""
ENTRIES_MAX: Final = 1024
"""Devices that one message tells of: half of all that anybody remembers."""
WANTED_MAX: Final = 256
"""Records that one message asks for; RECORDS_MAX that one brings."""
RECORDS_MAX: Final = 64
PARTS_MAX: Final = 256
"""Of a view that is compared: as many as the first byte of a device's id tells apart."""
LOTS_PER_DELTA_MAX: Final = 2 * LOTS_PER_RECORD_MAX
"""Claimed and served: a few bytes name thousands."""
SPANS_MAX: Final = 256
"""Of one device. Models have fewer layers."""
COPIES_MAX: Final = 8
"""As many owners of a lot as a route table names."""
LINKS_MAX: Final = 64
"""To other devices, that an engine measures and a record tells."""
RTT_US_MAX: Final = 60_000_000
MB_PER_S_MAX: Final = 1_000_000
CUT_US_MAX: Final = 10**7

Node = Annotated[NodeId, Meta(pattern=r"^[0-9a-f]{16}\Z")]
Host = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:%\-]{0,253}\Z")]
Port = Annotated[int, Meta(ge=0, le=65535)]
Name = Annotated[str, Meta(max_length=64)]
Fingerprint = Annotated[str, Meta(pattern=r"^(?:[0-9a-f]{16})?\Z")]
Percent = Annotated[int, Meta(ge=0, le=100)]
Copy = Annotated[int, Meta(ge=0, lt=COPIES_MAX)]
Bid = tuple[Annotated[int, Meta(ge=0, lt=2**16)], Annotated[int, Meta(ge=0, lt=2**16)]]
"""Only compared; the larger wins: see coeld.swarm.deployment.auction."""
Sum = Annotated[int, Meta(ge=0, lt=2**32)]
Layers = tuple[Layer, Annotated[int, Meta(ge=1, le=LAYERS_MAX)]]
"""(first, stop)."""


class Status(IntEnum):
    """How a device is, in SWIM's words. Within one incarnation a larger value is worse."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


ALIVE, SUSPECT, DEAD, LEFT = Status
"""Asked for with every message: as attributes of their class they take five times as long."""


class Claim(NamedTuple):
    """One device's bid for copy `copy` of `lot` (0: the owner; above: replicas)."""

    lot: Lot
    copy: int
    bid: tuple[int, int]


class Progress(IntEnum):
    """How far a device is on its way to the next version."""

    FETCHING = 0
    READY = 1
    """On its disk is all that it needs to open it and to hold what it holds now."""
    FAILED = 2
    """It cannot have it, for example for lack of disk; it goes on trying."""


class Phase(IntEnum):
    """What becomes of requests of the version that is open."""

    SERVING = 0
    DRAINING = 1
    """No more are admitted; some are under way."""
    DRAINED = 2
    """None of this device's is under way."""


class Versions(NamedTuple):
    """What a device says of versions: empty name, nothing was ever open."""

    name: ModelName = ""
    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)] = 0
    """Of the model that is open, or was until it switches."""
    phase: Phase = Phase.SERVING
    next: Release | None = None
    """The newest that it knows of, where it has an older one open."""
    progress: Progress = Progress.FETCHING
    """Towards `next`."""


NO_VERSIONS: Final = Versions()


RATE_MAX: Final = 2**40
"""Per hour: more than any device answers."""
Rate = Annotated[int, Meta(ge=0, le=RATE_MAX)]


class Rates(NamedTuple):
    """Per hour, of the open model, by those who ask this device itself."""

    requests: Rate = 0
    prompt_tokens: Rate = 0
    tokens: Rate = 0
    """Generated."""


class Asked(NamedTuple):
    """What a device is asked for: nothing, unless told."""

    rates: Rates = Rates()


NOTHING: Final = Asked()


class MeasuredLink(NamedTuple):
    """From one device to another, as it measured it."""

    node: Node
    rtt_us: Annotated[int, Meta(ge=1, le=RTT_US_MAX)]
    """Of the network alone, kernel to kernel, in a quiet moment."""
    rtt_p99_us: Annotated[int, Meta(ge=1, le=RTT_US_MAX)]
    mb_per_s: Annotated[int, Meta(ge=1, le=MB_PER_S_MAX)]
    """Of large transfers. While it is measured, 0: none was limited by the link yet."""


class Record(Struct, frozen=True, array_like=True, dict=True):
    """All that a device says about itself. Claims and serving are empty without an engine.

    The fields in PER_MODEL describe the model in its first slot; `more` has those of the others.
    """

    origin: Node
    incarnation: Counter
    seq: Counter
    name: Name = ""
    mqtt_host: Host = ""
    mqtt_port: Port = 0
    """0: no broker of its own."""
    memory_budget_bytes: Counter = 0
    cpu_load_percent: Percent = 0
    kernel_mb_per_s: Counter = 0
    model: Model | None = None
    """The model its engine has open; None: no engine, or no model."""
    data_host: Host = ""
    data_port: Port = 0
    claims: tuple[Claim, ...] = ()
    """Sorted by lot; at most one per lot."""
    serving: tuple[Lot, ...] = ()
    """Sorted."""
    spans: Annotated[tuple[Layers, ...], Meta(max_length=SPANS_MAX)] = ()
    """(first, stop) of layers that it serves whole, in one call; ascending."""
    epoch: Counter = 0
    fingerprint: Fingerprint = ""
    """Of the route table it uses: 16 hex digits, or empty."""
    blob_host: Host = ""
    blob_port: Port = 0
    """Where it serves the weights it has on disk; 0: nowhere."""
    row_mb_per_s: Counter = 0
    """0: unknown. See coeld.common.facts.Resources, as of `cut_us`."""
    cut_us: Annotated[int, Meta(ge=0, le=CUT_US_MAX)] = 0
    sparing: bool = False
    """It runs on a low battery: it takes what nobody else can."""
    asked: Asked = NOTHING
    """How much it is asked for itself, and what that uses."""
    stays_wide: bool = False
    """It wants no lot of its model in fewer bits than stored."""
    narrow: Annotated[tuple[Layers, ...], Meta(max_length=LAYERS_MAX // 2)] = ()
    """(first, stop) of layers that it holds, or will hold as claimed, in fewer bits than stored;
    ascending."""
    versions: Versions = NO_VERSIONS
    """Which version of the model it has open, and how far it is from the next."""
    context_tokens: Counter = 0
    """The longest request that its engine keeps keys and values for."""
    links: Annotated[tuple[MeasuredLink, ...], Meta(max_length=LINKS_MAX)] = ()
    """To other devices, as it measured them, in steps; ascending. Others are as is assumed."""
    probed: bool = False
    """It has measured its links to all who were there: what is assumed of the others holds."""
    cores: CoreShare = UNSHARED
    """Which cores it computes with: others on the same machine want them too."""
    celsius: Annotated[int, Meta(ge=0, le=200)] = 0
    """Of its hottest place; 0: not known."""
    spans_off: bool = False
    """Its user wants no spans, which is to be the same everywhere."""
    disk_mb_per_s: Counter = 0
    """How fast it reads weights from its disk; 0: not known."""
    joins_groups: bool = False
    """The release before does not: its whole layers are called as spans."""
    reserved_bytes: Counter = 0
    """The part of the budget that other open models have."""
    opening: bool = False
    """It is about to have the model `versions.name` open."""
    more: "tuple[Record, ...]" = ()
    installed: Annotated[tuple[Installed, ...], Meta(max_length=MODELS_MAX)] = ()
    wants: Annotated[tuple[Want, ...], Meta(max_length=MODELS_MAX)] = ()
    in_use: ModelNames = ()
    """Models for which it runs requests or may begin some: no device may close them."""
    removing: ModelNames = ()
    """Models that every device is to delete."""
    offload_bytes: Counter = 0
    """What its store may hold, if it reads experts from there on demand; else 0."""
    offload_mb_per_s: Counter = 0
    """`disk_mb_per_s` in steps."""
    gpu: GpuOffer | None = None

    @property
    def slots(self) -> "tuple[Record, ...]":
        """For each slot, the record of a device with only that model and its share of memory."""
        return self._slots if self.more or self.reserved_bytes else (self,)

    @cached_property
    def _slots(self) -> "tuple[Record, ...]":
        def alone(slot: Record) -> Record:
            share = max(0, self.memory_budget_bytes - slot.reserved_bytes)
            own = {name: getattr(slot, name) for name in PER_MODEL} | {"reserved_bytes": 0}
            return replace(self, **own, memory_budget_bytes=share, more=())

        return tuple(map(alone, (self, *self.more)))

    @property
    def lots_named(self) -> int:
        return sum(len(slot.claims) + len(slot.serving) for slot in (self, *self.more))

    @property
    def can_step(self) -> bool:
        """Whether others may choose to compute in step with it."""
        return self.joins_groups and self.probed

    @cached_property
    def data(self) -> bytes:
        """As it travels inside a delta; made once, for it never changes and is given to many."""
        claims = pack((lot, (copy, bid)) for lot, copy, bid in self.claims)
        serving = pack((lot, ()) for lot in self.serving)
        packed = {"claims": claims, "serving": serving, "more": [slot.data for slot in self.more]}
        return _encode((*(asdict(self) | packed).values(),))


PER_MODEL: Final = (
    *("model", "claims", "serving", "spans", "narrow", "epoch", "fingerprint", "asked"),
    *("versions", "reserved_bytes", "opening"),
)
EMPTY_SLOT: Final = Record(NodeId("0" * 16), 0, 0)
SPEEDS: Final = "kernel_mb_per_s", "row_mb_per_s", "cut_us"
_WISHES: Final = "sparing", "asked", "stays_wide", "offload_bytes", "offload_mb_per_s"
OFFERED: Final = "memory_budget_bytes", *SPEEDS, "gpu", "cores", "links", "probed", *_WISHES
"""Fields that placements are made of: the rest changes more often."""

_ROWS: Final[dict[str, Any]] = {
    "claims": tuple[tuple[Layer, Expert, Which, Copy, Bid], ...],
    "serving": tuple[tuple[Layer, Expert, Which], ...],
    "more": Annotated[tuple[bytes, ...], Meta(max_length=SLOTS_MAX - 1)],
}
_FIELDS: Final[list[Any]] = [
    (each.name, _ROWS.get(each.name, each.type), *([] if each.required else [each.default]))
    for each in fields(Record)
]
_Packed: Final = msgspec.defstruct("_Packed", _FIELDS, array_like=True)
"""A record with its lots as rows."""


class Entry(NamedTuple):
    """What the sender knows of one device: versions and state only."""

    node: Node
    incarnation: Counter
    seq: Counter
    """Of the record that the sender holds; 0: it has none of this incarnation."""
    heartbeat: Counter
    """The latest sign of life that the sender knows of, directly or not."""
    status: Status
    accuser: Node | None = None
    """Who came to suspect it by itself; only with SUSPECT."""


Entries = Annotated[tuple[Entry, ...], Meta(max_length=ENTRIES_MAX)]


class Said(Struct, frozen=True, array_like=True):
    """What every message begins with, after its kind. Kinds (`tag`) are never used anew."""

    swarm: Name
    sender: Node
    incarnation: Counter


class Beat(Said, frozen=True, array_like=True, tag=3):
    """To all who listen, at every heartbeat and when there are news: "I live and know this"."""

    seq: Counter
    heartbeat: Counter
    view: Fingerprint
    """Of everything the sender knows."""
    news: Entries = ()


class Ask(Said, frozen=True, array_like=True, tag=4):
    """To one device: which parts of our views differ, and give me these records."""

    sums: Annotated[tuple[Sum, ...], Meta(max_length=PARTS_MAX)] = ()
    """32 bits for each part of the sender's view: 1, 2, 4 … PARTS_MAX; empty: no question."""
    wanted: Annotated[tuple[Node, ...], Meta(max_length=WANTED_MAX)] = ()


class Delta(Said, frozen=True, array_like=True, tag=2):
    """Records: the sender's own when it changed, or those that were asked for."""

    records: tuple[Record, ...]


class _Parcel(Said, frozen=True, array_like=True, tag=2):
    """A delta as it travels."""

    records: Annotated[tuple[Raw, ...], Meta(max_length=RECORDS_MAX)]


Message = Beat | Ask | Delta

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Beat | Ask | _Parcel).decode
_decode_record: Final = msgspec.msgpack.Decoder(_Packed).decode


def encode(message: Message) -> bytes:
    """At most MESSAGE_BYTES_MAX bytes (the node sizes its deltas)."""
    said: Struct = message
    if isinstance(message, Delta):
        records = tuple(Raw(record.data) for record in message.records)
        said = _Parcel(message.swarm, message.sender, message.incarnation, records)
    data = bytes((VERSION,)) + _encode(said)
    assert len(data) <= MESSAGE_BYTES_MAX, f"{len(data)} bytes: the sender must split its deltas"
    return data


def read_record(data: bytes, nested: bool = False) -> Record:
    """The inverse of `Record.data`. Raises ValueError."""
    packed: Any = _decode_record(data)
    values: dict[str, Any] = asdict(packed)
    values["claims"] = tuple(Claim(lot, *extra) for lot, extra in unpack(packed.claims))
    values["serving"] = tuple(lot for lot, _ in unpack(packed.serving))
    _require(not (nested and packed.more), "slots within a slot")
    values["more"] = tuple(read_record(slot, nested=True) for slot in packed.more)
    record = Record(**values)
    _check_record(record)
    record.__dict__["data"] = data
    return record


def decode(data: bytes, read: Callable[[bytes], Record] = read_record) -> Message:
    """The inverse of `encode`. Raises FrameError on anything malformed; never anything else."""
    if len(data) > MESSAGE_BYTES_MAX:
        raise FrameError(f"control message of {len(data)} bytes, allowed are {MESSAGE_BYTES_MAX}")
    if data[:1] != bytes((VERSION,)):
        raise FrameError(f"not a control message of version {VERSION}: update the older device")
    try:
        said = _decode(memoryview(data)[1:])
        message = _delta(said, read) if isinstance(said, _Parcel) else said
        _check(message)
    except (ValueError, RecursionError) as exc:
        raise FrameError(f"malformed control message ({exc}): ignored") from exc
    return message


def name_in_older(data: bytes, node: str) -> str | None:
    """None unless the message is of an earlier version. Else the device's name, or "" if the
    message lacks its record. Raises FrameError."""
    if data.startswith(JSON_START):
        pattern = rb'"node":"%s","inc":\d+,"seq":\d+,"name":"([ -!#-\[\]-~]{1,64})"'
        return found[1].decode() if (found := re.search(pattern % node.encode(), data)) else ""
    if not data.startswith(SAME_FORMAT):
        return None
    message = decode(bytes((VERSION,)) + data[1:])
    records = message.records if isinstance(message, Delta) else ()
    return next((record.name for record in records if record.origin == node), "")


def _delta(said: _Parcel, read: Callable[[bytes], Record]) -> Delta:
    records, lots = [], 0
    for raw in said.records:
        records.append(read(bytes(raw)))
        lots += records[-1].lots_named
        _require(lots <= LOTS_PER_DELTA_MAX, f"records name more than {LOTS_PER_DELTA_MAX} lots")
    return Delta(said.swarm, said.sender, said.incarnation, tuple(records))


# ---- what types and bounds do not say ------------------------------------------------------


def _check(message: Message) -> None:
    _require(message.swarm.isprintable(), "the swarm's name is not printable")
    match message:
        case Beat(news=news):
            _distinct([entry.node for entry in news])
            accused = all(entry.status == SUSPECT for entry in news if entry.accuser)
            _require(accused, "an accuser of a device that is not suspected")
        case Ask():
            _distinct(message.wanted)
            parts = len(message.sums)
            _require(not parts & (parts - 1), "sums of parts that are no power of two")


def _check_record(record: Record) -> None:
    _require(record.name.isprintable(), "a name is not printable")
    for spans in (record.spans, record.narrow):
        _require(all(first < stop for first, stop in spans), "a span of no layer")
        _require(all(a[1] <= b[0] for a, b in pairwise(spans)), "spans are not ascending")
    _ascending([link.node for link in record.links], "links")
    _require(0 <= record.cores.percent <= 100, "a share of cores above all")
    _require(all(link.rtt_us <= link.rtt_p99_us for link in record.links), "a percentile too low")


def _require(valid: bool, fault: str) -> None:
    if not valid:
        raise ValueError(fault)


def _distinct(nodes: Sequence[NodeId]) -> None:
    _require(len(set(nodes)) == len(nodes), "a device is named twice")


def _ascending(items: Iterable[Any], what: str) -> None:
    _require(all(a < b for a, b in pairwise(items)), f"{what} are not ascending")
