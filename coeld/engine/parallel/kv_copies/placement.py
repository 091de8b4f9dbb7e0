"""Derives from the route table which devices get copies of which shards, and their size."""

from functools import reduce
from operator import or_

from coeld.engine.model.kv_cache.page_format import PageFormat, ShardSet
from coeld.ids import NodeId
from coeld.sizing.lot_sets import LotSet
from coeld.wire.layout import shares
from coeld.wire.routes import RouteTable


def assignments(fmt: PageFormat, table: RouteTable, me: NodeId) -> dict[NodeId, ShardSet]:
    """Return the shards that each device should have. Those that another device computes just as
    this one does are left out: every rank of a group has the rows of an n-gram table."""
    if table.layout is None:
        return {}
    blocks = [*table.layout.primary, *table.upcoming]
    blocks += (block for standby in table.layout.standby for block in standby)
    lots = shares(blocks, table.layout.experts)
    found = {node: fmt.carried_by(lots[node]) for node in lots if node in table.addresses}
    owned = shares(table.layout.primary, table.layout.experts)
    mine = fmt.carried_by(owned.pop(me, 0))
    for node in found.keys() & owned.keys():
        found[node] &= ~(mine & fmt.carried_by(owned[node]))
    return found


class CopySizes:
    """Calculates the bytes that all ranks of one stage send for a full page.

    An answer cannot count them as they are sent, because that may happen after it has ended."""

    def __init__(self, me: NodeId, computing: dict[NodeId, LotSet]) -> None:
        """`computing` has the lots of each rank's blocks."""
        self._me, self._computing = me, computing
        self._inputs: object = None
        self._kv_bytes = self._state_bytes = 0

    def of_page(
        self, fmt: PageFormat, table: RouteTable, fallback: NodeId | None, sealed: ShardSet
    ) -> int:
        """Return the size for a page of which this rank has just `sealed` these shards. All ranks
        keep their checkpoints in the same pages."""
        if (fmt, table, fallback) != self._inputs:
            self._inputs, copies = (fmt, table, fallback), self._copies(fmt, table, fallback)
            self._kv_bytes = sum(fmt.packed_bytes(each & ~fmt.state_shards) for each in copies)
            self._state_bytes = sum(fmt.packed_bytes(each & fmt.state_shards) for each in copies)
        has_kv, has_state = bool(sealed & ~fmt.state_shards), bool(sealed & fmt.state_shards)
        return has_kv * self._kv_bytes + has_state * self._state_bytes

    def _copies(
        self, fmt: PageFormat, table: RouteTable, fallback: NodeId | None
    ) -> list[ShardSet]:
        """Return the shards that each device gets from this stage."""
        computed = {node: fmt.carried_by(lots) for node, lots in self._computing.items()}
        stage = reduce(or_, computed.values())
        return [
            (stage if node == fallback else stage & assigned) & ~computed.get(node, 0)
            for node, assigned in assignments(fmt, table, self._me).items()
        ]
