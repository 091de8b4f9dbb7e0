"""Describes one request: its tokens, how far they are computed, and what that has cost."""

import hashlib
import random
import struct
import threading
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol

from coeld.compression.rows import Rows
from coeld.engine.core.prompt_images import PromptImages
from coeld.engine.core.request_stats import RequestStats, Stalls
from coeld.engine.core.sampler import Sampler
from coeld.engine.core.speculation import DRAFT_GAIN_MIN, grammar_draft, prompt_lookup
from coeld.engine.model.batch import PRIVATE, TOKEN_BITS, Pruning, Segment
from coeld.errors import CoeldError
from coeld.ids import NodeId
from coeld.sizing.context import PAGE_TOKENS
from coeld.sizing.facts import ModelDemand
from coeld.wire.deaths import ID_BITS, WorkItem
from coeld.wire.fair_queue import NO_TICKET, Ticket
from coeld.wire.requests import PRIVATE_TAG_BITS, Drill, PromptProgress

REPLAY_TOKENS_MIN: Final = 8
"""This many tokens are computed in the time of one, because reading the weights dominates."""
TRANSFER_SHARE: Final = 0.1
"""This share of a pruned request's KL budget goes to rounding all its transfers alike. Its
schedule divides the rest, and may round the pruned tokens further."""
LONG_PROMPT_TOKENS: Final = 2048
LONG_PROMPT_LOSS: Final = 3
"""The transfers of a longer, unpruned prompt use its KL budget divided by this. Their loss is
estimated on short prompts, and looking up facts in 4,000 tokens can lose so many times as much."""
FRAMES_KL: Final = 0.1
"""Fusing a camera's frames takes this much of a KL budget; with a smaller one they stay exact."""
FinishReason = Literal["stop", "length"]


class Listener(Protocol):
    """Receives the events of one request, in the scheduler's thread. It must not block."""

    def token(self, token: int) -> bool:
        """Take a generated token, which is never end-of-turn. Return True to end at a stop
        string."""
        ...

    def done(self, request: "Request", reason: FinishReason) -> None: ...

    def failed(self, request: "Request", error: CoeldError) -> None: ...


