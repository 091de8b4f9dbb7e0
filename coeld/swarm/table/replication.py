"""Merges copies of the shared table, and writes its rows of members. Pure.

The table is a state-based CRDT: `merged` is commutative, associative and idempotent, and uses no
clock. A deleted row stays as a tombstone that outranks it. Each device gossips the digest of its
copy, and exchanges whole copies with devices whose digest differs.

A copy that has missed a removal may have been written by the removed device. So a merge takes from
it only the members and API keys that the removal keeps, and no valid token.
"""

from collections.abc import Container, Iterable
from hashlib import sha256
from typing import TypeVar

import msgspec
from msgspec import structs

from coeld.ids import NodeId
from coeld.swarm.table import aliases
from coeld.wire.demand import COUNTER_MAX
from coeld.wire.shared_table import (
    TOKEN_STATES,
    TOKENS_MAX,
    ApiKeyRow,
    DeletionRow,
    MemberRow,
    RemovalRow,
    SharedTable,
    TokenRecord,
)

Row = TypeVar("Row", MemberRow, ApiKeyRow, DeletionRow)


def merged(one: SharedTable, other: SharedTable) -> SharedTable:
    removals = {*one.removals, *other.removals}
    one = _after(removals, one)
    other = _after(removals, other)
    return SharedTable(
        members=_greatest(one.members + other.members),
        tokens=_latest_tokens(one.tokens + other.tokens),
        api_keys=_greatest(one.api_keys + other.api_keys),
        removals=tuple(sorted(removals)),
        aliases=aliases.merged(one.aliases, other.aliases),
        deletions=_greatest(one.deletions + other.deletions),
    )


def with_rows(table: SharedTable, rows: SharedTable) -> SharedTable:
    """Add rows that this device writes now, which is after all removals in `table`."""
    return merged(table, structs.replace(rows, removals=table.removals + rows.removals))


def digest(table: SharedTable) -> str:
    return sha256(msgspec.json.encode(table)).hexdigest()[:16]


def with_member(table: SharedTable, me: MemberRow, running: Container[NodeId]) -> SharedTable:
    """List this device as a member, in place of its earlier installations on the same machine."""
    rows = [
        _superseded(row)
        for row in table.members
        if me.machine and row.machine == me.machine and row.id != me.id and row.id not in running
    ]
    version = next((row.version for row in table.members if row.id == me.id), 0)
    if table.member(me.id) != structs.replace(me, version=version):
        rows.append(structs.replace(me, version=min(version + 1, COUNTER_MAX)))
    return with_rows(table, SharedTable(members=tuple(rows))) if rows else table


def without_member(table: SharedTable, node: NodeId) -> SharedTable:
    """Note that a device leaves. It is listed again if it joins again."""
    rows = tuple(structs.replace(row, left=True) for row in table.members if row.id == node)
    return with_rows(table, SharedTable(members=rows))


def valid_keys(table: SharedTable) -> list[ApiKeyRow]:
    """Return the API keys that work on any member."""
    rows = (row for row in table.api_keys if not row.revoked)
    return [row for row in rows if not row.is_local or table.member(row.device)]


def revoked_ids(table: SharedTable) -> set[str]:
    tokens = {record.id for record in table.tokens if record.state == "revoked"}
    return tokens.union(row.id for row in table.api_keys if row.revoked)


def with_revoked(table: SharedTable, ids: Container[str]) -> SharedTable:
    """Revoke the API keys and tokens that have these ids."""
    tokens = tuple(record.ended("revoked") for record in table.tokens if record.id in ids)
    keys = tuple(structs.replace(row, revoked=True) for row in table.api_keys if row.id in ids)
    return with_rows(table, SharedTable(tokens=tokens, api_keys=keys))


def _superseded(row: MemberRow) -> MemberRow:
    version = min(row.version + 1, COUNTER_MAX) if row.locked_out else row.version
    return structs.replace(row, version=version, left=True, locked_out=False)


def _after(removals: set[RemovalRow], table: SharedTable) -> SharedTable:
    """Apply the removals that a table has missed."""
    missed = removals.difference(table.removals)
    if not missed:
        return table
    kept = set.intersection(*(set(removal.keeps) for removal in missed))
    return structs.replace(
        table,
        members=tuple(row for row in table.members if row.id in kept),
        tokens=tuple(record.ended("revoked") for record in table.tokens),
        api_keys=tuple(row for row in table.api_keys if row.id in kept),
    )


def _greatest(rows: Iterable[Row]) -> tuple[Row, ...]:
    return tuple({row.id: row for row in sorted(rows)}.values())


def _latest_tokens(records: Iterable[TokenRecord]) -> tuple[TokenRecord, ...]:
    by_id = {r.id: r for r in sorted(records, key=lambda r: (TOKEN_STATES.index(r.state), r))}
    return tuple(sorted(by_id.values(), key=lambda r: (r.expires_at, r.id))[-TOKENS_MAX:])
