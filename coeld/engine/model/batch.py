"""Defines what the scheduler gives to a pipeline stage, and what it gets back.

A *key* is a token id with a tag in its upper bits. KV pages are found by their keys, so tokens
share pages only if their tags agree too: see `Request.keys`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Annotated, Final, NamedTuple, Protocol

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from coeld.compression.rows import ROUNDING_MAX, ROUNDING_UNIT, Errors, Rows, all_reduce_step
from coeld.wire.deaths import BATCH_BYTES
from coeld.wire.records import Node

DRAFT_TOKENS_MAX: Final = 7
DRAFT_CANDIDATES: Final = 64
"""A drafted token is drawn from this many of the largest logits of a draft head."""
POSITION_MAX: Final = 1 << 24
"""No context is this long."""
TOKEN_BITS: Final = 32
TOKEN_MASK: Final = (1 << TOKEN_BITS) - 1
PRIVATE: Final = 1 << 62
"""This bit is set in the tag of a request that shares nothing."""

Natural = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Bounded = Annotated[int, Meta(ge=0, le=POSITION_MAX)]
IMAGES_MAX: Final = 1024
"""One sequence has at most this many images."""
SOURCES_MAX: Final = 16
"""A rank asks at most this many devices for the pages that it lacks."""
SHARED_PREFIXES_MAX: Final = 3
SharedPrefixes = Annotated[tuple[Bounded, ...], Meta(max_length=SHARED_PREFIXES_MAX)]
UNPRUNED: Final = 255
"""A token with this limit uses all its experts, as in layers.h."""
FUSION_TOKENS: Final = 128
"""Pruned tokens are fused within windows of this length, as in layers.h. No batch divides one."""
FULL_ATTENTION_TOKENS: Final = 1024
"""Attention is not pruned before this position, where it takes little time."""


class ImageSpan(NamedTuple):
    """Locates the tokens of an image in a sequence, row by row. It mirrors a struct of layers.h."""

    start: Bounded
    rows: Annotated[int, Meta(ge=1, le=POSITION_MAX)]
    columns: Annotated[int, Meta(ge=1, le=POSITION_MAX)]
    bidirectional: bool = False
    """In layers with a sliding window, its tokens also attend to its later ones (Gemma 4)."""
    row_frequencies: Bounded = 0
    """Interleaved M-RoPE (Qwen3.5): so many frequencies turn by a token's row, and as many as
    `column_frequencies` by its column. The image then takes as many positions as its longer side.
    0: its tokens are numbered like text."""
    column_frequencies: Bounded = 0

    @property
    def stop(self) -> int:
        return self.start + self.rows * self.columns

    @property
    def plain(self) -> bool:
        """Return whether attention treats its tokens like text."""
        return not self.bidirectional and not self.row_frequencies


class Pruning(NamedTuple):
    """Limits the work for a sequence's tokens from position `start` to before `stop`."""

    start: Bounded
    stop: Bounded
    experts: bytes
    """Gives about how many routed experts compute a token that resembles no earlier one, in each
    layer (see pruning.c); 0 skips the shared expert, too. The model's last layer has no entry: only
    tokens with outputs reach its experts. It is empty if no experts are pruned."""
    exact: frozenset[Bounded] = frozenset()
    """The tokens at these positions are not pruned."""
    page_percent: Annotated[int, Meta(ge=0, le=255)] = 0
    """Attention skips the KV pages whose weight is below this percentage of the mean over all
    pages (see page_pruning.c)."""
    mixer_percents: bytes = b""
    expert_percents: bytes = b""
    """In each layer, these percentages of a window leave the batch of attention, and that of the
    experts or the dense feed-forward block. They borrow the output of a similar token."""
    rounding: bytes = b""
    """Gives each layer's own `Batch.error`, in units of ROUNDING_UNIT, if the batch has one."""
    simulated: bool = False
    """Sums are rounded after they have been added up, so that any layout can measure the loss."""

    @property
    def row_tables(self) -> tuple[bytes, bytes, bytes]:
        """Each is empty, or has an entry for each layer but the last."""
        return self.mixer_percents, self.expert_percents, self.rounding

    def suits(self, layers: int) -> bool:
        return all(len(table) in (0, layers - 1) for table in (self.experts, *self.row_tables))

    @property
    def attention(self) -> tuple[int, int, int]:
        """Return the positions between which attention is pruned, and `page_percent`."""
        return max(self.start, FULL_ATTENTION_TOKENS), self.stop, self.page_percent

    def within(self, position: int, count: int) -> list[int]:
        """Return which of `count` tokens from `position` on are pruned, counted from the first."""
        span = range(max(self.start, position), min(self.stop, position + count))
        return [at - position for at in span if at not in self.exact]


