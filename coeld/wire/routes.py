"""The route table holds all that the engine needs to know of the swarm.

The agent writes it and the engine reads it. It is immutable and replaced whole, and the last one
stays in use when gossip fails.
"""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from coeld.errors import CoeldError, EngineGone, FatalRequest
from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import CHUNK_TOKENS
from coeld.sizing.lot_sets import LotSet
from coeld.wire.deaths import STOPPED
from coeld.wire.layout import Blocks, Layout
from coeld.wire.pruning import Schedules

ACTIVE_MAX: Final = 64
"""This is the largest engine.requests_max."""
ChunkSizes = tuple[tuple[int, int], ...]
"""Pairs ascending lengths of prompts with the chunk that a pipeline uses up to each."""


def chunk_for(sizes: ChunkSizes, prompt_tokens: int) -> int:
    return next((chunk for most, chunk in sizes if prompt_tokens <= most), CHUNK_TOKENS)


def active_max(requests_max: int, stages: int, is_per_stage: bool) -> int:
    """Return how many requests a coordinator runs at once. A route has a batch in flight for each
    stage. Unless the owner has set a limit, each may be as large as that of a single device."""
    return min(ACTIVE_MAX, requests_max * stages) if is_per_stage else requests_max


class ChosenPath(Struct, frozen=True):
    """Describes how this device connects to another. It replaces the address in the route table."""

    address: tuple[str, int] | None
    """This is None if no path has worked so far."""
    epoch: int
    """This grows whenever either device changes its path to the other."""


class RouteTable(Struct, frozen=True):
    model: ModelHash
    layout: Layout | None
    """This is None until the first placement round has ended."""
    addresses: Mapping[NodeId, tuple[str, int]] = {}
    """This has the host and port of every engine that has the model open."""
    absent: frozenset[NodeId] = frozenset()
    """The standby blocks of these holders are in use: they are gone, paused, slow or loading."""
    missing_bytes: int = 0
    """The swarm lacks this much memory for any layout."""
    budget_bytes: int = 0
    """The device offloads experts beyond this many bytes of weights; 0 means that it never does."""
    draft_head: LotSet | None = None
    """This device has room for the part of the draft head that goes with these lots of the last
    layer (`ModelDemand.last_layer`). It is None for a model without a head."""
    table_parts: Mapping[NodeId, int] = {}
    """Has a bit for each part of the model's n-gram table that a device has on its disk."""
    schedules: Schedules = ()
    """All devices are to use these pruning schedules, if any has some."""
    upcoming: Blocks = ()
    """These are the primary blocks of the layout that is being prepared."""
    grace_s: Mapping[NodeId, float] = {}
    """These holders may be silent for so long beyond the call deadline."""
    late: frozenset[NodeId] = frozenset()
    """Some device gets no answer from these holders, so their standbys read ahead."""
    slow: frozenset[NodeId] = frozenset()
    """These absent holders could compute, but requests end sooner without them."""
    works: Mapping[NodeId, int] = {}
    """These speeds replace the layout's `Participant.work`."""
    fatal_requests: frozenset[int] = frozenset()
    suspected_requests: Mapping[int, int] = {}
    stopped_requests: frozenset[int] = frozenset()
    """coeld.wire.deaths explains these three."""
    chunk_sizes: ChunkSizes = ()
    is_burst_replica: bool = False
    """This device answers alone once it holds the whole model, although the layout does not name
    it as a replica."""

    def refusal(self, trace_id: int) -> CoeldError | None:
        """Return the error of a request that has met too many deaths of engines."""
        if trace_id in self.fatal_requests:
            return FatalRequest()
        return EngineGone(STOPPED) if trace_id in self.stopped_requests else None

    @property
    def requantized(self) -> tuple[int, ...]:
        return self.layout.requantized if self.layout else ()
