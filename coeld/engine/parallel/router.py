"""Chooses the stages of this device's requests: the layout, with standby blocks for devices that
failed.

Failover is this local switch. It follows the first failed call, and waits for no verdict, gossip or
auction: the agent's next route table only confirms it.
"""

from typing import Final, NamedTuple

from coeld.engine.model.batch import SOURCES_MAX
from coeld.engine.model.experts import ExpertSet
from coeld.engine.parallel.transport.board import RouteBoard
from coeld.errors import CacheFull, Diverged, Excluded, PeerError, PeerRefused
from coeld.ids import NodeId
from coeld.wire.health import Condition, HealthTable
from coeld.wire.layout import Layout, StageBlocks, alone, ranks, stages
from coeld.wire.routes import RouteTable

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


class Router:
    """One thread changes it; any may read."""

    def __init__(self, health: HealthTable, board: RouteBoard, experts: ExpertSet) -> None:
        self._me, self._health, self._board, self._experts = health.me, health, board, experts
        self._previous: set[NodeId] = set()
        self._handover_until_s = 0.0
        self.needed: frozenset[NodeId] = frozenset()
        """These slow holders are used all the same, because the KV cache was full without them."""
        self.is_testing = False
        """A request tests this device, so the route includes it."""
        self.suspect: NodeId | None = None
        """This device has returned NaN, and is left out to see whether its standby does too."""
        self.left_out: NodeId | None = None
        """A drill leaves this device out, although nothing is wrong with it."""

    @property
    def avoided(self) -> dict[NodeId, str]:
        """Return the devices that this one leaves out for now, and why."""
        suspected = {self.suspect: "it has returned NaN"} if self.suspect else {}
        return suspected | self._health.excluded_ranks()

    def own_wrong_result(self) -> str:
        """Return why this device may coordinate nothing but its test, or "". Even without a share
        it would compute the embeddings and the LM head."""
        return self._health.having(Condition.WRONG).get(self._me, "")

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
        avoided |= {self.left_out} if self.left_out else set()
        absent = table.absent - (table.slow & self.needed)
        if self.is_testing:
            avoided, absent = avoided - {self._me}, absent - {self._me} | self._relieved(layout)
        choices = gone | absent | avoided, gone | avoided, gone | absent, gone
        known = layout.requantized, layout.generation, layout.offloading
        stranded = layout.blocks(choices[0]) is None
        is_replica = table.is_burst_replica or self._me in layout.replicas
        if (is_replica or stranded) and self._can_answer_alone(layout):
            return Route(own, *known)
        blocks = next(filter(None, map(layout.blocks, choices)), layout.primary)
        return Route(stages(blocks), *known)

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
        handing_over = self._previous if self._health.clock() < self._handover_until_s else set()
        away = table.absent - table.slow - handing_over
        present = table.addresses.keys() - away - {*self.avoided, self.left_out}
        return tuple(sorted(present, key=lambda n: (n not in layout.devices, n))[:SOURCES_MAX])

    def leave(self, route: Route) -> None:
        """Note a planned switch. A device that is stopping may not have copied its last page."""
        self._previous = {node for stage in route.stages for node in ranks(stage)}
        self._handover_until_s = self._health.clock() + HANDOVER_S

    def follow(self, table: RouteTable) -> None:
        """From now on the agent decides when an absent device is used again."""
        self.needed &= table.slow
        for node in table.absent - table.slow:
            self._health.clear(node, Condition.FAILED)

    def exclude(self, error: Diverged) -> bool:
        """Exclude the rank that computed a wrong result. Return False if the error names none, or
        this device."""
        if error.node is not None:
            self._health.note(error.node, Condition.WRONG, str(error))
        return error.node not in (None, self._me)

    def check(self, route: Route) -> None:
        """Raises Excluded if the route needs another device that computes wrong results."""
        for node, why in self._health.having(Condition.WRONG).items():
            if node != self._me and any(node in ranks(stage) for stage in route.stages):
                raise Excluded(
                    f"device {node} is excluded ({why}), and no other device can replace it"
                )

    def waits_for_hung(self) -> bool:
        """Return whether the layout has a device whose engine will soon go on, or be killed. Its
        standby may have no room for its share."""
        hung, table = self._health.having(Condition.HUNG).keys() - {self._me}, self._board.table
        return bool(table and table.layout and hung & table.layout.devices - table.absent)

    def failed(self, error: PeerError) -> None:
        """Avoid the device that failed. An error without a device is usually a refusal: some
        standby is still loading, so the devices that it replaces get another chance."""
        health = self._health
        if isinstance(error, CacheFull) and (table := self._board.table):
            self.needed = table.slow
        if type(error) is PeerRefused:  # no standby can check its NaN
            self.suspect = None
        if error.node is None:
            for row in health.findings():
                if health.clock() >= row.at_s + SECOND_CHANCE_S:
                    health.clear(row.node, Condition.FAILED)
        else:
            health.failed(error.node, str(error))

    def _relieved(self, layout: Layout) -> set[NodeId]:
        """Return a holder in whose place this device is tested, if it is only a standby."""
        for node in () if self._me in layout.holders else sorted(layout.holders):
            lots = layout.standby_lots(self._me, [node])
            if lots and not lots & ~self._experts.held.bits:
                return {node}
        return set()

    def _can_answer_alone(self, layout: Layout) -> bool:
        held = self._experts.held
        complete = len(held.whole) == held.shape[0] and not held.cold
        return complete and held.requantized == layout.requantized_lots
