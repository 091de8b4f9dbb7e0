"""Chooses the chunk in which a pipeline prefills a short prompt. Pure.

A prompt of one chunk passes the stages in turn. In smaller chunks they overlap, but each chunk
costs calls and reads the weights again, which in a large mixture of experts outweighs the overlap.

The roofline model would hide that reading behind the arithmetic, and overrates chunks of 16 tokens
by a factor of 1.7 in the lab. So chunks are compared with both times added.
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from coeld.ids import NodeId
from coeld.sizing.facts import CHUNK_TOKENS, SMALL_CHUNKS
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, fleet_of
from coeld.swarm.snapshot import Swarm
from coeld.wire.layout import Block, Layout, StageBlocks, ranks, stages
from coeld.wire.routes import ChunkSizes, chunk_for

PROMPT_TOKENS: Final = 32, 64, 128, 256, 512, 1024
"""A chunk is chosen for prompts of up to each of these lengths. Longer ones fill any pipeline."""
GAIN_PERCENT: Final = 10
"""A small chunk must be predicted to be this much faster."""


def chunk_sizes(fleet: Fleet, route: Sequence[StageBlocks], coordinator: NodeId) -> ChunkSizes:
    """Return the best chunk for each of PROMPT_TOKENS. Return nothing for a single stage, and for a
    model without small chunks."""
    if len(route) == 1 or not fleet.demand.has_small_chunks:
        return ()
    model, found = CostModel(fleet, roofline=False), []
    for tokens in PROMPT_TOKENS:
        usual_ns = model.prompt_ns(route, coordinator, tokens)
        times = {n: model.prompt_ns(route, coordinator, tokens, chunk=n) for n in SMALL_CHUNKS}
        best = min(times, key=times.__getitem__)
        gains = times[best] * (100 + GAIN_PERCENT) <= usual_ns * 100
        found.append((tokens, best if gains else CHUNK_TOKENS))
    return tuple(found)


def chunk_gain(
    fleet: Fleet, route: Sequence[StageBlocks], coordinator: NodeId, tokens: int
) -> float:
    """Return how many times as fast a prompt is in its chosen chunk as in the usual one."""
    chunk = chunk_for(chunk_sizes(fleet, route, coordinator), tokens)
    prompt_ns = partial(CostModel(fleet, roofline=False).prompt_ns, route, coordinator, tokens)
    return prompt_ns() / prompt_ns(chunk=chunk) if tokens else 1.0


class ChunkChooser:
    """Chooses the chunks of this device's requests, anew if the route or its offers change."""

    def __init__(self) -> None:
        self._blocks: tuple[Block, ...] | None = None
        self._route: Sequence[StageBlocks] = ()
        self._nodes: set[NodeId] = set()
        self._figures: object = None
        self._sizes: ChunkSizes = ()

    def sizes(self, swarm: Swarm, layout: Layout | None, absent: Collection[NodeId]) -> ChunkSizes:
        blocks, me = layout.blocks(absent) if layout else None, swarm.me.origin
        if blocks != self._blocks:
            self._blocks, self._figures, self._sizes = blocks, None, ()
            self._route, self._nodes = stages(blocks or ()), {me, *ranks(blocks or ())}
        if len(self._route) > 1 and self._nodes <= swarm.records.keys():
            offers = [swarm.records[node] for node in self._nodes]
            speeds = [(each.device.kernel_mb_per_s, each.device.row_mb_per_s) for each in offers]
            if (figures := (speeds, swarm.me.device.links)) != self._figures:
                self._figures = figures
                self._sizes = chunk_sizes(fleet_of(swarm.demand, offers), self._route, me)
        return self._sizes
