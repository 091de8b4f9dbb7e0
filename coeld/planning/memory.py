"""Counts what each device of a plan has in memory, as the engine does. Pure.

Weights come first, within their budget. The buffers of a batch and the KV cache take what is left
of the device's memory: the reserve beside the budget, and what the weights leave of the budget. The
copies of the KV cache that a standby keeps come last, and go to its disk if they do not fit. See
coeld.engine.serving.budget.
"""

from bisect import bisect
from collections.abc import Sequence
from typing import Final, NamedTuple

from coeld.host.memory import RESERVE_BYTES, RESERVE_PERCENT
from coeld.ids import NodeId
from coeld.planning.fleet import Machine
from coeld.sizing.context import CACHE_SHARE, PAGE_TOKENS, CacheShare, cache_share
from coeld.sizing.facts import (
    STATES_PER_REQUEST,
    TOKENIZER_BYTES,
    TOKENIZER_PEAK_BYTES,
    ModelDemand,
    buffer_bytes,
)
from coeld.sizing.lot_sets import LotSet
from coeld.wire.layout import StageBlocks, shares

RECENT_CHECKPOINTS: Final = 6
"""In a swarm, a request keeps up to this many more (coeld.engine.model.kv_cache.checkpoints)."""


class DeviceMemory(NamedTuple):
    """Divides a device's memory, in bytes."""

    available: int
    """coeld has this much for all of the following."""
    weights: int
    """This includes replicas."""
    buffers: int
    """This includes the engine and its worker, and what the KV cache's limit leaves free during a
    prefill."""
    tokenizer: int
    """This is its peak, for which cached prefixes are evicted. It is 0 unless the device is
    asked."""
    cache: CacheShare
    standby: CacheShare
    """It keeps copies of this share of other devices' caches."""
    disk: int
    """Copies may take this much of its disk."""
    pool: int = 0
    """This part of `weights` caches offloaded experts, and shrinks for the KV cache."""

    @property
    def shared(self) -> int:
        """Return the room for weights and KV cache."""
        kept = self.tokenizer * TOKENIZER_BYTES // TOKENIZER_PEAK_BYTES
        return self.available - self.buffers - kept

    @property
    def spare(self) -> int:
        """Return the room for the KV cache and the copies, negative if the rest does not fit."""
        free = self.shared - self.weights
        return max(free, (free + self.pool) // 2) if self.pool else free

    def held_weights(self, tokens: int) -> int:
        """Return the weights that stay in memory beside so many tokens and the tokenizer's peak."""
        others = self.buffers + self.tokenizer + self.cache.bytes(tokens) + self.copies(tokens)
        return max(self.weights - self.pool, min(self.weights, self.available - others))

    def copies(self, tokens: int) -> int:
        """Return the bytes of the copies, as far as they fit beside the KV cache."""
        return max(0, min(self.standby.bytes(tokens), self._cache_limit - self.cache.bytes(tokens)))

    def spilled(self, tokens: int) -> int:
        """Return the most that the copies of a conversation take on the disk."""
        return 0 if self.protects(tokens, tokens) else _with_checkpoints(self.standby, tokens)

    def protects(self, tokens: int, context_tokens: int, on_disk: bool = False) -> bool:
        """Return whether the copies of `tokens` fit beside a KV cache of `context_tokens`."""
        free = max(0, self._cache_limit - _with_checkpoints(self.cache, context_tokens))
        return _with_checkpoints(self.standby, tokens) <= free + on_disk * self.disk

    @property
    def _cache_limit(self) -> int:
        return min(self.spare, int(self.available * CACHE_SHARE))

    def missing(self, tokens: int) -> int:
        at_peak = self.weights + self.buffers + self.tokenizer - self.available
        return max(0, self.cache.bytes(tokens) - self.spare, at_peak)


def _with_checkpoints(share: CacheShare, tokens: int) -> int:
    """Add the recent checkpoints, and those at intervals, which take up to half as much as keys and
    values."""
    regular = tokens * share.per_token // 2 if share.state or share.per_window_token else 0
    return share.bytes(tokens) + regular + RECENT_CHECKPOINTS * share.state // STATES_PER_REQUEST


def available_bytes(machine: Machine) -> int:
    """Return the memory that coeld can have; if unknown, what a default budget of this size
    implies."""
    if machine.memory_known:
        return machine.available_bytes
    share = machine.budget_bytes * RESERVE_PERCENT // (100 - RESERVE_PERCENT)
    return machine.budget_bytes + (machine.spare_bytes or min(RESERVE_BYTES, share))


def device_memory(
    demand: ModelDemand,
    machine: Machine,
    weights: int,
    route: Sequence[StageBlocks],
    node: NodeId,
    asked: bool,
    standby: LotSet = 0,
) -> DeviceMemory:
    own = shares((block for stage in route for block in stage), demand.experts).get(node, 0)
    cache = cache_share(demand, own)
    copied = cache_share(demand, standby | own).per_token - cache.per_token
    return DeviceMemory(
        available=available_bytes(machine),
        weights=weights,
        buffers=demand.overhead_bytes() + buffer_bytes(demand),
        tokenizer=TOKENIZER_PEAK_BYTES * demand.vocab if asked else 0,
        cache=cache,
        standby=cache_share(demand, standby & ~own)._replace(per_token=copied, per_position=0),
        disk=machine.spill_bytes,
    )


def cached_tokens(memories: Sequence[DeviceMemory]) -> int:
    """Count the tokens of all requests that the KV caches hold."""
    return min((m.cache.tokens(m.spare) for m in memories if m.cache.bytes(1)), default=0)


def copied_tokens(
    memories: Sequence[DeviceMemory], context_tokens: int = 0, on_disk: bool = False
) -> int:
    """Count the tokens that fit with their copies, in memory or also `on_disk`, while the caches
    hold at least `context_tokens`."""

    def exceeds(tokens: int) -> bool:
        held = max(tokens, context_tokens)
        return not all(each.protects(tokens, held, on_disk) for each in memories)

    lengths = range(PAGE_TOKENS, cached_tokens(memories) + 1, PAGE_TOKENS)
    return PAGE_TOKENS * bisect(lengths, False, key=exceeds)