class Segment(NamedTuple):
    """Holds consecutive tokens of one sequence: a chunk of a prompt, or one token and its draft."""

    sequence: Natural
    position: Natural
    keys: Annotated[list[Natural], Meta(min_length=1)]
    outputs: Natural
    """The last stage returns the outputs of this many of its last tokens."""
    draft: Natural = 0
    """The next segment may replace this many of its last tokens."""
    images: Annotated[tuple[ImageSpan, ...], Meta(max_length=IMAGES_MAX)] = ()
    """Lists the images of the whole sequence that are not `plain`, in order."""
    pruning: Pruning | None = None


def expert_limits(segments: Sequence[Segment], layers: int) -> NDArray[np.uint8]:
    """Return the limit of each token in all but the last layer, as (layers - 1, tokens)."""
    limits = []
    for segment in segments:
        limits.append(np.full((layers - 1, len(segment.keys)), UNPRUNED, np.uint8))
        if (pruning := segment.pruning) and pruning.experts:
            rows = pruning.within(segment.position, len(segment.keys))
            limits[-1][:, rows] = np.frombuffer(pruning.experts, np.uint8)[:, None]
    return np.hstack(limits)


def row_plans(segments: Sequence[Segment], layers: int, rounding_ranks: int) -> NDArray[np.float32]:
    """Return a RowPlan of layers.h for each token in all but the last layer, as (layers - 1,
    tokens, 3). So many ranks round their sums; none do in a pass without loss."""
    plans = []
    for segment in segments:
        plans.append(np.zeros((layers - 1, len(segment.keys), 3), np.float32))
        if pruning := segment.pruning:
            ranks = rounding_ranks or pruning.simulated
            units = 0.01, 0.01, all_reduce_step(ROUNDING_UNIT, ranks) if ranks else 0
            tables = np.array([[*(each or bytes(layers - 1))] for each in pruning.row_tables])
            rows = pruning.within(segment.position, len(segment.keys))
            plans[-1][:, rows] = tables.T[:, None] * units
    return np.hstack(plans)


class LogitFloor(NamedTuple):
    """Bounds the logits that top-k can keep after penalties. Even if all of the `place` largest are
    penalized, they stay at or above the last of them with both penalties: that is the floor."""

    place: Natural = 0
    """0 sets no floor."""
    repetition_penalty: Annotated[float, Meta(ge=1)] = 1.0
    presence_penalty: Annotated[float, Meta(ge=0)] = 0.0


NO_FLOOR: Final = LogitFloor()