@dataclass(slots=True, eq=False)
class Request:
    """The scheduler owns a request once it is submitted; other threads may only set `cancelled`."""

    id: str
    prompt: list[int]
    """It has at least one token."""
    tokens_max: int
    """At most this many are generated; prompt and answer together fit the context."""
    listener: Listener
    progress: Callable[[PromptProgress], None] = lambda _progress: None
    """It is called when the prefill begins, and whenever it gets further."""
    sampler: Sampler = field(default_factory=Sampler)
    cache_prompt: bool = False
    """If this is true, the request uses the prefix cache and adds to it."""
    tenant: int = 0
    """Ranks save its pages under this number; see GenerationRequest.tenant."""
    cache_scope: bytes | None = None
    """See GenerationRequest.cache_scope. The engine's own requests have none."""
    shared_prefixes: tuple[int, ...] = ()
    """Other prompts are likely to diverge from this one shortly before these positions."""
    eos_tokens: frozenset[int] = frozenset()
    kl_budget: float = 0.0
    """Its answer may lose this many nats per token, by pruning and in transfers."""
    pruning: Pruning | None = None
    chunk_scale: float = 1.0
    """Chunks are longer by this factor, so that pruning leaves each expert as many tokens."""
    unpruned_reason: str = ""
    """Explains why it is not pruned, although it has a KL budget."""
    images: PromptImages | None = None
    optional: bool = False
    """Nobody waits for it, so it is cancelled when one of its devices has other work."""
    is_test: bool = False
    """It tests this device; see coeld.engine.serving.self_test."""
    drill: Drill | None = None
    """See coeld.engine.core.drill."""
    is_remote: bool = False
    """Another device has forwarded it, and continues it elsewhere if it fails."""
    ticket: Ticket = NO_TICKET
    trace_id: int = 0
    is_suspected: bool = False
    """coeld.wire.deaths explains these two."""
    private_tag: int = field(default_factory=lambda: random.getrandbits(PRIVATE_TAG_BITS))
    cancelled: threading.Event = field(default_factory=threading.Event)

    tokens: list[int] = field(default_factory=list)
    """Holds the prompt and what was generated: all that is needed to resume anywhere."""
    inherited: int = 0
    """An earlier coordinator has generated this many of them."""
    devices: set[NodeId] = field(default_factory=set)
    """It has been opened on these devices."""
    keys: list[int] = field(default_factory=list)
    """Holds each token with the tag under which it was last computed, or is looked up. Requests
    share a tag while the same layers are requantized."""
    tag: int = 0
    salt: int = 0
    """It is mixed into the tag of a request that may lose something, so that its pages serve only
    requests with the same budget and the same experts."""
    scope_salts: tuple[int, ...] = ()
    """These are mixed into its first keys, so that its pages serve only its own client."""
    sequence: int | None = None
    """This is its number in the pipeline, while it is open there."""
    route: object = None
    """It was first opened on these stages."""
    cached: list[int] = field(default_factory=list)
    """Each stage had this many tokens when it was opened; 0 once the stage is given a segment."""
    scheduled: int = 0
    """This many tokens are computed or in flight."""
    available: int = 0
    """This many tokens can be computed now: an image after them is still being encoded."""
    computed: int = 0
    reached: int = 0
    """At most this many were ever computed; those below are replayed after a failure."""
    turn: int = 0
    """This is the number of the last batch that considered it."""

    stats: RequestStats = field(default_factory=RequestStats)
    stalls: Stalls = field(default_factory=Stalls)

    def __post_init__(self) -> None:
        self.tokens = list(self.prompt)

    @property
    def generated(self) -> int:
        return len(self.tokens) - len(self.prompt)

    @property
    def first_output(self) -> int:
        """Return the first token whose output is still needed."""
        return len(self.tokens) - 1

    @property
    def usable_budget(self) -> float:
        """Return the KL divergence that pruning and quantized transfers may aim at together."""
        budget = self.kl_budget - (FRAMES_KL if self.fuses_frames else 0)
        return round(budget, 9)  # else 0.15 - 0.1 is below 0.05

    @property
    def fuses_frames(self) -> bool:
        return self.images is not None and self.images.several and self.kl_budget >= FRAMES_KL

    @property
    def transfer_budget(self) -> float:
        """Return the part of its KL budget that quantized transfers may use."""
        if self.pruning:
            return self.usable_budget * TRANSFER_SHARE
        is_long = len(self.prompt) > LONG_PROMPT_TOKENS
        return self.usable_budget / (LONG_PROMPT_LOSS if is_long else 1)

    @property
    def wants_logits(self) -> bool:
        return True

    @property
    def top(self) -> int:
        """See Batch.top."""
        return self.sampler.top

    @property
    def draft_room(self) -> int:
        return self.tokens_max - self.generated - 1

    @property
    def replay_s(self) -> float:
        """Estimate the time to compute all its tokens again, at the pace of its prompt."""
        prefilled = min(self.reached, len(self.prompt)) - (self.stats.reused or 0)
        return self.stats.prefill_s * self.reached / max(REPLAY_TOKENS_MIN, prefilled)

    def work(self, stop: int, in_pass: bool, first: int | None = None) -> WorkItem:
        """Describe its work on a range of positions, by default from its first new token on."""
        if first is None:
            last = len(self.tokens) - 1
            first = last if self.generated else min(self.reached, last)
        attempt = (self.sequence or 0) % (1 << ID_BITS)
        return WorkItem(self.trace_id, attempt, first, max(first + 1, stop), in_pass)

    def begin(self, shared_tag: int) -> None:
        """Compute its cache keys, when it is first admitted."""
        self.tag = shared_tag
        if self.kl_budget or self.pruning:
            pruning = None if self.unpruned_reason else self.pruning
            schedule = pruning and (pruning.experts, *pruning.row_tables)
            losses = repr((self.transfer_budget, schedule, self.fuses_frames)).encode()
            self.salt = (zlib.crc32(losses) >> 2 | 1) << TOKEN_BITS
        if self.cache_scope is not None:
            self.scope_salts = _scope_salts(self.cache_scope, self.salt)
        if self.images:
            self.images.fuse = self.fuses_frames
        if not self.cache_prompt:
            self.make_private()
        self.keys = self._keys(self.tokens, 0)

    def open(self, sequence: int, cached: list[int], route: object) -> None:
        """Continue in a pipeline whose stages have `cached` so many of its tokens each."""
        self.sequence = sequence
        self.cached = cached
        self.scheduled = self.computed = min(cached)
        self.reached = max(self.reached, self.computed)
        self.route = self.route or route
        if self.stats.reused is None:
            self.stats.reused = self.computed

    def report_prefill(self, demand: ModelDemand) -> None:
        """Report how far the prompt is, and how long the rest will take at its recent pace."""
        self.progress(self.stats.prompt_progress(demand, self.reached, len(self.prompt)))

    def close(self) -> None:
        """Forget its position in a pipeline that has been closed."""
        self.sequence = None
        self.scheduled = self.computed = 0

    def _keys(self, tokens: list[int], first: int) -> list[int]:
        keys = [self.tag ^ self.salt | token for token in tokens]
        for at, salt in enumerate(self.scope_salts[first : first + len(keys)]):
            keys[at] ^= salt
        return self.images.salted(keys, first) if self.images else keys

    def make_private(self) -> None:
        """Keep what it computes from now on from serving other requests."""
        self.tag = PRIVATE | self.private_tag << TOKEN_BITS

    def segment(self, count: int, draft: list[int]) -> Segment:
        """Return its next tokens, which count as in flight from now on."""
        assert self.sequence is not None
        first, stop = self.scheduled, self.scheduled + count
        keys = self._keys(self.tokens[first:stop] + draft, first)
        self.keys[first:stop] = keys[:count]
        self.scheduled = stop
        outputs = max(0, stop - max(first, self.first_output)) + len(draft)
        spans = self.images.spans if self.images else ()
        pruned = len(self.pruning.within(first, count)) if self.pruning else 0
        self.stats.pruned_tokens += pruned
        pruning = self.pruning if pruned else None
        return Segment(self.sequence, first, keys, outputs, len(draft), spans, pruning)

    def draft(self, token_cost: float, gain_min: float = DRAFT_GAIN_MIN) -> list[int]:
        """Return a draft by grammar and prompt lookup, which is empty unless it pays."""
        if rules := self.sampler.rules:
            return grammar_draft(self.tokens, rules, token_cost, gain_min)[: self.draft_room]
        return prompt_lookup(self.tokens, token_cost, gain_min)[: self.draft_room]

    def consume(self, rows: Rows, draft: list[int]) -> FinishReason | None:
        """Sample from the logits of a segment, for as long as that confirms its draft."""
        self.stats.drafted_tokens += len(draft)
        for logits, drafted in zip(rows, [*draft, None], strict=False):
            if not self.tokens_max:
                return "length"
            token = self.sampler.choose(logits)
            if reason := self._emit(token):
                return reason
            if token != drafted:
                self.stats.rejected_drafts += drafted is not None
                break
            self.stats.accepted_tokens += 1
            self.scheduled = self.computed = self.reached = self.computed + 1
        return None

    def inherit(self, token: int, vocab: int) -> FinishReason | None:
        """Take a token that an earlier coordinator has generated, before it is submitted."""
        self.sampler.replay(token, vocab)
        self.inherited += 1
        reason = self._emit(token)
        self.keys.clear()  # `begin` computes them
        return reason

    def _emit(self, token: int) -> FinishReason | None:
        if token in self.eos_tokens:
            return "stop"
        self.keys += self._keys([token], len(self.tokens))
        self.tokens.append(token)
        if self.listener.token(token) or self.sampler.complete:
            return "stop"
        return "length" if self.generated >= self.tokens_max or self.sampler.repeats else None


