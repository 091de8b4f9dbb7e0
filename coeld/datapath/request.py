"""One request: what was asked, what has been generated, and who listens."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol

from coeld.datapath.ports import Awaited, Pausing, Rows
from coeld.datapath.sampling import Chooser
from coeld.datapath.session import Session
from coeld.datapath.spent import Quality, Split, Traffic
from coeld.errors import CoeldError

PREFILL_CHUNK_TOKENS: Final = 128
"""Larger chunks prefill no faster, make others wait longer, and a prompt of one chunk is at one
device at a time."""
LATE_S_MIN: Final = 0.25
"""An answer that comes sooner is not late, whatever is usual: schedulers make such pauses."""
LATE_FACTOR: Final = 4
"""Times a whole token, as long as an answer takes that is late."""
TOGETHER: Final = 8
"""Tokens that are read in the time of one: weights are what takes it."""
FinishReason = Literal["stop", "length"]


class Cancelled(Exception):
    """The request was cancelled while it waited: not an error, the caller gave up."""


class Listener(Protocol):
    """Told about one request's progress, from the decoder's thread; must not block."""

    def token(self, token: int) -> bool:
        """A generated token (never end-of-turn). True: a stop string was completed, end here."""
        ...

    def done(self, request: "Request", reason: FinishReason) -> None: ...

    def failed(self, request: "Request", error: CoeldError) -> None: ...


@dataclass(slots=True)
class Request:
    """Owned by the scheduler once submitted; only `cancelled` may be touched by other threads."""

    id: str
    prompt: list[int]
    """Token ids, at least one."""
    tokens_max: int
    """Tokens to generate at most; prompt and answer together fit the context."""
    listener: Listener
    progress: Callable[[int], None] = lambda _tokens: None
    """Told how many tokens of the prompt are read, while there are more. As the listener."""
    chooser: Chooser = field(default_factory=Chooser)
    cache_prompt: bool = False
    """Whether caches of an ended answer may serve it, and its own another; see
    coeld.datapath.session.Resting."""
    eos_tokens: frozenset[int] = frozenset()
    step: Pausing[FinishReason | None] | None = None
    """What is under way, a chunk or a token, while it pauses."""
    awaited: Awaited | None = None
    """What that waits for."""
    session: Session | None = None
    tokens: list[int] = field(default_factory=list)
    """The prompt and what was generated: all that is needed to begin again elsewhere."""
    reused: int = 0
    """How many of the prompt's were in the caches of an ended answer."""
    lost_since_s: float | None = None
    """When its route was lost after its last token; None: it was not."""
    losses: int = 0
    """Routes lost since then."""
    prefill_s: float = 0.0
    """Of its own prompt's chunks."""
    decode_s: float = 0.0
    """From its first token to its last, the turns of others included: what a reader sees."""
    decoding_since_s: float = 0.0
    stalls_s: list[float] = field(default_factory=list)
    """How long it waited, each time an expert had no reachable owner."""
    split: Split = field(default_factory=Split)
    """Of the present phase."""
    prefill_split: Split = field(default_factory=Split)
    quality: Quality = field(default_factory=Quality)
    """What its rows may lose at peers, and have."""
    cancelled: threading.Event = field(default_factory=threading.Event)

    @property
    def generated(self) -> int:
        return max(0, len(self.tokens) - len(self.prompt))

    @property
    def replay_s(self) -> float:
        """What it takes to read all of its tokens again, at the pace of its prompt."""
        read = max(TOGETHER, len(self.prompt) - self.reused)
        return self.prefill_s * len(self.tokens) / read

    @property
    def late_s(self) -> float | None:
        """From when on a peer's answer to a token is late: others would have read all tokens again
        by then. None: no token has told yet what is usual."""
        if self.generated < 2:
            return None
        usual_s = self.decode_s / (self.generated - 1)
        return max(LATE_S_MIN, LATE_FACTOR * usual_s, self.replay_s)

    def next_tokens(self, at: int, stop: int | None = None) -> list[int]:
        """What caches of `at` tokens lack next, at most to `stop`: a chunk of the prompt,
        or of what was generated."""
        end = min(at + PREFILL_CHUNK_TOKENS, stop or len(self.tokens))
        return self.tokens[at : min(end, len(self.prompt)) if at < len(self.prompt) else end]

    def count(self, traffic: Traffic, sent: Rows, received: Rows) -> None:
        """The rows of a call that was answered."""
        self.split.sent_bytes += traffic.sent_bytes
        self.split.received_bytes += traffic.received_bytes
        self.quality.count_hop(traffic, len(sent), sent.size + received.size)

    def check(self) -> None:
        """Raise Cancelled if it was."""
        if self.cancelled.is_set():
            raise Cancelled
