"""Frames of the data path: a fixed header, then rows or text. Pure, bounded, versioned.

    offset  size  field
    0       4     magic "CoEL"
    4       1     version (7)
    5       1     kind: HELLO 1, RESULT 3, ERROR 4, SPAN 5, FREE 6, GROUP 11, STEP 12, BALLAST 13
    6       1     codec of the rows (coeld.compression.rows): 0 none, 1 float32, …
    7       1     0
    8       4     call id: a RESULT or ERROR repeats that of its request
    12      2     layer: the first one of a SPAN
    14      2     layers of a SPAN
    16      4     rows
    20      4     hidden: values per row
    24      4     payload bytes after this header
    28      4     float32 error: of SPAN, STEP: what results may make; of RESULT: what it made

All little-endian. HELLO, ERROR and GROUP carry JSON. Rows travel as their codec says.

SPAN asks for whole layers, attention and KV cache included: three uint32 (the caller's number of
the request; its position: tokens that the cache there holds; how many of the last rows to answer
with), then the rows of the residual stream, the experts of the layer before included. Position 0
begins a new cache. RESULT carries uint32 microseconds of compute, then the residual stream after
the last of the layers. FREE names a request in the place of the call id, lets its caches go,
carries nothing and is not answered.

GROUP is what devices that compute in step say to each other (coeld.peers.groups). STEP, which is
not answered, begins a pass of all: the numbers of a `Step` (uint64, two uint32, float32), then the
rows as float32, or their tokens as rows of one uint32. BALLAST measures a link and is dropped.
"""

import json
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple

import numpy as np

from coeld.compression.rows import ERROR_MAX, Codec, Coded, Rows, decode, encode, payload_bytes
from coeld.errors import CacheLost, FrameError, PeerError, PeerRefused
from coeld.routes import LAYERS_MAX

MAGIC: Final = b"CoEL"
VERSION: Final = 7
HEADER: Final = struct.Struct("<4sBBBBIHHIIIf")
ROWS_MAX: Final = 512
"""Four prompt chunks; what a peer can make the arena of activations grow by."""
HIDDEN_MAX: Final = 32768
"""Values of a row: twice the widest model's."""
PAYLOAD_BYTES_MAX: Final = 64 << 20
"""All rows of the widest model; what a peer can make us allocate per connection."""
TEXT_BYTES_MAX: Final = 4096
"""Of a HELLO or ERROR: what a stranger can make us read."""
POSITION_MAX: Final = 1 << 24
"""Tokens in a cache: more than any context."""
SPAN_HEAD: Final = struct.Struct("<III")
STEP_HEAD: Final = struct.Struct("<QIIf")
PATIENCE_S_MAX: Final = 300.0
GROUP_BYTES_MAX: Final = 1 << 18
"""What all devices of the largest group hold of the largest model."""
COMPUTED: Final = struct.Struct("<I")
Pieces = list[bytes | memoryview]
"""Of one frame, for scatter/gather sending."""


class Kind(IntEnum):
    """A number is never used anew."""

    HELLO = 1
    RESULT = 3
    ERROR = 4
    SPAN = 5
    FREE = 6
    GROUP = 11
    STEP = 12
    BALLAST = 13


BEFORE_ROWS: Final = {
    Kind.SPAN: SPAN_HEAD.size,
    Kind.RESULT: COMPUTED.size,
    Kind.STEP: STEP_HEAD.size,
}
"""Bytes of numbers at the beginning of the payload."""


class Header(NamedTuple):
    """A checked header. A tuple, because one is made for every frame."""

    kind: Kind
    call_id: int
    layer: int
    layers: int
    rows: int
    hidden: int
    payload_bytes: int
    codec: Codec = Codec.FLOAT32
    error: float = 0.0
    """Relative, of rows: see above."""


@dataclass(frozen=True, slots=True)
class SpanCall:
    """What a SPAN asks for."""

    number: int
    """The caller's number of the request."""
    position: int
    """Tokens that the request's cache holds already."""
    first: int
    stop: int
    keep: int
    """How many of the last rows are wanted back: 1 to all."""


class Step(NamedTuple):
    """What a STEP asks for."""

    number: int
    """Of the cache."""
    position: int
    logits: int
    """Of how many of the last rows."""
    patience_s: float
    """With a silent device."""
    error: float


