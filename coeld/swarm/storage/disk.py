"""Decides which weights a device's disk must keep, and which to delete when it is full. Pure."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from coeld.ids import Lot
from coeld.sizing.lot_sets import LotSet, members
from coeld.swarm.snapshot import Swarm
from coeld.swarm.storage.table_parts import COPIES, TableCopies, parts_by_disk
from coeld.wire.layout import Layout


class StoredBlob(NamedTuple):
    """Describes a file of weights on this disk; equal experts share one."""

    sha256: str
    bytes: int
    lots: Sequence[Lot]


class Wanted(NamedTuple):
    """Describes what the swarm needs of the model's lots, according to the records."""

    kept: Collection[Lot]
    """This disk is needed for these lots, which are served or about to be."""
    standby: Collection[Lot]
    """It takes these lots over when another device fails."""
    servers: Mapping[Lot, int]
    """It counts the devices with other disks that serve each lot; a missing lot has none."""
    settled: bool = True
    """All holders serve their shares. Until then, copies would take their links and processors."""
    table: TableCopies = TableCopies()

    def copies(self, lots: Iterable[Lot]) -> int:
        """Return how many other disks certainly have the rarest of these lots."""
        return min(self.servers.get(lot, 0) for lot in lots)

    def to_delete(
        self,
        blobs: Iterable[StoredBlob],
        excess_bytes: int,
        table_parts: Mapping[int, StoredBlob] | None = None,
    ) -> list[StoredBlob]:
        """Return blobs to delete, in order, to free `excess_bytes` or as much as is allowed.

        Only blobs that other devices serve may go, because a device never deletes what it serves.
        This device's standby goes after the others. Those with more copies go first, and among
        equals the last. `blobs` come in an order specific to this device, so that small disks keep
        different parts.

        Parts of the n-gram table that remain on two disks go before the experts. Those that remain
        on one go last: that this device can load its share matters more than their second copy.
        """
        able = [blob for blob in blobs if not any(lot in self.kept for lot in blob.lots)]
        able.sort(key=lambda blob: self.copies(blob.lots))
        able.sort(key=lambda blob: not any(lot in self.standby for lot in blob.lots))
        experts = [blob for blob in reversed(able) if self.copies(blob.lots) > 0]
        parts = table_parts or {}
        spare = {at: parts[at] for at in self.table.deletable(parts, COPIES)}
        second = [parts[at] for at in self.table.deletable(parts, 1) if at not in spare]
        chosen: list[StoredBlob] = []
        for blob in *spare.values(), *experts, *second:
            if excess_bytes <= 0:
                break
            chosen.append(blob)
            excess_bytes -= blob.bytes
        return chosen


def wanted(swarm: Swarm, kept: LotSet, layouts: Sequence[Layout]) -> Wanted:
    """Devices at this device's address may share its store: their needs count as its own, and their
    copies do not."""
    others, experts, standby = Counter[Lot](), swarm.demand.experts, 0
    for node, offer in swarm.records.items():
        if offer.device.host != swarm.me.device.host:
            others.update(() if node in swarm.suspects else members(swarm.serving(node), experts))
        elif node != swarm.me.origin:
            kept |= swarm.serving(node)
            for layout in layouts:
                kept |= swarm.shares(layout).get(node, 0) | layout.standby_lots(node)
    for layout in layouts:
        standby |= layout.standby_lots(swarm.me.origin)
    settled = bool(layouts) and not swarm.lacking(layouts[-1], swarm.gone(layouts[-1]))
    host = swarm.me.device.host
    disks = parts_by_disk(o for n, o in swarm.records.items() if n not in swarm.suspects)
    return Wanted(
        {*members(kept, experts)},
        {*members(standby, experts)},
        others,
        settled,
        TableCopies(host, disks),
    )
