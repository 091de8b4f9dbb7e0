"""Carries the owner's order to unload a model to all devices that are present. Pure.

The device that was asked lists the order in its record for a while, and every other follows it
once. Nothing is stored: a device that starts later opens its default model as usual.
"""

from collections.abc import Sequence
from typing import Final

from coeld.ids import NodeId
from coeld.wire.demand import MODELS_MAX, Unload
from coeld.wire.records import DeviceRecord

NEVER: Final = float("inf")
LISTED_S: Final = 10.0
"""An order is listed this long, which is longer than a device may be silent and stay present."""


class UnloadOrders:
    def __init__(self) -> None:
        self._given = 0
        self._listed_until: dict[Unload, float] = {}
        self._followed: set[tuple[NodeId, int, Unload]] = set()
        """These are the orders in the others' records, with their senders and incarnations."""

    @property
    def advertised(self) -> tuple[Unload, ...]:
        return tuple(self._listed_until)[-MODELS_MAX:]

    @property
    def due(self) -> float:
        """Return when `step` must be called to end a listing."""
        return min(self._listed_until.values(), default=NEVER)

    def give(self, name: str, now: float) -> None:
        self.withdraw(name)
        self._given += 1
        self._listed_until[Unload(name, self._given)] = now + LISTED_S

    def withdraw(self, name: str) -> None:
        self._listed_until = {k: at for k, at in self._listed_until.items() if k.name != name}

    def step(self, others: Sequence[DeviceRecord], now: float) -> list[str]:
        """Return the models that other devices have ordered to unload since the last call."""
        self._listed_until = {order: at for order, at in self._listed_until.items() if now < at}
        orders = {(r.origin, r.incarnation, order) for r in others for order in r.unloads}
        fresh, self._followed = orders - self._followed, orders
        return sorted(order.name for _, _, order in fresh)
