"""Keeps the paths to other devices that the agent has chosen, for all models of an engine.

A connection stays on the path that it was made on. If it then falls silent and the path has been
replaced meanwhile, that is not the peer's fault: the pass is interrupted without blaming anybody,
and the next attempt connects on the new path.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping

from coeld.errors import Interrupted
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.wire.routes import ChosenPath


class Paths:
    """One thread updates it; any may read. Without a key it has only bandwidths."""

    def __init__(self, doubt: Callable[[NodeId], None] = lambda _node: None) -> None:
        self.doubt = doubt
        """Asks the agent to test the path to a device that does not answer."""
        self.mb_per_s: Mapping[NodeId, int] = {}
        self._chosen: Mapping[NodeId, ChosenPath | None] = {}
        self._changed_s: Mapping[NodeId, float] = {}
        self.outdated_s = -math.inf
        """Connections that were begun before this time are not used for new requests."""

    def outdate(self) -> None:
        self.outdated_s = time.monotonic()

    def update(self, chosen: Mapping[NodeId, ChosenPath | None]) -> list[NodeId]:
        """Take the agent's table, and return the devices whose paths have changed."""
        changed = [node for node, path in chosen.items() if path != self._chosen.get(node)]
        kept = {node: at_s for node, at_s in self._changed_s.items() if node in chosen}
        self._chosen = chosen
        self._changed_s = kept | dict.fromkeys(changed, time.monotonic())
        if changed:
            self.outdate()
        return changed

    def address(self, node: NodeId, announced: Address) -> Address:
        path = self._chosen.get(node)
        return path.address if path and path.address else announced

    def check(self, nodes: Iterable[NodeId | None], since_s: float) -> None:
        """Raise Interrupted if the path to one of these devices has changed since then."""
        for node in nodes:
            if node and self._changed_s.get(node, -math.inf) > since_s:
                raise Interrupted(f"the path to {node} has changed")
