"""Changes the swarm's key when a device is removed, and decides who gets the new one. Pure.

A removal is one row of the shared table, with a random secret, and the key is the hash of all those
secrets. So one write commits a removal, and devices with the same table have the same key.

Devices with different keys cannot gossip, but can still prove their ids to each other
(coeld.agent.joining.key_exchange). They then exchange one message: a member gets the table, and any
other device learns that it is out.
"""

from collections.abc import Collection, Iterable
from hashlib import sha256

from coeld.ids import NodeId
from coeld.swarm.update.replication import merged, with_rows
from coeld.wire.shared_table import KeyMessage, RemovalRow, SharedTable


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
    """Remove `devices`, and lock out all other members that are not `staying`."""
    keeps = [*staying, *(row.id for row in table.api_keys if not row.revoked)]
    removal = RemovalRow(secret, first_key(table, key), tuple(devices), tuple(sorted(keeps)))
    return with_rows(table, SharedTable(removals=(removal,)))


def message_for(table: SharedTable, peer: NodeId) -> KeyMessage:
    if excluded_by(table):
        return KeyMessage()
    if table.member(peer):
        return KeyMessage(table.access_rows())
    return KeyMessage(kept_by={removal.id: peer in removal.keeps for removal in table.removals})


def after_message(
    table: SharedTable, key: str, secret: str, peer: NodeId, message: KeyMessage
) -> SharedTable:
    """Return the table after a message from `peer`. `secret` is random, and used if the key has to
    change once more."""
    if (sender := table.member(peer)) is None:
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
    if is_ahead and not all(message.kept_by[each] for each in message.kept_by.keys() - known):
        # A key of its own also separates this device from the others that are out.
        alone = RemovalRow(secret, first_key(table, key), (), (), sender.name or peer)
        return with_rows(table, SharedTable(removals=(alone,)))
    return table


def _has_missed(table: SharedTable, other: SharedTable) -> bool:
    return any(removal.devices and removal not in table.removals for removal in other.removals)
