"""Defines what `coeld bench --swarm` and its daemon send to each other, at /bench."""

from typing import Annotated, Final

from msgspec import Meta, Struct

from coeld.ids import NodeId
from coeld.wire.ipc.backend import BackendStatus
from coeld.wire.requests import Done, Drill
from coeld.wire.status_host import HeatStatus
from coeld.wire.status_node import StageStatus

PATH: Final = "/bench"
ALTERNATIVES: Final = 512
"""A scored answer has the log probabilities of this many tokens at each position."""
SCORED_TOKENS_MAX: Final = 64
Token = Annotated[int, Meta(ge=0, lt=1 << 31)]


class BenchRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Asks for an answer of a fixed length, without the prefix cache or an alias's defaults."""

    model: str | None = None
    prompt: Annotated[tuple[Token, ...], Meta(min_length=1)]
    tokens: Annotated[int, Meta(ge=2)]
    kl_budget: Annotated[float, Meta(ge=0, le=1)] = 0
    is_sampled: bool = False
    """The tokens are sampled with a fixed seed. Otherwise the likeliest ones are chosen."""
    is_scored: bool = False
    """The answer has `logprobs`, and at most SCORED_TOKENS_MAX tokens."""
    dictated: tuple[Token, ...] = ()
    drill: Drill | None = None
    """`GenerationRequest` explains these two."""


class PredictedSpeeds(Struct, frozen=True):
    """Both are in tokens per second."""

    prefill: float
    decode: float


class BenchAnswer(Struct, frozen=True, kw_only=True):
    model: str
    tokens: list[int]
    logprobs: list[list[tuple[int, float]]]
    """Pairs the likeliest tokens at each position with their log probabilities."""
    done: Done
    coordinator: NodeId
    stages: list[StageStatus]
    """The coordinator's requests take this route."""
    predicted: PredictedSpeeds | None
    """The cost model gives these for that route, were the request exact and without drafts."""
    predicted_alone: PredictedSpeeds | None
    """It gives these for the asked device alone, if that had the whole model in memory."""


class DeviceFacts(Struct, frozen=True, kw_only=True):
    """Holds what a device does not gossip. None of it identifies the device or its owner."""

    board: str
    processor: str
    system: str
    kernel: str
    memory_bytes: int
    heat: HeatStatus
    backend: BackendStatus
    kernels: str
    threads: int
    kl_budget: float
    """This is its engine.kl_budget."""
    weights_bytes: int
    """Its engine has this much in memory, of all open models."""
    open_models: int
