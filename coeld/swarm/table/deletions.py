"""Deletes a model on all members, including those that are away. Pure.

A deletion writes a row of the shared table for each member, which that member marks as done once
its copy is gone. Until then the swarm ignores that copy. A device that joins later has no row, and
neither has a model that is installed again, so both stay.
"""

from collections.abc import Collection, Iterable

from msgspec import structs

from coeld.ids import NodeId
from coeld.swarm.table.replication import with_rows
from coeld.wire.demand import COUNTER_MAX, Installed
from coeld.wire.shared_table import DeletionRow, SharedTable

Pending = frozenset[tuple[str, str, str]]
"""This holds the ids of the rows that are not done."""


def with_deletion(table: SharedTable, model: Installed, devices: Iterable[NodeId]) -> SharedTable:
    """Order the devices to delete this version of a model, and those that it has replaced."""
    count = max((row.count for row in table.deletions if row.name == model.name), default=0) + 1
    rows = tuple(
        DeletionRow(device, model.name, version, min(count, COUNTER_MAX))
        for device in devices
        for version in (model.release.model, *model.replaces)
    )
    return with_rows(table, SharedTable(deletions=rows))


def with_done(table: SharedTable, me: NodeId, held: Collection[Installed]) -> SharedTable:
    """Mark this device's rows as done, except for the models that it still has stored or open."""
    remaining = {(me, model.name, model.release.model) for model in held}
    rows = tuple(
        structs.replace(row, done=True)
        for row in table.deletions
        if row.device == me and not row.done and row.id not in remaining
    )
    return with_rows(table, SharedTable(deletions=rows)) if rows else table


def pending_deletions(table: SharedTable) -> Pending:
    return frozenset(row.id for row in table.deletions if not row.done)


def is_deleted(pending: Pending, device: NodeId, model: Installed) -> bool:
    return (device, model.name, model.release.model) in pending
