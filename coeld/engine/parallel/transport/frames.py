"""Defines the protocol between engines: frames, and the messages in them. It is pure, bounded and
versioned.

A frame has a header of 32 bytes: "CoEL", the version, the kind, and at offset 24 the size of the
payload as a little-endian uint32. HELLO and ERROR carry JSON and look the same in all versions, so
any device can read why it is refused. MESSAGE carries MessagePack.

A connection begins with HELLO both ways. The caller then makes the other end a pipeline stage
(`Lead`) or a rank of its own group (`Enquiry`, `GroupPlan`), and sends `Open`, `FetchPages`,
`Forward` and `Free`; to the last stage also `OpenDraftHead` and `Draft`. Or it exchanges copies of
KV pages, beginning with `ListCopies`.

Each request is answered in order, or refused by ERROR, except where noted otherwise.
"""

import json
import struct
from enum import IntEnum
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec
import numpy as np
from msgspec import Meta, Struct

from coeld.compression.rows import Codec, Coded, Rows, decode, encode
from coeld.engine.model.batch import (
    POSITION_MAX,
    Batch,
    DraftStep,
    FetchOrder,
    Natural,
    Opening,
    RowCount,
    RowCounts,
)
from coeld.errors import (
    CacheFull,
    Diverged,
    FrameError,
    Interrupted,
    Overflowed,
    PeerBusy,
    PeerError,
    PeerRefused,
)
from coeld.ids import NodeId
from coeld.sizing.context import PAGE_TOKENS
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.sizing.lot_sets import LAYERS_MAX
from coeld.sizing.shares import GROUP_MAX, WORK_MAX
from coeld.wire.layout import Blocks, Layer
from coeld.wire.records import Host, Node, Port

MAGIC: Final = b"CoEL"
VERSION: Final = 36
"""The previous release speaks this version too. A message may gain trailing fields with defaults,
but the tuples in it may not: extend `Forward`, never `Batch`."""
NUMERICS: Final = 6
"""Identifies the logits, bit for bit. Devices work together only if it is the same, so neither it
nor any logit may change."""
HEADER: Final = struct.Struct("<4sBB18xI4x")
TEXT_BYTES_MAX: Final = 4096
"""Limits a HELLO or ERROR, which is all that an unknown caller can make this device read."""
REPLY_BYTES_MAX: Final = 1 << 18
"""Limits a reply without its activations."""
CONTROL_BYTES_MAX: Final = 16 << 20
"""A message without its activations has at most this size, which holds the keys of the longest
context."""
SECRET_BYTES: Final = 32
"""This equals SEAL_KEY_BYTES of seal.h."""
REFUSALS: Final = {
    kind.__name__: kind for kind in (CacheFull, Diverged, Interrupted, Overflowed, PeerBusy)
}
Layers = Annotated[tuple[Layer, ...], Meta(max_length=LAYERS_MAX)]
Secret = Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
Pieces = list[bytes | memoryview]
"""A frame is a list of pieces, for scatter/gather sending."""


class FrameKind(IntEnum):
    """A number is never used anew."""

    HELLO = 1
    ERROR = 4
    MESSAGE = 14


class Header(NamedTuple):
    kind: FrameKind
    payload_bytes: int


class PeerMessage(Struct, array_like=True, tag=True):
    """All requests and replies derive from this class."""


class Activations(NamedTuple):
    """Holds hidden states or logits, encoded by coeld.compression.rows."""

    rows: Annotated[int, Meta(ge=0, le=BATCH_TOKENS_MAX)]
    codec: Codec
    data: bytes
    error: Annotated[float, Meta(ge=0, le=1)]


RankWork = Annotated[int, Meta(ge=1, le=WORK_MAX)]


class RankInfo(NamedTuple):
    node: Node
    work: RankWork
    address: tuple[Host, Port]
    held: bytes
    """It has these lots of the stage in memory, encoded as in coeld.sizing.lot_sets."""


class GroupKey(NamedTuple):
    """Holds what native/allreduce/seal.h needs."""

    secrets: tuple[Secret, Secret]
    """Each channel of each group has a new one."""
    chacha: bool
    """The cipher is ChaCha20-Poly1305, because a rank's processor has no instructions for AES."""


class PeerPing(PeerMessage): ...


class Relay(PeerMessage):
    """Pass all further bytes of this connection to and from that device. There is no reply."""

    node: Node


class Lead(PeerMessage):
    """Be this stage, or lead its ranks."""

    blocks: Blocks
    requantized: Layers
    """The layout holds these layers in fewer bits."""


class Enquiry(PeerMessage):
    """Confirm that you serve your blocks of this stage, and list its other lots in your memory."""

    blocks: Blocks
    requantized: Layers


