"""Counts what each device of a plan has in memory, as the engine does. Pure.

Weights come first, within their budget. The buffers of a batch and the KV cache take what is left
of the device's memory: the reserve beside the budget, and what the weights leave of the budget. The
ranks of a tensor-parallel group also save each layer's inputs, and the device that is asked those
of each pipeline stage, to recover with little or no prefill. These are dropped first when memory is
short. See coeld.engine.memory.budget.
"""

from collections.abc import Sequence
from typing import NamedTuple

from coeld.host.memory import RESERVE_BYTES, RESERVE_PERCENT
from coeld.ids import NodeId
from coeld.planning.fleet import Machine
from coeld.sizing.context import PAGE_TOKENS, CacheShare, cache_share
from coeld.sizing.facts import TOKENIZER_BYTES, TOKENIZER_PEAK_BYTES, ModelDemand, buffer_bytes
from coeld.wire.layout import StageBlocks, ranks, shares


class DeviceMemory(NamedTuple):
    """Divides a device's memory, in bytes."""

    available: int
    """coeld has this much for all of the following."""
    weights: int
    """This includes replicas."""
    buffers: int
    """This includes the engine itself, and what the KV cache's limit leaves free during a
    prefill."""
    tokenizer: int
    """This is its peak, for which cached prefixes are evicted. It is 0 unless the device is
    asked."""
    cache: CacheShare
    saved_per_token: int

    @property
    def spare(self) -> int:
        """Return the room for the KV cache and saved inputs, negative if the rest does not fit."""
        kept = self.tokenizer * TOKENIZER_BYTES // TOKENIZER_PEAK_BYTES
        return self.available - self.weights - self.buffers - kept

    def saved(self, tokens: int) -> int:
        """Return the bytes of the saved inputs, or 0 if they do not fit beside the KV cache."""
        size = self.saved_per_token * -(-tokens // PAGE_TOKENS) * PAGE_TOKENS
        return size if self.cache.bytes(tokens) + size <= self.spare else 0

    def missing(self, tokens: int) -> int:
        at_peak = self.weights + self.buffers + self.tokenizer - self.available
        return max(0, self.cache.bytes(tokens) - self.spare, at_peak)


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
) -> DeviceMemory:
    own = shares((block for stage in route for block in stage), demand.experts).get(node, 0)
    groups = [stage for stage in route if len(stage) > 1 and node in ranks(stage)]
    grouped_layers = sum(len(stage[0].layers) for stage in groups)
    borders = len(route) - 1 if asked and not demand.state_bytes else 0
    return DeviceMemory(
        available=available_bytes(machine),
        weights=weights,
        buffers=demand.overhead_bytes() + buffer_bytes(demand),
        tokenizer=TOKENIZER_PEAK_BYTES * demand.vocab if asked else 0,
        cache=cache_share(demand, own),
        saved_per_token=grouped_layers * demand.saved_input_bytes + borders * 4 * demand.hidden,
    )


def cached_tokens(memories: Sequence[DeviceMemory], saving: bool = False) -> int:
    """Count the tokens of all requests that the KV caches hold; with `saving`, beside saved
    inputs."""
    counts = []
    for memory in memories:
        cache = memory.cache
        if saving:
            cache = cache._replace(per_token=cache.per_token + memory.saved_per_token)
        if cache.bytes(1):
            counts.append(cache.tokens(memory.spare))
    return min(counts, default=0)
