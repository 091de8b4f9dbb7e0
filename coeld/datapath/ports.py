"""What the data path needs from the world: layers that are computed here, and spans elsewhere.

The engine implements the first with ONNX Runtime, coeld.peers the second with sockets.
"""

from collections.abc import Generator, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from coeld.datapath.frames import SpanCall
from coeld.datapath.spent import Errors, Quality, Split, Traffic
from coeld.errors import PeerError
from coeld.ids import NodeId

Rows = NDArray[np.float32]
"""(n, H)"""


class Cache(Protocol):
    """The KV cache of one request, for some layers."""

    length: int
    """Tokens cached."""
    devices: frozenset[NodeId]
    """Of the group that has it; none: this device alone."""
    tokens: list[int]
    """That a group has cached exactly, as far as they are known."""

    @property
    def bytes(self) -> int: ...

    def bytes_for(self, tokens: int) -> int:
        """What it takes with room for `tokens` in all."""
        ...

    def reserve(self, tokens: int) -> None: ...

    def free(self) -> None:
        """Give its memory back; it is not used again."""
        ...


class Waiter(Protocol):
    """Whoever waits for experts, and keeps count of it."""

    stalls_s: list[float]
    """How long it waited, each time an expert had no reachable owner."""
    split: Split
    quality: Quality

    def check(self) -> None:
        """Raise what makes waiting any longer pointless."""
        ...


class Pass(NamedTuple):
    """Rows on their way through consecutive layers here."""

    cache: Cache
    """Whose length stays as it is."""
    x: Rows
    """(n, H), which follow what the cache holds."""
    layers: range
    logits: int = 0
    """Of how many of the last rows they are wanted; 0: the residual stream goes on."""
    tokens: Sequence[int] = ()
    """Whose embeddings the rows are, if they are."""


class Lane(Protocol):
    """How one thread has layers computed here, alone or in step with other devices."""

    def embed(self, tokens: Sequence[int]) -> Rows: ...
    def new_cache(self, layers: range) -> Cache: ...
    def close(self) -> None: ...
    def run(self, asked: Pass, waiter: Waiter) -> Rows:
        """The residual stream (n, H), or the logits (asked.logits, V). Raises NotCovered,
        CacheLost, and what the waiter raises."""
        ...

    def company(self, layers: range) -> Sequence[NodeId]:
        """With whom it would begin a cache of these."""
        ...

    def rest(self, cache: Cache) -> bool:
        """Its answer has ended. True: it is its group's now, for any of whose devices to go on."""
        ...

    def inherit(self, prompt: Sequence[int]) -> Cache | None:
        """One of all layers that was left so, by any device, and has how the prompt begins."""
        ...


class Call(Protocol):
    """A span that a peer runs. See coeld.peers.calls.Call."""

    computed_us: int
    """Of the time it took, what the peer computed."""
    traffic: Traffic
    deadline_s: float
    """When it has failed (time.monotonic); it may be brought forward."""

    @property
    def outcome(self) -> "Rows | PeerError | None":
        """What came back (n, H), or why there is nothing; None: not yet."""
        ...


T = TypeVar("T")
Awaited = Call | Future[Rows]
Pausing = Generator[Awaited, None, T]
"""Work that pauses where it would wait for peers, and is gone on with when that is ready."""


OWN_LINE: Final = 0
"""The line of one request at a time. It stays connected when no request has caches behind it."""


class Releasing(Protocol):
    """Who lets go of caches elsewhere."""

    def free(self, node: NodeId, number: int, line: int) -> None: ...


class PeerLink(Protocol):
    """See coeld.peers.client.PeerPool, which says what each of these does."""

    def ready(self, calls: Sequence[Any], until_s: float, /) -> Sequence[Call]: ...
    def result(self, call: Any, /) -> Rows: ...
    def give_up(self, call: Any, /) -> None: ...

    def span(
        self,
        node: NodeId,
        address: tuple[str, int],
        asked: SpanCall,
        x: Rows,
        errors: Errors,
        line: int,
        /,
    ) -> Call:
        """Have a peer run whole layers; its answer is the residual stream of the last
        `asked.keep` rows. Rows and answer may err by `errors`. Calls on one `line` come one after
        the other, and the caches that they leave behind belong to it. Raises PeerError."""
        ...

    def free(self, node: NodeId, number: int, line: int) -> None:
        """Let the peer drop the caches of a request. Raises nothing: a peer that cannot be
        reached has dropped them."""
        ...