class Batch(NamedTuple):
    """Holds the tokens of one forward pass."""

    segments: Annotated[list[Segment], Meta(min_length=1)]
    logits: bool = True
    """If this is false, the outputs are hidden states."""
    top: Natural = 0
    """Only this many of the largest logits are needed, and the others may be -inf. 0 means all."""
    error: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """Each transfer may have this relative error. A batch with an error has one segment."""
    unscored: Bounded = 0
    """This many first outputs are wanted only in `Usage.hidden`; no logits are returned for
    them."""
    tight: bool = False
    """A group entropy-codes its quantized sums, unless all its links are known to be fast."""
    ngrams: bytes = b""
    """Holds the tokens' rows of the model's embedding table, if it has one, as they are stored."""
    trial: Natural | None = None
    """All ranks of a group wait in this way; see coeld.engine.parallel.waits."""
    work: Annotated[bytes, Meta(max_length=BATCH_BYTES)] = b""
    """Each rank has this in its work log meanwhile; see coeld.engine.model.work_log."""
    embedded: bytes = b""
    """Holds the first layer's input as float32 if there are images, and all layers need it."""
    floor: LogitFloor = NO_FLOOR
    """Unless `top` is 0, the logits below this may be -inf too."""

    def hop_errors(self, stage: range, layer: int) -> Errors:
        """Return the errors allowed in the input of `layer`, on its way to or from a remote stage.
        That stage rounds none of its sums, so its two transfers may lose as much as all of them."""
        segment = self.segments[0]
        pruning = segment.pruning
        if not (self.error and pruning and 0 < layer <= len(pruning.rounding)):
            return self.error
        own = min(pruning.rounding[layer - 1] * len(stage) ** 0.5, ROUNDING_MAX) * ROUNDING_UNIT
        errors = np.full(len(segment.keys), self.error)
        errors[pruning.within(segment.position, len(errors))] = max(self.error, own)
        return errors


class DraftStep(NamedTuple):
    """Describes a pass through the draft head, which has one sequence in each stage."""

    position: Bounded
    """The first row has this position in that sequence. What followed it is dropped."""
    vocabulary: Bounded = 0
    """The last row gets logits for this many of the lowest token ids."""


class DraftOutput(NamedTuple):
    """Holds the draft head's outputs for its last row."""

    hidden: Rows
    logits: Rows
    """All but the largest DRAFT_CANDIDATES may be -inf."""


class Opening(NamedTuple):
    """Names the sequences that begin or resume."""

    sequences: list[tuple[Natural, list[Natural]]]
    """Holds a new number for each, and the keys to look up in the prefix cache."""
    kv_bits: Natural = 16
    limits: tuple[Natural, ...] = ()
    """The sequences are open already: look them up again, for at most so many tokens each."""
    epoch: Natural = 0
    """A cache of an earlier epoch is flushed first; see KVCache.epoch."""
    fallback: Node | None = None
    """This device gets copies of all pages: it answers alone if the standbys fail too."""
    shared_prefixes: tuple[SharedPrefixes, ...] = ()
    """Holds `Request.shared_prefixes` for each sequence."""
    tenants: tuple[Natural, ...] = ()
    """Holds `Request.tenant` for each sequence; if it is empty, all have tenant 0."""
    optional: tuple[Natural, ...] = ()
    """These of the sequences belong to optional requests; see coeld.engine.model.activity."""


class FetchOrder(NamedTuple):
    """Names open sequences whose missing pages are to be fetched in the background."""

    sequences: list[Natural]
    sources: Annotated[tuple[Node, ...], Meta(max_length=SOURCES_MAX)] = ()
    pages_min: Natural = 1
    """A rank asks the `sources` if it lacks at least this many pages."""
    page_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """Computing one page takes this long; 0 means unknown."""


def agreed(open_all: Callable[[Opening], list[list[int]]], opening: Opening) -> list[list[int]]:
    """Open sequences until all stages or ranks resume them at the same positions, as a model with a
    state needs. `open_all` returns, for each sequence, what each stage or rank has cached."""
    found = open_all(opening)
    while any(min(each) < max(each) for each in found):
        limits = tuple(map(min, found))
        again = zip(open_all(opening._replace(limits=limits)), limits, strict=True)
        found = [[min(cached, limit) for cached in each] for each, limit in again]
    return found


