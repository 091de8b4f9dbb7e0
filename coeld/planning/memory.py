"""What each device of a plan has in memory, counted as the engine does. Pure.

Weights come first, within their budget. The buffers of a batch and the KV cache take what is left
of the device's memory: the reserve beside the budget, and what the weights leave of the budget. The
ranks of a tensor-parallel group also save each layer's inputs, and the device that is asked those
of each pipeline stage, to recover with little or no prefill. These are dropped first when memory is
short. See coeld.engine.memory.budget.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from coeld.common.facts import STATES_PER_REQUEST, ModelDemand, buffer_bytes
from coeld.common.host.memory import RESERVE_BYTES, RESERVE_PERCENT
from coeld.common.ids import NodeId
from coeld.common.layout import Stage, ranks, shares
from coeld.common.shares import carriers
from coeld.planning.fleet import Machine

PAGE_TOKENS: Final = 64
"""As in coeld.engine.memory.kv_cache."""
REQUEST_SHARE: Final = 0.25
REQUEST_TOKENS: Final = 2048, 1 << 17
"""Of the default context of a request: its KV cache's share of the device's memory, and its least
and most tokens. As in coeld.engine.memory.budget."""


class DeviceMemory(NamedTuple):
    """In bytes."""

    available: int
    """To coeld, for all of the following."""
    weights: int
    """With replicas."""
    buffers: int
    kv_per_token: int = 0
    saved_per_token: int = 0
    state: int = 0
    """Of a request in recurrent layers; it counts as KV cache."""

    @property
    def spare(self) -> int:
        """For the KV cache and saved inputs; negative if the rest does not fit."""
        return self.available - self.weights - self.buffers

    def kv(self, tokens: int) -> int:
        return self.state + self.kv_per_token * _paged(tokens)

    def saved(self, tokens: int) -> int:
        """0 if they do not fit beside the KV cache."""
        size = self.saved_per_token * _paged(tokens)
        return size if self.kv(tokens) + size <= self.spare else 0

    def missing(self, tokens: int) -> int:
        return max(0, self.kv(tokens) - self.spare) if self.kv_per_token else 0


def available_bytes(machine: Machine) -> int:
    """Where it is not known, what a default budget of this size implies."""
    if machine.memory_known:
        return machine.available_bytes
    share = machine.budget_bytes * RESERVE_PERCENT // (100 - RESERVE_PERCENT)
    return machine.budget_bytes + min(RESERVE_BYTES, share)


def device_memories(
    demand: ModelDemand,
    machines: Sequence[Machine],
    weights: Sequence[int],
    per_token: Sequence[tuple[int, ...]] = (),
) -> tuple[DeviceMemory, ...]:
    """`per_token`: of `token_bytes`; empty while nothing is placed."""
    each = zip(machines, weights, per_token or [(0, 0)] * len(machines), strict=True)
    buffers = buffer_bytes(demand.hidden)
    return tuple(DeviceMemory(available_bytes(m), size, buffers, *kept) for m, size, kept in each)


def token_bytes(
    demand: ModelDemand, route: Sequence[Stage], node: NodeId, asked: bool
) -> tuple[int, int, int]:
    """KV cache and saved inputs that a device keeps for a token on this route, and its part of a
    request's recurrent state."""
    own = shares((block for stage in route for block in stage), demand.experts).get(node, 0)
    lots = (
        (at, lot)
        for at in range(demand.layers)
        for lot in carriers(at, demand.experts, demand.shards)
    )
    shards = sum(own >> layer * demand.experts + lot & 1 for layer, lot in lots)
    grouped = sum(len(stage[0].layers) for stage in route if stage[1:] and node in ranks(stage))
    borders = len(route) - 1 if asked and not demand.state_bytes else 0
    wholes = demand.kv_bytes_per_token, STATES_PER_REQUEST * demand.state_bytes
    kv, state = (shards * (size // (demand.layers * demand.shards)) for size in wholes)
    return kv, grouped * demand.saved_input_bytes + borders * 4 * demand.hidden, state


def cached_tokens(memories: Sequence[DeviceMemory], saving: bool = False) -> int:
    """That the KV caches hold, of all requests together; `saving`: with their saved inputs."""
    sizes = ((m.spare - m.state, m.kv_per_token + saving * m.saved_per_token) for m in memories)
    tokens = min((max(0, spare) // size for spare, size in sizes if size), default=0)
    return tokens // PAGE_TOKENS * PAGE_TOKENS


def request_tokens(demand: ModelDemand, asker: Machine) -> int:
    """The default of engine.context_tokens, unless the model's own limit is lower."""
    memory_bytes = max(asker.total_bytes, available_bytes(asker))
    room = int(memory_bytes * REQUEST_SHARE) - STATES_PER_REQUEST * demand.state_bytes
    fitting = room // max(1, demand.kv_bytes_per_token)
    return min(max(fitting, REQUEST_TOKENS[0]), REQUEST_TOKENS[1])


def _paged(tokens: int) -> int:
    return -(-tokens // PAGE_TOKENS) * PAGE_TOKENS
