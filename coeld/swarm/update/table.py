"""From who serves what to the route table, with an epoch that devices agree on. Pure.

Owners of a lot are the present devices that serve it and hold the same model: this device first
if it is one, then the auction's owner, suspects last. That order is local and may differ between
devices; the *set* of owners may not, once news has spread. Its fingerprint is gossiped with the
epoch, and a device that reaches content which another already announced under a later epoch
takes that epoch over, else it goes one beyond every epoch it knows. So epochs only grow on each
device, and equal content ends under one number without anybody being in charge.

Spans are announced by those who serve them and belong to that content. The way that this device's
own requests take does not.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache, lru_cache
from operator import attrgetter

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, NodeId
from coeld.common.records import COUNTER_MAX, Record
from coeld.common.routes import OWNERS_PER_LOT_MAX, Group, Route, RouteTable, Span

FINGERPRINT_CHARS = 16
"""Hex digits: enough to tell contents apart, short enough for every record."""

Way = tuple[Route, Group | None]
"""Of a device's own requests."""
_Ranges = tuple[tuple[int, int], ...]
_Told = tuple[NodeId, tuple[Lot, ...], _Ranges, _Ranges, str, int]
"""What a record says that a table is made of."""
_told = attrgetter("origin", "serving", "spans", "narrow", "data_host", "data_port")


class Switchover:
    """The table in use; `table` is None until there is a model."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self.table: RouteTable | None = None
        self.fingerprint = ""
        self._resend = False

    @property
    def epoch(self) -> int:
        return self.table.epoch if self.table else 0

    def forget(self) -> None:
        """A new engine knows no table: hand it over again even if nothing changed."""
        self._resend = True

    def update(
        self,
        demand: ModelDemand,
        records: Sequence[Record],
        suspects: Collection[NodeId],
        winners: Mapping[Lot, NodeId],
        missing_bytes: int,
        find_way: Callable[[Sequence[Span[NodeId]]], Way] = lambda _: ((), None),
        budget_bytes: int = 0,
        offloading: bool = False,
    ) -> RouteTable | None:
        """The new table if it differs from the one in use, by content or epoch.

        `records` are those of all present devices; `winners` the owners the auction chose.
        `find_way` finds the route through given spans, and a group that is quicker.
        """
        told = sorted(_told(record) for record in records if record.model == demand.model)
        common, fingerprint = _common(demand, tuple(told), missing_bytes)
        owners = self._ordered(common.owners, suspects, winners)
        epoch = self._agreed(fingerprint, demand, records)
        self.fingerprint = fingerprint
        route, group = find_way(common.spans)
        own = replace(common, budget_bytes=budget_bytes, offloading=offloading)
        return self._swap(replace(own, epoch=epoch, owners=owners, route=route, group=group))

    def agree(self, demand: ModelDemand, records: Sequence[Record]) -> RouteTable | None:
        """The cheaper question when only the epochs of others changed: the table with theirs."""
        if self.table is None:
            return None
        epoch = self._agreed(self.fingerprint, demand, records)
        return None if epoch == self.epoch else self._swap(replace(self.table, epoch=epoch))

    def _swap(self, table: RouteTable) -> RouteTable | None:
        if table == self.table and not self._resend:
            return None
        self.table, self._resend = table, False
        return table

    def _ordered(
        self,
        owners: Mapping[Lot, tuple[NodeId, ...]],
        suspects: Collection[NodeId],
        winners: Mapping[Lot, NodeId],
    ) -> dict[Lot, tuple[NodeId, ...]]:
        """Whom to ask first. Most lots of a layer have the same owners: these are ordered once."""

        @cache
        def ordered(nodes: tuple[NodeId, ...], winner: NodeId | None) -> tuple[NodeId, ...]:
            ranked = sorted((n != self.me, n in suspects, n != winner, n) for n in nodes)
            return tuple(node for *_, node in ranked[:OWNERS_PER_LOT_MAX])

        return {lot: ordered(nodes, winners.get(lot)) for lot, nodes in owners.items()}

    def _agreed(self, fingerprint: str, demand: ModelDemand, records: Sequence[Record]) -> int:
        told = [(r.epoch, r.fingerprint) for r in records if r.model == demand.model]
        same = [epoch for epoch, theirs in told if theirs == fingerprint and epoch > self.epoch]
        if same or fingerprint == self.fingerprint:
            return max(same, default=self.epoch)
        return min(COUNTER_MAX, 1 + max([self.epoch, *(epoch for epoch, _ in told)]))


@lru_cache(maxsize=2)
def _common(
    demand: ModelDemand, told: tuple[_Told, ...], missing_bytes: int
) -> tuple[RouteTable, str]:
    """What is the same at all devices, and its fingerprint: owners are by id, there is no route.

    Every device with the model has an address, owner or not: it may call as a decoder. The last are
    kept: what comes and goes is often told again, and in a simulation by all.
    """
    found: dict[Lot, tuple[NodeId, ...]] = {}
    joined = cache(lambda nodes, node: (*nodes, node))  # most lots have the same as others
    for origin, serving, *_ in told:
        for lot in serving:
            found[lot] = joined(found.get(lot, ()), origin)
    owners = {lot: found[lot] for lot in demand.lots() if lot in found}
    addresses = {origin: (host, port) for origin, *_, host, port in told}
    spans = tuple(sorted(span for record in told for span in _spans(demand, record)))
    narrow = {layer for *_, runs, _host, _port in told for run in runs for layer in range(*run)}
    some = tuple(sorted(layer for layer in narrow if layer < demand.layers))
    content = [
        demand.model,
        [lot + nodes for lot, nodes in owners.items()],
        sorted(addresses.items()),
        missing_bytes,
        spans,
        *([some] if some else []),
    ]
    text = json.dumps(content, separators=(",", ":"))
    fingerprint = hashlib.sha256(text.encode()).hexdigest()[:FINGERPRINT_CHARS]
    return RouteTable(
        demand.model, 0, owners, addresses, missing_bytes, (), spans, some
    ), fingerprint


def _spans(demand: ModelDemand, told: _Told) -> list[Span[NodeId]]:
    """Announced spans of layers that exist, as far as their device serves them whole."""
    origin, serving, spans, *_ = told
    if not spans:
        return []
    served = Counter(lot.layer for lot in serving if lot.expert < demand.experts)
    whole = {layer for layer, lots in served.items() if lots == demand.experts}
    return [
        Span(origin, *span)
        for span in spans
        if span[1] <= demand.layers and whole.issuperset(range(*span))
    ]
