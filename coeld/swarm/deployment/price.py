"""Prices a bid: the time per generated token of the swarm's workload, with its prompts. Pure.

Requests are forwarded to where they end soonest. So they meet at the best coordinator of the
layout's blocks, and spread over the replicas while that is faster. The slowest of the requests that
run at once sets the price.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from heapq import merge
from itertools import islice
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.swarm.deployment.cost import CostModel
from coeld.wire.layout import Block, StageBlocks, Standing, alone, stages

REQUANTIZED_FACTOR: Final = 3
"""Requantizing makes answers worse, so it wins only where offloading is this many times slower; one
more if all layers lose bits."""


class Times(NamedTuple):
    """Holds two times per generated token of one request."""

    request_ns: int
    """This includes the token's part of the prompts."""
    decode_ns: int

    @property
    def prefill_ns(self) -> int:
        return self.request_ns - self.decode_ns


class Pricing:
    """Prices layouts for the workload of one fleet."""

    def __init__(self, model: CostModel) -> None:
        self._model = model
        self._users = model.fleet.workload.users
        devices, demand = model.devices, model.demand
        self._coordinators = [node for node, device in devices.items() if device.asks] or [*devices]
        self._roomy = [
            node
            for node in self._coordinators
            if devices[node].standing is not Standing.LAST_RESORT
            and not demand.missing_bytes([devices[node].memory_bytes])
        ]
        self._alone = cache(self._alone_times)
        self._best_coordinator = cache(
            lambda route: model.best_coordinator(route, self._coordinators)
        )

    def replicas(self, blocks: Sequence[Block]) -> tuple[NodeId, ...]:
        """Return the devices without a block that can hold the model, and answer faster alone."""
        route, holders = stages(blocks), {block.device for block in blocks}
        others = [node for node in self._roomy if node not in holders]
        # Several users' requests meet at one coordinator, so that one time settles most devices.
        shared = self.on_blocks(blocks, self._users) if others and self._users > 1 else None
        return tuple(
            node
            for node in others
            if (shared and self._alone(node, 1) < shared)
            or self._alone(node, 1) < times(self._model, route, node, self._users)
        )

    def price_ns(self, slowest: Times, requantized: int = 0) -> int:
        """`requantized` counts layers."""
        factor = REQUANTIZED_FACTOR + requantized / self._model.demand.layers if requantized else 1
        return round(slowest.request_ns * factor)

    def slowest(self, blocks: Sequence[Block], replicas: Sequence[NodeId]) -> Times:
        """Return the times of the slowest of the workload's requests."""
        if not (usable := [node for node in replicas if node in self._roomy]):
            return self.on_blocks(blocks, self._users)
        counts = range(1, self._users + 1)

        def filling(node: NodeId) -> Iterator[Times]:
            return (self._alone(node, count) for count in counts)

        # Each place offers its times for 1, 2, ... requests, and each request takes the best left.
        on_blocks = (self.on_blocks(blocks, count) for count in counts)
        return max(islice(merge(on_blocks, *map(filling, usable)), self._users))

    def on_blocks(self, blocks: Sequence[Block], requests: int) -> Times:
        """Time requests that meet at the best coordinator of these blocks."""
        route = stages(blocks)
        coordinator = self._best_coordinator(route)
        return times(self._model, route, coordinator, requests)

    def _alone_times(self, node: NodeId, requests: int) -> Times:
        demand = self._model.demand
        return times(self._model, alone(node, demand.layers, demand.experts), node, requests)


def times(
    model: CostModel, route: Sequence[StageBlocks], coordinator: NodeId, requests: int = 1
) -> Times:
    """Time one of several requests on a route. They decode together, as many at a time as the
    coordinator admits, and each waits for the prompts of all."""
    workload = model.fleet.workload
    admitted = model.fleet.admitted(coordinator, len(route), requests)
    token_ns = model.step_ns(route, coordinator, admitted) * requests // admitted
    prompts_ns = requests * model.prompt_ns(route, coordinator, workload.prompt_tokens)
    return Times(token_ns + prompts_ns // workload.answer_tokens, token_ns)