class RowCount(IntEnum):
    """Lists what the operators count for each segment, as layers.h does. An expert row is one token
    at one expert, or at one slice of it."""

    ONNXRUNTIME = 0
    """ONNX Runtime has computed these expert rows."""
    FUSED = 1
    """So often a token has borrowed another's output of an expert, whatever its slices."""
    DROPPED = 2
    """So often an expert has skipped a token, and had no output to lend."""
    PAGES = 3
    """Counts the KV pages that pruned attention could read, for each layer, head and window."""
    SKIPPED_PAGES = 4
    """It has skipped this many of them."""
    GROUP_ROWS = 5
    """Counts the rows of an exact pass's all-reduces: one for each token and half of a layer."""
    UNSENT_ROWS = 6
    """This many of them have left their batch."""


RowCounts = NDArray[np.uint32]
"""This has the shape (segments, len(RowCount))."""


@dataclass(slots=True)
class Usage:
    """Records where the time and the bytes of a batch, or of one phase of a request, went."""

    trunk_s: float = 0.0
    """This device computed for this long."""
    wire_s: float = 0.0
    """It waited this long for peers beyond their compute time: packing, network, wake-ups."""
    wait_s: float = 0.0
    """For this long only peers computed, or experts had no owner."""
    sent_bytes: float = 0
    received_bytes: float = 0
    """These two are the activations that this device has sent and received."""
    values: float = 0
    """Those bytes encoded this many numbers."""
    cuts: int = 0
    """Counts the layers that were computed tensor-parallel."""
    kl_sum: float = 0.0
    """Holds the estimated loss in nats, summed over tokens."""
    gpu_passes: int = 0
    """Counts the passes of a stage that used a GPU, or cached tokens that one may have computed."""
    hidden: Rows | None = None
    """The last stage leaves a batch's outputs before the LM head here, for a draft head."""
    row_counts: RowCounts | None = None
    """Sums a batch's counts over all stages and ranks."""
    activation_bytes: int = 0
    """All devices together have sent this much to compute a batch."""
    copy_bytes: list[tuple[int, int]] = field(default_factory=list)
    """For each page that a batch has filled in a stage, holds the number of its sequence and the
    size of its copies."""

    def add_row_counts(self, counts: RowCounts) -> None:
        self.row_counts = counts if self.row_counts is None else self.row_counts + counts


class Stage(Protocol):
    """Computes consecutive layers on this device, or on a tensor-parallel group that it leads.

    One thread at a time, except for `abort`. After a PeerError the stage is only closed.
    """

    @property
    def native(self) -> bool:
        """Return whether no rank uses the back end "onnxruntime", whose results differ."""
        ...

    @property
    def offloads(self) -> bool:
        """Return whether a rank reads experts from disk on demand, which each chunk or micro-batch
        does anew. Ranks report that when their group forms, and remote stages at each `open`."""
        ...

    def open(self, opening: Opening) -> list[int]:
        """Return how many tokens of each sequence are cached. A segment may begin at any of those;
        with recurrent or sliding-window layers only after the last."""
        ...

    def fetch(self, order: FetchOrder) -> set[int]:
        """Return at once which of its sequences are worth waiting for. The first call for a
        sequence starts its fetch; opening it again ends that, and finds what has arrived."""
        ...

    def forward(self, batch: Batch, hidden: Rows | None, usage: Usage) -> Rows:
        """Return the hidden states of all tokens; after the model's last layer, the segments'
        outputs. `hidden` comes from the stage before; in the first stage it is None unless the
        batch has images."""
        ...

    def open_draft_head(self, digest: str) -> bool:
        """Return whether all ranks of the last stage have their share of that head. Those that
        have yet to load it begin to."""
        ...

    def draft(self, step: DraftStep, inputs: Rows) -> DraftOutput:
        """Run the open draft head's layer."""
        ...

    def free(self, sequences: Sequence[int]) -> None:
        """End these sequences. Their shared pages stay in the prefix cache, and private ones go."""
        ...

    def resume(self) -> None:
        """Raise PeerError unless an idle stage still works, and would be built the same now."""

    def abort(self) -> None:
        """End any wait for a peer."""
        ...

    def close(self) -> None:
        """Unpin all pages. Opening the same keys again finds them, unless they were evicted."""
        ...