def parse_header(data: bytes | bytearray | memoryview) -> Header:
    """HEADER.size bytes to a Header. Raises FrameError if any field is out of its limits."""
    (
        magic, version, kind, dtype, flags, call_id, layer, layers, rows, hidden, size, error
    ) = HEADER.unpack(data)  # fmt: skip
    if magic != MAGIC:
        raise FrameError("not a coeld data connection: the magic bytes are wrong")
    if version != VERSION:
        raise FrameError(f"the peer speaks version {version} of the data path, this one {VERSION}")
    if not 0 <= error <= ERROR_MAX:  # not so for NaN
        raise FrameError(f"frame out of limits: a relative error of {error}")
    if layer + (layers if kind == Kind.SPAN else 1) > LAYERS_MAX:
        raise FrameError(f"frame out of limits: layer {layer}")
    plain = layer == 0 and error == 0
    what, codec = _checked(kind, dtype, flags, layers, rows, hidden, size, plain)
    return Header(what, call_id, layer, layers, rows, hidden, size, codec, error)


@lru_cache(maxsize=512)
def _checked(
    kind: int,
    dtype: int,
    flags: int,
    layers: int,
    rows: int,
    hidden: int,
    size: int,
    plain: bool,
) -> tuple[Kind, Codec]:
    """Kind and codec of a header whose numbers may stand together; the same come again and again.
    `plain`: layer and error are 0. Raises FrameError."""
    try:
        what, codec = Kind(kind), Codec(dtype or Codec.FLOAT32)
    except ValueError:
        raise FrameError(f"unknown kind of frame {kind}, or unknown codec {dtype}") from None
    if what in BEFORE_ROWS:
        least, most = (BEFORE_ROWS[what] + size for size in payload_bytes(codec, rows, hidden))
        fits = 0 < rows <= ROWS_MAX and 0 < hidden <= HIDDEN_MAX and dtype > 0
        fits = fits and (layers > 0) == (what is Kind.SPAN)
        fits = fits and (what is not Kind.STEP or codec is Codec.FLOAT32)
    elif what is Kind.FREE:
        least = most = 0
        fits = plain and dtype == layers == rows == hidden == 0
    else:
        least, most = 0, GROUP_BYTES_MAX if what in (Kind.GROUP, Kind.BALLAST) else TEXT_BYTES_MAX
        fits = plain and dtype == 0
    if flags or not fits or not least <= size <= most or size > PAYLOAD_BYTES_MAX:
        raise FrameError(
            f"frame out of limits: {what.name} with {layers} layers, {rows} rows of {hidden}, "
            f"{size} bytes"
        )
    return what, codec


def pack_result(
    call_id: int, layer: int, y: Rows, computed_us: int = 0, coded: Coded | None = None
) -> Pieces:
    """A RESULT frame for y (n, H), which took `computed_us` here; `coded` is `y` encoded."""
    error = min(coded[1].error, ERROR_MAX) if coded is not None else 0.0
    took = COMPUTED.pack(min(computed_us, 0xFFFFFFFF))
    return _frame(Kind.RESULT, (call_id, layer, 0), took, y, coded, error)


def pack_span(
    call_id: int, call: SpanCall, x: Rows, coded: Coded | None = None, answer_error: float = 0.0
) -> Pieces:
    """A SPAN frame for x (n, H), which is not copied; `coded` is `x` encoded, None: float32. The
    answer may err by `answer_error`."""
    about = call_id, call.first, call.stop - call.first
    numbers = SPAN_HEAD.pack(call.number, call.position, call.keep)
    return _frame(Kind.SPAN, about, numbers, x, coded, answer_error)


def _frame(
    kind: Kind,
    about: tuple[int, int, int],
    before: bytes,
    x: Rows,
    coded: Coded | None,
    error: float,
) -> Pieces:
    """Rows behind what is `before` them. `about`: call id, layer, layers."""
    codec, encoded = coded or (Codec.FLOAT32, encode(Codec.FLOAT32, x))
    size = len(before) + encoded.size
    head = HEADER.pack(MAGIC, VERSION, kind, codec, 0, *about, *x.shape, size, error)
    return [head + before, *encoded.pieces]


def pack_free(number: int) -> Pieces:
    """A FREE frame for the caller's request `number`."""
    return [HEADER.pack(MAGIC, VERSION, Kind.FREE, 0, 0, number, 0, 0, 0, 0, 0, 0.0)]


