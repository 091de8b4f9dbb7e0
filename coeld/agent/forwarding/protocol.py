"""Defines what an entry and a coordinator send to each other. Pure.

Each call is a PUT of MessagePack to the port for weights, with the caller's id and deadline in the
query. An answer comes back as *frames*: four bytes of length, and a list of events. Output shares a
frame with its `TokensSent` or `Done`, so the entry always knows from which tokens to continue. An
empty frame is a *beat*: it shows that the coordinator's agent and engine are alive.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from coeld.agent.engine_link.embedding_client import EncoderRequest
from coeld.ids import ModelHash
from coeld.wire.conversations import RecallEntries
from coeld.wire.demand import Counter
from coeld.wire.ipc.failure import Failure
from coeld.wire.records import Node
from coeld.wire.requests import (
    AnswerEvent,
    Arguments,
    CallBegun,
    Done,
    Embedded,
    GenerationRequest,
    Reasoning,
    TextDelta,
)

GENERATE_PATH: Final = "/generate"
EMBED_PATH: Final = "/embed"
LOAD_PATH: Final = "/load"
RECALL_PATH: Final = "/recall"
WITHDRAW_PATH: Final = "/withdraw"
SENDER: Final = "from"
DEADLINE: Final = "deadline_ms"
STREAMS: Final = "streams"
"""This parameter counts the answers that the entry has to deliver."""
LENGTH_BYTES: Final = 4
FRAME_BYTES_MAX: Final = 32 << 20
"""The largest frame has the scores of an echoed prompt, or the vectors of one request."""
DIGESTS_MAX: Final = 8
BEATS_PER_DEADLINE: Final = 4

Digests = Annotated[tuple[str, ...], Meta(max_length=DIGESTS_MAX)]
Frame = list[AnswerEvent | Embedded | Failure]
Output = TextDelta | Reasoning | CallBegun | Arguments
LastEvent = Done | Embedded | Failure


class ForwardedRequest(Struct, frozen=True):
    """Is answered with frames."""

    model: ModelHash
    kv_bits: int
    """The coordinator refuses unless its KV cache has this precision, which affects the text."""
    ask: GenerationRequest
    prompt_tokens: Counter
    """The entry expects so many not to be cached."""
    digests: Digests
    """The coordinator has these prefixes cached afterwards."""
    silent: tuple[Node, ...] = ()
    """The entry has just waited for these devices in vain, so the coordinator need not."""


class ForwardedTexts(Struct, frozen=True):
    """Is answered with beats, and then one frame."""

    order: EncoderRequest
    prompt_tokens: Counter


class LoadQuery(Struct, frozen=True):
    """Is answered with a `MemberLoad` that leaves out the caller's own requests."""

    model: ModelHash
    digests: Digests


class MemberLoad(Struct, frozen=True):
    """Describes the requests that a member coordinates."""

    requests: Counter = 0
    prompt_tokens: Counter = 0
    """It has yet to compute so many."""
    cached: Digests = ()
    """It has computed these of the prefixes that were asked about."""


class Withdrawal(Struct, frozen=True):
    """Makes a forwarded request end with `Withdrawn`, unless its prefill has begun."""

    model: ModelHash
    trace_id: Counter


class SharedRecall(Struct, frozen=True):
    model: ModelHash
    entries: RecallEntries


encode: Final = msgspec.msgpack.Encoder().encode
_decode_frame: Final = msgspec.msgpack.Decoder(Frame).decode


def can_carry(ask: GenerationRequest) -> bool:
    """MessagePack has no integers beyond 64 bits, which a schema or a tool call may contain."""
    try:
        encode(replace(ask, images={}))
    except (OverflowError, ValueError, RecursionError):
        return False
    return True


def encode_frame(events: Frame) -> bytes:
    data = encode(events)
    return len(data).to_bytes(LENGTH_BYTES) + data


def take_frame(received: bytearray) -> Frame | None:
    """Remove and return the first frame, if it is complete. Raises ValueError."""
    if len(received) < LENGTH_BYTES:
        return None
    size = int.from_bytes(received[:LENGTH_BYTES])
    if size > FRAME_BYTES_MAX:
        raise ValueError(f"it sends a frame of {size} bytes")
    if len(received) < (end := LENGTH_BYTES + size):
        return None
    data = received[LENGTH_BYTES:end]
    del received[:end]
    events: Frame = _decode_frame(data)
    return events