class GroupPlan(PeerMessage):
    """Be this rank of a group, and connect to the other ranks."""

    group: Natural
    rank: Natural
    ranks: Annotated[tuple[RankInfo, ...], Meta(max_length=GROUP_MAX)]
    blocks: Blocks
    key: GroupKey | None = None
    """An encrypted swarm seals the group's all-reduces with this key."""


class AddChannel(PeerMessage):
    """Connect to the other ranks a second time, for passes with two micro-batches."""


class Meet(PeerMessage):
    """From here on this connection carries the all-reduces of a group, from one of its ranks."""

    group: Natural
    rank: Natural
    via: Node | None = None
    """This device relays the connection."""


class Open(PeerMessage):
    opening: Opening


class FetchPages(PeerMessage):
    order: FetchOrder


class Forward(PeerMessage):
    """Compute a batch. A stage replies with its outputs. A rank does not reply: its results travel
    like its sums, and if it fails, it refuses the next `PeerPing` with the reason."""

    batch: Batch
    hidden: Activations | None
    split: bool = False
    """The ranks run it as two micro-batches. All must have answered `AddChannel`."""
    works: Annotated[tuple[RankWork, ...], Meta(max_length=GROUP_MAX)] = ()
    """From this pass on, these replace each `RankInfo.work`."""


class OpenDraftHead(PeerMessage):
    """See Stage.open_draft_head."""

    digest: str


class Draft(PeerMessage):
    """Run the draft head. Replies are as for `Forward`; a stage returns the last hidden state."""

    step: DraftStep
    inputs: Activations


class Free(PeerMessage):
    """End these sequences, if any. It also tells a rank that the checksums of the last pass have
    agreed, so its full pages may be copied. There is no reply."""

    sequences: list[Natural]


