"""The route table: which devices serve which lot, at which address, in which epoch.

Written by the node (control plane), read by the data path. It is immutable and replaced whole:
a reader takes one reference per attempt at a layer and sees one epoch. The last table keeps
serving when the control plane is gone.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from coeld.common.errors import FrameError
from coeld.common.ids import Lot, ModelHash, NodeId

OWNERS_PER_LOT_MAX = 8
"""In a route table: more copies help nobody."""
LAYERS_MAX = 1024
EXPERTS_PER_LAYER_MAX = 4096
"""Several times what the largest models have."""


Where = TypeVar("Where", NodeId, int)


class Span(NamedTuple, Generic[Where]):
    """Layers first..stop-1 in one go at one device: attention, KV cache, experts."""

    device: Where
    """Its id; in a price list its number."""
    first: int
    stop: int

    @property
    def layers(self) -> range:
        return range(self.first, self.stop)


Route = tuple[Span[NodeId], ...]
"""Layer 0 to the last, without gaps; neighbouring spans are of different devices."""


class Group(NamedTuple):
    """Devices that compute every layer of a span together (coeld.common.shares)."""

    devices: tuple[NodeId, ...]
    """The first one leads."""
    works: tuple[int, ...]
    """How much each does of the work, in any unit."""


@dataclass(frozen=True, slots=True)
class RouteTable:
    """Owners of every lot that somebody serves, nearest first.

    `missing_bytes` is what the alive devices could not take, once the auction is settled: 0 while
    everything is covered or while an owner is still loading. A lot that is in neither state is
    simply absent from `owners`, and the data path waits for the next epoch.
    """

    model: ModelHash
    epoch: int
    owners: Mapping[Lot, tuple[NodeId, ...]]
    addresses: Mapping[NodeId, tuple[str, int]] = field(default_factory=dict)
    """host, port of the data path of every alive device with this model, owner or not: whoever is
    here may call."""
    missing_bytes: int = 0
    route: Route = ()
    """Of the requests that this device decodes; empty: all layers here. A device computes its span
    in step with the owners of what it lacks. Routes differ between devices; epochs do not tell
    them."""
    spans: tuple[Span[NodeId], ...] = ()
    """What devices serve whole to whoever asks."""
    narrow: tuple[int, ...] = ()
    """Layers whose experts are held in fewer bits than they are stored in, at least some, or are
    about to be; ascending."""
    group: Group | None = None
    """With whom this device computes spans that all of them have a part of; None: with as few as
    can be. Devices have groups of their own, like routes."""
    budget_bytes: int = 0
    """Of this device's weights, beyond which it offloads experts; 0: it never does."""
    offloading: bool = False
    """The model exceeds the memory of all devices, so each batch reads experts from disk."""

    def owners_of(self, lot: Lot) -> tuple[NodeId, ...]:
        return self.owners.get(lot, ())

    def to_json(self) -> dict[str, Any]:
        """A plain value: {"model", "epoch", "owners": [[layer, expert, node, …]], …}."""
        value = {each.name: getattr(self, each.name) for each in fields(self)}
        return value | {"owners": [[*lot, *nodes] for lot, nodes in sorted(self.owners.items())]}

    @staticmethod
    def from_json(value: Mapping[str, Any]) -> "RouteTable":
        """The inverse of `to_json`. Raises FrameError on anything malformed."""
        try:
            owners = {(row[0], row[1]): row[2:] for row in value["owners"]}
            return msgspec.convert({**value, "owners": owners}, RouteTable)
        except (KeyError, TypeError, ValueError, IndexError) as exc:
            raise FrameError(f"malformed route table: {exc!r}") from exc
