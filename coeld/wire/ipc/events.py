"""The events that the engine sends to the agent: about the process, a slot or a request."""

from collections.abc import Callable

from msgspec import Struct

from coeld.ids import ModelHash, NodeId
from coeld.wire.conversations import RecallEntries
from coeld.wire.health import StepProgress
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.gpu import GpuStatus
from coeld.wire.ipc.kernels import Kernels
from coeld.wire.ipc.node import EngineReport, SlotReport
from coeld.wire.ipc.stats import EngineStats
from coeld.wire.requests import AnswerEvent, Done


class _Event(Struct, frozen=True, tag_field="ev"):
    pass


# About the whole process


class EngineReady(_Event, frozen=True, tag="ready"):
    """This or StartFailed is the first event."""

    data_host: str
    data_port: int
    kernels: Kernels


class StartFailed(_Event, frozen=True, tag="start_failed"):
    message: str


class Pong(_Event, frozen=True, tag="pong"):
    """Answers a ping, with two fields of coeld.host.sensors.Speeds, and two of
    coeld.engine.model.progress."""

    threads: int = 0
    work_factor: float = 1.0
    steps: tuple[StepProgress, ...] = ()
    read_bytes: int = 0
    worker_bytes: int = 0
    """The engine's workers for images and texts have this much anonymous memory."""


class Pausing(_Event, frozen=True, tag="pausing"):
    """A call begins or ends during which the engine may answer no pings."""

    begins: bool


class KernelsMeasured(_Event, frozen=True, tag="kernels"):
    kernels: Kernels


class PeerSilent(_Event, frozen=True, tag="peer_silent"):
    """The device answers no pings, so the agent should test the path to it."""

    node: NodeId


class ShareRecall(_Event, frozen=True, tag="recall"):
    """The agent is to pass these entries to the engines of these members."""

    model: ModelHash
    entries: RecallEntries
    nodes: tuple[NodeId, ...]


# About one slot


class SlotOpened(_Event, frozen=True, tag="opened"):
    slot: int
    model: str
    hash: ModelHash
    context_tokens: int


class ContextChanged(_Event, frozen=True, tag="context"):
    """A new route table allows requests of this length."""

    slot: int
    tokens: int


class GpuChanged(_Event, frozen=True, tag="gpu"):
    slot: int
    status: GpuStatus


# About one request


class Vector(_Event, frozen=True, tag="vector"):
    vector: list[float]


class VectorsDone(_Event, frozen=True, tag="vectors_done"):
    tokens: list[int]
    truncated: tuple[int, ...]


class TokenChunk(_Event, frozen=True, tag="token_chunk"):
    tokens: list[int]


class TextChunk(_Event, frozen=True, tag="text_chunk"):
    text: str


class ChunksDone(_Event, frozen=True, tag="chunks_done"):
    pass


Piece = str | list[int]
"""Holds the text of a token, or its bytes if they are not whole characters."""


class Pieces(_Event, frozen=True, tag="pieces"):
    pieces: list[Piece]


FinalPayload = Done | VectorsDone | ChunksDone | Pieces | Failure
"""Each of these ends its request."""
Payload = AnswerEvent | Vector | TokenChunk | TextChunk | FinalPayload


class RequestOutput(_Event, frozen=True, tag="output"):
    id: str
    payload: Payload


SlotNews = SlotOpened | ContextChanged | GpuChanged | SlotReport
EngineEvent = (
    EngineReady
    | StartFailed
    | Pong
    | Pausing
    | EngineStats
    | KernelsMeasured
    | PeerSilent
    | ShareRecall
    | EngineReport
    | SlotNews
    | RequestOutput
)
SendEvent = Callable[[EngineEvent], None]
