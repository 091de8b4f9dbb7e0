"""Changes the swarm's key when a device is removed, and decides who gets the new one. Pure.

A removal is one row of the shared table, with a random secret, and the key is the hash of all those
secrets. So one write commits a removal, and devices with the same table have the same key.

Devices with different keys cannot gossip, but can still prove their ids to each other
(coeld.agent.joining.table_exchange). They then exchange one message: a member gets the table, and
any other device learns that it is out.
"""

from collections.abc import Collection, Iterable
from hashlib import sha256

from msgspec import structs

from coeld.ids import NodeId
from coeld.swarm.table.replication import merged, with_revoked, with_rows
from coeld.wire.shared_table import RemovalRow, SharedTable, TableMessage


def current_key(table: SharedTable, key: str) -> str:
    """Return the swarm's key. Here and below, `key` is the one that this device has had so far."""
    secrets = " ".join(removal.secret for removal in table.removals)
    return sha256(f"coeld key {secrets}".encode()).hexdigest() if secrets else key


def first_key(table: SharedTable, key: str) -> str:
    return table.removals[0].first_key if table.removals else key


def excluded_by(table: SharedTable) -> str:
    """Name the member from which this device has learnt that it is out, or return ""."""
    return max((removal.excluded_by for removal in table.removals), default="")


def with_removal(
    table: SharedTable, key: str, secret: str, devices: Iterable[str], staying: Collection[NodeId]
) -> SharedTable:
    """Remove `devices`, and lock out all other members that are not `staying`. Owner keys end,
    because they can invite a device."""
    table = with_revoked(table, {row.id for row in table.api_keys if row.is_owner})
    # A local key ends only when its device sees the revoked row.
    keeps = [*staying, *(row.id for row in table.api_keys if row.is_local or not row.revoked)]
    removal = RemovalRow(secret, first_key(table, key), tuple(devices), tuple(sorted(keeps)))
    locked_out = tuple(
        structs.replace(row, left=True, locked_out=True)
        for row in table.members
        if (row.locked_out or not row.left) and row.id not in (*staying, *removal.devices)
    )
    return with_rows(table, SharedTable(members=locked_out, removals=(removal,)))


def with_saved_copy(
    table: SharedTable, key: str, copy: SharedTable, copy_key: str
) -> SharedTable | None:
    """Merge a table that an earlier release or a backup may have replaced with the copy that this
    device saved last. Return None if the copy belongs to a membership that has ended."""
    if key == copy_key:
        return with_rows(copy, table)
    has_rejoined = excluded_by(copy) and not {*table.removals} <= {*copy.removals}
    if has_rejoined or first_key(table, key) != first_key(copy, copy_key):
        return None
    return merged(copy, table)


def message_for(table: SharedTable, peer: NodeId, has_key: bool = False) -> TableMessage:
    """`has_key`, here and below: the peer has proved the current key, as a new member does."""
    if excluded_by(table):
        return TableMessage()
    if has_key or table.member(peer):
        return TableMessage(table)
    return TableMessage(kept_by={removal.id: peer in removal.keeps for removal in table.removals})


def after_message(
    table: SharedTable,
    key: str,
    secret: str,
    peer: NodeId,
    message: TableMessage,
    has_key: bool = False,
) -> SharedTable:
    """Return the table after a message from `peer`. `secret` is random, and used if the key has to
    change once more."""
    if (sender := table.member(peer)) is None and not has_key:
        return table
    if (theirs := message.table) is not None:
        both = merged(table, theirs)
        if _has_missed(table, theirs) and _has_missed(theirs, table):
            # Each of the removed devices may know the other removal's secret.
            staying = [row.id for row in both.members if not row.left]
            return with_removal(both, key, secret, (), staying)
        return both
    known = {removal.id for removal in table.removals}
    is_ahead = known < message.kept_by.keys()
    is_kept = all(message.kept_by[each] for each in message.kept_by.keys() - known)
    if sender and is_ahead and not is_kept:
        # A key of its own also separates this device from the others that are out.
        alone = RemovalRow(secret, first_key(table, key), (), (), sender.name or peer)
        return with_rows(table, SharedTable(removals=(alone,)))
    return table


def _has_missed(table: SharedTable, other: SharedTable) -> bool:
    return any(removal.devices and removal not in table.removals for removal in other.removals)
