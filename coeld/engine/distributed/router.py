"""Chooses the stages of this device's requests: the layout, with standby blocks for devices that
failed.

Failover is this local switch. It follows the first failed call, and waits for no verdict, gossip or
auction: the agent's next route table only confirms it.
"""

import math
import time
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from coeld.engine.batch import SOURCES_MAX
from coeld.engine.distributed.board import RouteBoard
from coeld.engine.model.experts import ExpertSet
from coeld.errors import Diverged, PeerError, Regroup
from coeld.ids import NodeId
from coeld.wire.layout import Layout, StageBlocks, alone, ranks, stages
from coeld.wire.routes import RouteTable

FAILED_S: Final = 5.0
"""A device is avoided this long after a failed call, which is longer than it takes to be declared
dead."""
EXCLUDED_S: Final = 60.0
"""A rank is avoided this long if it holds up its group, or computes other results."""
SECOND_CHANCE_S: Final = 0.5
"""An avoided device is tried again after this time if its standby cannot serve."""
HANDOVER_S: Final = 1.0
"""After a planned switch, the previous route's devices are asked for KV pages for this long."""


class Route(NamedTuple):
    stages: tuple[StageBlocks, ...]
    requantized: tuple[int, ...] = ()
    generation: int = 0
    """This is the layout's generation."""
    offloading: bool = False
    until_s: float = math.inf
    """At this time an avoided device may be used again."""


class Avoided(NamedTuple):
    since_s: float
    until_s: float
    why: str
    diverged: bool = False
    """Its results were wrong, so nothing readmits it early."""


class Router:
    """One thread changes it; any may read."""

    def __init__(self, me: NodeId, board: RouteBoard, experts: ExpertSet) -> None:
        self._me, self._board, self._experts = me, board, experts
        self._avoided: dict[NodeId, Avoided] = {}
        self._previous: set[NodeId] = set()
        self._handover_until_s = 0.0

    @property
    def avoided(self) -> dict[NodeId, str]:
        """Return the devices that this one leaves out for now, and why."""
        now_s = time.monotonic()
        return {node: each.why for node, each in self._avoided.items() if now_s < each.until_s}

    def route(self) -> Route:
        """Where a standby cannot replace a device, this device answers alone if it holds the whole
        model. Otherwise that device is tried."""
        table, held = self._board.table, self._experts.held
        own = alone(self._me, *held.shape)
        if table is None or (layout := table.layout) is None:
            layers, experts = held.shape
            requantized = (n for n in range(layers) if held.requantized >> n * experts & 1)
            return Route(own, tuple(requantized))
        gone, avoided = layout.devices - {self._me, *table.addresses}, {*self.avoided}
        choices = gone | table.absent | avoided, gone | avoided, gone | table.absent, gone
        ends_s = (each.until_s for node, each in self._avoided.items() if node in avoided)
        known = layout.requantized, layout.generation, layout.offloading
        until_s = min(ends_s, default=math.inf)
        stranded = layout.blocks(choices[0]) is None
        if (self._me in layout.replicas or stranded) and self._can_answer_alone(layout):
            return Route(own, *known, until_s)
        blocks = next(filter(None, map(layout.blocks, choices)), layout.primary)
        return Route(stages(blocks), *known, until_s)

    def fallback(self) -> NodeId | None:
        """Return this device if it would answer alone after more failures than standbys cover."""
        layout = table.layout if (table := self._board.table) else None
        return self._me if layout and self._can_answer_alone(layout) else None

    def is_reachable(self, route: Route) -> bool:
        """Return whether all devices of a route still have the model open."""
        present = {self._me, *(table.addresses if (table := self._board.table) else ())}
        return all(present.issuperset(ranks(stage)) for stage in route.stages)

    def is_losing_device(self, route: Route) -> bool:
        """Return whether the route table has replaced a device of this route by its standby."""
        absent = table.absent if (table := self._board.table) else frozenset()
        return any(absent.intersection(ranks(stage)) for stage in route.stages)

    def sources(self) -> tuple[NodeId, ...]:
        """Return the devices that ranks may ask for KV pages, those of the layout first."""
        table = self._board.table
        if table is None or (layout := table.layout) is None:
            return ()
        handing_over = self._previous if time.monotonic() < self._handover_until_s else set()
        present = table.addresses.keys() - (table.absent - handing_over) - self.avoided.keys()
        return tuple(sorted(present, key=lambda n: (n not in layout.devices, n))[:SOURCES_MAX])

    def leave(self, route: Route) -> None:
        """Note a planned switch. A device that is stopping may not have copied its last page."""
        self._previous = {node for stage in route.stages for node in ranks(stage)}
        self._handover_until_s = time.monotonic() + HANDOVER_S

    def follow(self, table: RouteTable) -> None:
        """From now on the agent decides when an absent device is used again."""
        self._keep(lambda node, _avoided: node not in table.absent)

    def exclude(self, error: Diverged) -> bool:
        """Exclude the rank that computed a wrong result. Return False if the error names none, or
        this device, which would still compute the embeddings and the LM head."""
        if error.node is None or error.node == self._me:
            return False
        now_s = time.monotonic()
        excluded = Avoided(now_s, now_s + EXCLUDED_S, str(error), diverged=True)
        self._avoided = self._avoided | {error.node: excluded}
        return True

    def check(self, route: Route) -> None:
        """Raises Diverged if the route needs an excluded rank."""
        for node, each in self._diverged().items():
            if any(node in ranks(stage) for stage in route.stages):
                raise Diverged(f"{each.why}, and no other device can replace it")

    def failed(self, error: PeerError, silent: Iterable[NodeId] = ()) -> None:
        """Avoid the device that failed, and those that fell `silent` with it, as in a partition. An
        error without a device is usually a refusal: some holder is still loading."""
        now_s = time.monotonic()
        if error.node is None:
            self._keep(lambda _node, avoided: now_s < avoided.since_s + SECOND_CHANCE_S)
        else:
            until_s = now_s + (EXCLUDED_S if isinstance(error, Regroup) else FAILED_S)
            others = dict.fromkeys(silent, Avoided(now_s, now_s + FAILED_S, "it is silent"))
            failed = {error.node: Avoided(now_s, until_s, str(error))}
            self._avoided = self._avoided | others | failed | self._diverged()

    def _can_answer_alone(self, layout: Layout) -> bool:
        held = self._experts.held
        complete = len(held.whole) == held.shape[0] and not held.cold
        return complete and held.requantized == layout.requantized_lots

    def _keep(self, wanted: Callable[[NodeId, Avoided], bool]) -> None:
        kept = {node: each for node, each in self._avoided.items() if wanted(node, each)}
        self._avoided = kept | self._diverged()

    def _diverged(self) -> dict[NodeId, Avoided]:
        current = self.avoided
        return {n: each for n, each in self._avoided.items() if each.diverged and n in current}
