"""The commands that the agent sends to the engine.

The engine holds one chat model in each slot, and runs embedding models and rerankers (encoders)
beside the slots. A command with an `id` starts a request, which `events.Output` answers. Ids are
unique across all slots and encoders.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from coeld.ids import ModelHash, NodeId
from coeld.wire.conversations import RecallEntries
from coeld.wire.fair_queue import NO_TICKET, Ticket
from coeld.wire.ipc.node import SetHealth, SlotOrder
from coeld.wire.requests import GenerationRequest
from coeld.wire.routes import ChosenPath


class _Command(Struct, frozen=True, tag_field="op"):
    pass


# For the whole process


class Ping(_Command, frozen=True, tag="ping"):
    """The main thread answers with Pong, whatever the other threads compute or load."""


class SetPaths(_Command, frozen=True, tag="paths"):
    paths: Mapping[NodeId, ChosenPath | None]
    mb_per_s: Mapping[NodeId, int]
    """Gives the bandwidth of the links that the agent has measured."""


class GetStats(_Command, frozen=True, tag="stats"):
    slot: int | None
    """The stats also describe this slot's model."""


class CancelRequest(_Command, frozen=True, tag="cancel"):
    id: str


# For one slot


class OpenSlot(_Command, frozen=True, tag="open"):
    """Close the slot's model, then open the trunk and the tokenizer of this one."""

    slot: int
    model: str
    hash: ModelHash
    """An empty hash selects the newest version."""


class CloseSlot(_Command, frozen=True, tag="close"):
    """Fail the requests of the slot's model and free all its memory."""

    slot: int


class WatchPeer(_Command, frozen=True, tag="watch"):
    """Be ready to ping this device. If it is overdue, ping it and the rest of the layout."""

    slot: int
    node: NodeId
    is_overdue: bool


class Prepare(_Command, frozen=True, tag="prepare"):
    """This device may soon have to coordinate, so it loads its tokenizer."""

    slot: int


class WithdrawAnswer(_Command, frozen=True, tag="withdraw"):
    """A relayed answer is to end with `Withdrawn`, unless its prefill has begun."""

    slot: int
    trace_id: int


class HandOver(_Command, frozen=True, tag="hand_over"):
    """This device stops, so the answers for other members are to continue elsewhere."""

    slot: int


class AddRecall(_Command, frozen=True, tag="recall"):
    """Another member has remembered this of the conversations with the slot's model."""

    slot: int
    entries: RecallEntries


class Generate(_Command, frozen=True, tag="generate"):
    """The engine answers with the events in coeld.wire.requests."""

    slot: int
    id: str
    ask: GenerationRequest


class EmbedTexts(_Command, frozen=True, tag="embed"):
    """The chat model answers with one Vector for each text, then VectorsDone."""

    slot: int
    id: str
    texts: Sequence[str | Sequence[int]]
    truncate: bool = False
    ticket: Ticket = NO_TICKET
    tokens_max: int = 0
    """A text may have this many tokens; 0 sets no limit beside the context."""


class TokenizeText(_Command, frozen=True, tag="tokenize"):
    """The engine answers with TokenChunks, then ChunksDone."""

    slot: int
    id: str
    text: Any
    """It arrives as a str. The agent may give it as msgspec.Raw, a valid JSON string."""
    special: bool
    """Whether the tokens that begin a prompt are included."""
    plain: bool = False
    """The spellings of control tokens count as ordinary text."""


class TokenizePrompt(_Command, frozen=True, tag="tokenize_prompt"):
    """The engine renders the request's prompt and answers as for TokenizeText."""

    slot: int
    id: str
    ask: GenerationRequest
    as_text: bool = False
    """The engine answers as for DetokenizeText instead, with the prompt as it was rendered."""


class SpellTokens(_Command, frozen=True, tag="spell"):
    """The engine answers with Pieces."""

    slot: int
    id: str
    tokens: Sequence[int]


class DetokenizeText(_Command, frozen=True, tag="detokenize"):
    """The engine answers with TextChunks, then ChunksDone."""

    slot: int
    id: str
    tokens: Sequence[int]


# For the encoders


class RunEncoder(_Command, frozen=True, tag="encode"):
    """The engine opens the model if necessary and answers as for EmbedTexts."""

    id: str
    model: str
    texts: list[str]
    truncate: bool
    query: str
    """A reranker compares the texts with this."""
    tokens_max: int = 0
    """A text to embed may have this many tokens; 0 sets no limit beside the model's."""


class CloseEncoder(_Command, frozen=True, tag="close_encoder"):
    model: str


SlotRequest = Generate | EmbedTexts | TokenizeText | TokenizePrompt | SpellTokens | DetokenizeText
SlotCommand = SlotOrder | WatchPeer | Prepare | HandOver | WithdrawAnswer | AddRecall | SlotRequest
EngineCommand = (
    Ping
    | SetPaths
    | SetHealth
    | GetStats
    | CancelRequest
    | OpenSlot
    | CloseSlot
    | SlotCommand
    | RunEncoder
    | CloseEncoder
)
