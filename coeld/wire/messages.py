"""Defines the three kinds of gossip message, which carry records over MQTT.

A `Beat` is a heartbeat of constant size: one fingerprint stands for all that its sender knows, and
recent changes are piggybacked. A device that sees another fingerprint sends a `SyncRequest` with
checksums of the parts of its view; the answer is a beat that lists the devices in the parts that
differ. A `Delta` carries whole records.

The first byte of a message is the protocol version, and the rest is MessagePack. Every version must
keep the fields of `Envelope`, so that a device can name a peer of another version. `decode`
validates everything: types and bounds by the annotations, and the rest in `_check`.
"""

from collections.abc import Callable, Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw, Struct

from coeld.errors import FrameError
from coeld.ids import NodeId
from coeld.wire.demand import Counter
from coeld.wire.records import (
    SUSPECT,
    VERSION,
    DeviceRecord,
    Fingerprint,
    MemberEntry,
    Name,
    Node,
    read_record,
    require,
)
from coeld.wire.shared_table import UnixTime

MESSAGE_BYTES_MAX: Final = 256 * 1024
"""External brokers may refuse larger messages."""
ENTRIES_MAX: Final = 1024
"""One message lists at most so many devices, which is half of the membership table."""
WANTED_MAX: Final = 256
"""One message asks for at most so many records, and brings at most RECORDS_MAX."""
RECORDS_MAX: Final = 64
PARTS_MAX: Final = 256
"""A view is compared in at most so many parts, selected by the first byte of a device's id."""

Sum = Annotated[int, Meta(ge=0, lt=2**32)]
Entries = Annotated[tuple[MemberEntry, ...], Meta(max_length=ENTRIES_MAX)]


class Envelope(Struct, frozen=True, array_like=True):
    """Every message begins with its kind and these fields. A kind (`tag`) is never reused."""

    swarm: Name
    sender: Node
    incarnation: Counter


class Beat(Envelope, frozen=True, array_like=True, tag=3):
    """Goes to all listeners at every heartbeat, and earlier when there are changes to spread."""

    seq: Counter
    heartbeat: Counter
    view: Fingerprint
    """It is equal on devices that know the same."""
    news: Entries = ()
    unix_s: UnixTime = 0
    """The sender's clock shows this time. It is 0 if unknown, as in releases up to 0.6.0."""


class SyncRequest(Envelope, frozen=True, array_like=True, tag=4):
    """Asks one device which parts of the two views differ, and for some records."""

    sums: Annotated[tuple[Sum, ...], Meta(max_length=PARTS_MAX)] = ()
    """Each of the 1, 2, 4 … PARTS_MAX parts of the sender's view has one; none asks nothing."""
    wanted: Annotated[tuple[Node, ...], Meta(max_length=WANTED_MAX)] = ()


class Delta(Envelope, frozen=True, array_like=True, tag=2):
    """Carries the sender's own record when it has changed, or the records that were asked for."""

    records: tuple[DeviceRecord, ...]


class _Parcel(Envelope, frozen=True, array_like=True, tag=2):
    """Carries a delta's records as bytes, so that unknown fields are forwarded."""

    records: Annotated[tuple[Raw, ...], Meta(max_length=RECORDS_MAX)]


Message = Beat | SyncRequest | Delta

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Beat | SyncRequest | _Parcel).decode


def encode(message: Message) -> bytes:
    """Encode a message. The caller splits deltas so that each fits into MESSAGE_BYTES_MAX."""
    wire: Struct = message
    if isinstance(message, Delta):
        records = tuple(Raw(record.data) for record in message.records)
        wire = _Parcel(message.swarm, message.sender, message.incarnation, records)
    data = bytes((VERSION,)) + _encode(wire)
    assert len(data) <= MESSAGE_BYTES_MAX, f"{len(data)} bytes: the sender must split its deltas"
    return data


def decode(data: bytes, read: Callable[[bytes], DeviceRecord] = read_record) -> Message:
    """Decode and validate a message. Raises FrameError, and nothing else, if it is malformed."""
    if len(data) > MESSAGE_BYTES_MAX:
        raise FrameError(f"control message of {len(data)} bytes, allowed are {MESSAGE_BYTES_MAX}")
    if data[:1] != bytes((VERSION,)):
        raise FrameError(f"not a control message of version {VERSION}: update the older device")
    try:
        wire = _decode(memoryview(data)[1:])
        message = _delta(wire, read) if isinstance(wire, _Parcel) else wire
        _check(message)
    except (ValueError, RecursionError) as exc:
        raise FrameError(f"malformed control message ({exc}): ignored") from exc
    return message


def _delta(wire: _Parcel, read: Callable[[bytes], DeviceRecord]) -> Delta:
    records = tuple(read(bytes(raw)) for raw in wire.records)
    return Delta(wire.swarm, wire.sender, wire.incarnation, records)


def _check(message: Message) -> None:
    require(message.swarm.isprintable(), "the swarm's name is not printable")
    match message:
        case Beat(news=news):
            _distinct([entry.node for entry in news])
            accused = all(entry.status == SUSPECT for entry in news if entry.accuser)
            require(accused, "an accuser of a device that is not suspected")
        case SyncRequest():
            _distinct(message.wanted)
            parts = len(message.sums)
            require(not parts & (parts - 1), "sums of parts that are no power of two")


def _distinct(nodes: Sequence[NodeId]) -> None:
    require(len(set(nodes)) == len(nodes), "a device is named twice")