class Flush(PeerMessage):
    """Ranks have diverged: forget the prefix cache. There is no reply."""

    epoch: Natural


Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class ListCopies(PeerMessage):
    """List the shards that you have of these pages. Further requests name them by their index."""

    epoch: Natural
    kv_bits: Literal[8, 16]
    digests: Annotated[list[Digest], Meta(max_length=POSITION_MAX // PAGE_TOKENS)]
    shared: Natural
    """The pages after this many are private."""
    idle_s: Seconds | None
    """They were last used this long ago; None if the caller will store none."""
    disk: bool = False
    """Include the shards in your disk cache."""


class CopyListing(NamedTuple):
    """Sets of shards are encoded like those of lots."""

    epoch: Natural
    kernels: str
    held: list[bytes]
    assigned: bytes
    """The device keeps these shards, by its own route table."""


class PackedCopy(NamedTuple):
    """Holds a coeld.engine.model.kv_cache.page.Copy."""

    shards: bytes
    data: bytes
    gpu: bool


class StoreCopy(PeerMessage):
    index: Natural
    copy: PackedCopy


class FetchCopy(PeerMessage):
    index: Natural
    shards: bytes


class DropCopies(PeerMessage):
    shards: dict[Natural, bytes]


class Encode(PeerMessage):
    """Run the vision encoder on a clip of so many patches; without pixels, only give a quote."""

    graph: str
    """This is the encoder's SHA-256."""
    patches: Natural
    pixels: bytes = b""
    frames: tuple[list[list[Natural]], ...] = ()
    """These two are the blocks and the frames of a coeld.engine.serving.vision.clips.Clip."""


class Lookup(PeerMessage):
    """Read these rows of the n-gram table, as far as your disk has them."""

    ids: bytes
    """They are little-endian int64."""


class PeerReply(PeerMessage):
    """Has the fields that its request asks for."""

    held: bytes = b""
    """See RankInfo.held."""
    aes: bool = False
    """Its processor has instructions for AES."""
    offloads: bool = False
    """See Stage.offloads."""
    cached: tuple[Natural, ...] = ()
    output: Activations | None = None
    computed_us: Natural = 0
    gpu: bool = False
    """See Usage.gpu_passes."""
    quote: tuple[Seconds, Seconds] = (0.0, 0.0)
    """See VisionEncoder.quote."""
    ngrams: bytes = b""
    """Has a byte for each row of a `Lookup`, 1 if it was found, and then the rows that were."""
    row_counts: bytes = b""
    """See Usage.row_counts."""
    listing: CopyListing | None = None
    copy: PackedCopy | None = None
    stored: bool = False
    fetching: tuple[Natural, ...] = ()
    """See Stage.fetch."""
    native: bool = True
    """See Stage.native."""
    spilling: bool = False
    """It has not stored a copy, but is making room by writing others to its disk."""
    has_draft_head: bool = False
    activation_bytes: Natural = 0
    """The ranks of this stage have sent each other this much."""
    copy_bytes: tuple[tuple[Natural, Natural], ...] = ()
    """See Usage.copy_bytes."""


StageRequest = Lead | GroupPlan | AddChannel | Open | FetchPages | Forward | OpenDraftHead | Draft
CopyRequest = ListCopies | StoreCopy | FetchCopy | DropCopies
Request = (
    PeerPing
    | Relay
    | Lead
    | Enquiry
    | GroupPlan
    | AddChannel
    | Meet
    | Open
    | FetchPages
    | CopyRequest
    | Forward
    | OpenDraftHead
    | Draft
    | Free
    | Flush
    | Encode
    | Lookup
)
_KINDS: Final = {kind.value: kind for kind in FrameKind}
_REQUESTS: Final = msgspec.msgpack.Decoder(Request)
_REPLIES: Final = msgspec.msgpack.Decoder(PeerReply)


def parse_header(data: bytes | memoryview, message_bytes_max: int) -> Header:
    """Raises FrameError."""
    magic, version, kind, size = HEADER.unpack(data)
    if magic != MAGIC:
        raise FrameError("not a coeld data connection: the magic bytes are wrong")
    if version != VERSION:
        raise FrameError(f"the peer speaks version {version} of the data path, this one {VERSION}")
    if kind not in _KINDS:
        raise FrameError(f"unknown kind of frame {kind}")
    if size > (TEXT_BYTES_MAX if kind in (FrameKind.HELLO, FrameKind.ERROR) else message_bytes_max):
        raise FrameError(f"frame out of limits: {FrameKind(kind).name} of {size} bytes")
    return Header(_KINDS[kind], size)


def pack(kind: FrameKind, payload: bytes, version: int = VERSION) -> Pieces:
    return [HEADER.pack(MAGIC, version, kind, len(payload)), payload]


def pack_message(message: PeerMessage) -> Pieces:
    return pack(FrameKind.MESSAGE, msgspec.msgpack.encode(message))


def pack_text(kind: FrameKind, value: dict[str, Any], version: int = VERSION) -> Pieces:
    """Pack a HELLO or ERROR frame, for a reader of that version. Long texts are cut to fit."""
    payload = json.dumps(value).encode()
    if len(payload) > TEXT_BYTES_MAX:
        payload = json.dumps({key: str(value[key])[:256] for key in list(value)[:8]}).encode()
    return pack(kind, payload, version)


def pack_refusal(error: PeerError) -> Pieces:
    """A leader names the rank that has interrupted its stage."""
    rank = {"node": error.node} if isinstance(error, Interrupted) and error.node else {}
    return pack_text(FrameKind.ERROR, {"type": type(error).__name__, "message": str(error), **rank})


def pack_rows(x: Rows, coded: Coded | None = None) -> Activations:
    """Pack `x`. If the caller has not `coded` it already, it is sent as float32."""
    codec, encoded = coded or (Codec.FLOAT32, encode(Codec.FLOAT32, x))
    return Activations(len(x), codec, b"".join(encoded.pieces), min(encoded.error, 1.0))


def unpack_request(payload: memoryview) -> Request:
    request: Request = _unpack(_REQUESTS, payload)
    return request


def unpack_reply(payload: memoryview) -> PeerReply:
    reply: PeerReply = _unpack(_REPLIES, payload)
    return reply


def unpack_text(payload: memoryview) -> dict[str, Any]:
    """Return the JSON of a HELLO or ERROR. Raises FrameError."""
    try:
        value = json.loads(bytes(payload))
    except (ValueError, RecursionError) as exc:
        raise FrameError("a text frame is not JSON") from exc
    if not isinstance(value, dict):
        raise FrameError("a text frame is not an object")
    return value


def unpack_refusal(payload: memoryview) -> PeerRefused:
    value = unpack_text(payload)
    kind = REFUSALS.get(str(value.get("type")), PeerRefused)
    node = NodeId(str(value["node"])[:16]) if "node" in value else None
    return kind(str(value.get("message", "no reason given")), node)


def unpack_rows(packed: Activations | None, rows: int, width: int) -> Rows:
    """Raises FrameError unless it has this shape and is finite."""
    if packed is None or packed.rows != rows:
        raise FrameError(f"expected activations of {rows} tokens")
    out = np.empty((rows, width), np.float32)
    decode(packed.codec, packed.data, out)
    return out


def unpack_counts(data: bytes, segments: int) -> RowCounts:
    """Raises FrameError."""
    if len(data) != 4 * segments * len(RowCount):
        raise FrameError("row counts that do not match the batch")
    return np.frombuffer(data, np.uint32).reshape(segments, -1)


def _unpack(decoder: "msgspec.msgpack.Decoder[Any]", payload: memoryview) -> Any:
    try:
        return decoder.decode(payload)
    except (ValueError, RecursionError) as exc:
        raise FrameError(f"malformed message: {exc}") from exc