def pack_step(step: Step, tokens: Sequence[int], x: Rows) -> Pieces:
    """A STEP frame for some tokens, or if there are none for rows x (n, H)."""
    rows = np.array(tokens, "<u4").view("<f4")[:, None] if tokens else x
    return _frame(Kind.STEP, (0, 0, 0), STEP_HEAD.pack(*step[:-1]), rows, None, step.error)


def pack_ballast() -> Pieces:
    return pack_group(bytes(GROUP_BYTES_MAX), Kind.BALLAST)


def pack_group(said: bytes, kind: Kind = Kind.GROUP) -> Pieces:
    return [HEADER.pack(MAGIC, VERSION, kind, 0, 0, 0, 0, 0, 0, 0, len(said), 0.0) + said]


def pack_text(kind: Kind, call_id: int, value: dict[str, Any], version: int = VERSION) -> Pieces:
    """A HELLO or ERROR frame. Long texts are cut to fit. `version`: of who is to read it; all have
    the same header."""
    payload = json.dumps(value).encode()
    if len(payload) > TEXT_BYTES_MAX:
        payload = json.dumps({key: str(value[key])[:256] for key in list(value)[:8]}).encode()
    head = HEADER.pack(MAGIC, version, kind, 0, 0, call_id, 0, 0, 0, 0, len(payload), 0.0)
    return [head, payload]


def unpack_result(header: Header, payload: memoryview) -> tuple[Rows, int]:
    """Rows (n, H), a view of `payload`, and the microseconds they took the peer. Raises FrameError
    on NaN or Inf."""
    (computed_us,) = COMPUTED.unpack_from(payload)
    return _rows(header, payload[COMPUTED.size :]), computed_us


def unpack_span(header: Header, payload: memoryview) -> tuple[SpanCall, Rows]:
    """What is asked for, and the rows (n, H), a view of `payload`. Raises FrameError on numbers
    that cannot be, on NaN and Inf."""
    number, position, keep = SPAN_HEAD.unpack_from(payload)
    if position + header.rows > POSITION_MAX or not 0 < keep <= header.rows:
        raise FrameError(f"a span at position {position} of {header.rows} rows that keeps {keep}")
    call = SpanCall(number, position, header.layer, header.layer + header.layers, keep)
    return call, _rows(header, payload[SPAN_HEAD.size :])


def unpack_step(header: Header, payload: memoryview) -> tuple[Step, list[int], Rows | None]:
    """What is asked for, and its tokens or else its rows. Raises FrameError."""
    step = Step._make((*STEP_HEAD.unpack_from(payload), header.error))
    if step.logits > header.rows or not 0 < step.patience_s <= PATIENCE_S_MAX:
        raise FrameError(f"a step that cannot be: {step}")
    if header.hidden > 1:
        return step, [], _rows(header, payload[STEP_HEAD.size :])
    return step, np.frombuffer(payload, "<u4", offset=STEP_HEAD.size).tolist(), None


def unpack_text(payload: memoryview) -> dict[str, Any]:
    """The JSON of a HELLO or ERROR. Raises FrameError."""
    try:
        value = json.loads(bytes(payload))
    except (ValueError, RecursionError) as exc:
        raise FrameError("a text frame is not JSON") from exc
    if not isinstance(value, dict):
        raise FrameError("a text frame is not an object")
    return value


def pack_refusal(call_id: int, exc: PeerError) -> Pieces:
    """The ERROR frame that `refusal` turns into the same kind of error."""
    lost = {"lost": True} if isinstance(exc, CacheLost) else {}
    return pack_text(Kind.ERROR, call_id, {**lost, "message": str(exc)})


def refusal(payload: memoryview) -> PeerRefused:
    """The error in an ERROR frame."""
    value = unpack_text(payload)
    kind = CacheLost if value.get("lost") else PeerRefused
    return kind(str(value.get("message", "no reason given")))


def _rows(header: Header, payload: memoryview) -> Rows:
    if header.codec is not Codec.FLOAT32:
        out = np.empty((header.rows, header.hidden), np.float32)
        decode(header.codec, payload, out)
        return out
    rows = np.frombuffer(payload, "<f4", header.rows * header.hidden)
    if not np.logical_and.reduce(np.isfinite(rows)):
        raise FrameError("rows contain NaN or Inf")
    return rows.reshape(header.rows, header.hidden)