def _scope_salts(scope: bytes, salt: int) -> tuple[int, ...]:
    """Derive 30 bits for each key of the first page, on which the names of all later pages depend.
    One tag for all keys would be too short: a client could search for a `cache_salt` that gives
    another client's tag. `salt` is hashed too, so that no KL budget can cancel a difference."""
    bits = hashlib.shake_128(salt.to_bytes(8) + scope).digest(4 * PAGE_TOKENS)
    return tuple(word >> 2 << TOKEN_BITS for word in struct.unpack(f"<{PAGE_TOKENS}I", bits))


@dataclass(slots=True, eq=False)
class EchoRequest(Request):
    """Scores each token of its prompt after the first before it generates. It cannot
    start from the prefix cache, which holds no logits."""

    score: Callable[[Rows, int], None] = lambda _logits, _token: None
    """It is called with the logits that predict a token of the prompt, and that token."""
    scored: int = 0

    @property
    def first_output(self) -> int:
        return self.scored + self.generated

    @property
    def top(self) -> int:
        return 0

    def consume(self, rows: Rows, draft: list[int]) -> FinishReason | None:
        tokens = self.prompt[self.scored + 1 : self.scored + 1 + len(rows)]
        for logits, token in zip(rows, tokens, strict=False):
            self.score(logits, token)
        self.scored += len(tokens)
        return Request.consume(self, rows[len(tokens) :], draft)


@dataclass(slots=True, eq=False)
class Scoring(Request):
    """Generates nothing, but hands over the outputs of its prompt's tokens from `first` on."""

    take: Callable[[Rows], None] = lambda _rows: None
    logits: bool = True
    """If this is false, the outputs are hidden states."""
    first: int = 0

    @property
    def first_output(self) -> int:
        return self.first

    @property
    def wants_logits(self) -> bool:
        return self.logits

    @property
    def top(self) -> int:
        return 0

    def draft(self, token_cost: float, gain_min: float = DRAFT_GAIN_MIN) -> list[int]:
        return []

    def consume(self, rows: Rows, draft: list[int]) -> FinishReason | None:
        self.first += len(rows)
        if len(rows):
            self.take(rows)
        return "stop" if self.first == len(self.tokens) else None
