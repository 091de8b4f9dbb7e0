"""Names the sender of a gossip message that has another version than coeld.wire.records."""

import re
from typing import Final, NamedTuple

import msgspec
from msgspec import Raw, Struct

from coeld.errors import FrameError
from coeld.wire.demand import Counter
from coeld.wire.device_names import is_plain
from coeld.wire.records import VERSION, Name, Node

BUILD: Final = re.compile(r"\d+\.\d+\.\d+(\.post\d+)?(\+[\w.]+)?", re.ASCII)
BUILD_CHARS_MAX: Final = 64


class ForeignSender(NamedTuple):
    """Describes a device whose release cannot work with this one."""

    version: int
    name: str
    coeld_version: str = ""
    """This and the name are empty unless the message carried the device's own record."""


def foreign_sender(data: bytes, node: str) -> ForeignSender | None:
    """Describe the sender, `node`, if the message has another version. Raises FrameError."""
    if not data or data[0] == VERSION:
        return None
    try:
        head = msgspec.msgpack.decode(memoryview(data)[1:], type=_MessageHead)
        if head.sender != node:
            raise ValueError("the sender contradicts the topic")
    except (ValueError, RecursionError) as exc:
        raise FrameError(f"malformed control message ({exc}): ignored") from exc
    try:
        for raw in msgspec.msgpack.decode(head.body, type=list[Raw]):
            record = msgspec.msgpack.decode(raw, type=_RecordHead)
            if record.origin == node and is_plain(record.name):
                return ForeignSender(data[0], record.name, _build_in(raw))
    except (ValueError, RecursionError):
        pass  # it is not a delta
    return ForeignSender(data[0], "")


def _build_in(record: Raw) -> str:
    """Find coeld's version by its form, since its place differs between versions of the record."""
    texts = (field for field in msgspec.msgpack.decode(record) if isinstance(field, str))
    return next(filter(BUILD.fullmatch, texts), "")[:BUILD_CHARS_MAX]


class _MessageHead(Struct, array_like=True):
    """Messages of all versions begin with these fields."""

    kind: int
    swarm: Name
    sender: Node
    incarnation: Counter
    body: Raw = Raw(b"")


class _RecordHead(Struct, array_like=True):
    """Records of all versions begin with these fields."""

    origin: Node
    incarnation: Counter
    seq: Counter
    name: Name = ""
