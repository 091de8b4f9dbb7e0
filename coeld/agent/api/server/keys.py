"""Manages API keys for programs on other machines. A key is shown once, and stored as a hash.

A key has 256 random bits, so its plain SHA-256 gives nothing away, and no guessing helps.

A key that is made in an encrypted swarm is a row of the shared table, and works on every member.
Any other key is local: it works on this device only, also after that has joined a swarm, but every
member can list and revoke it. coeld.agent.shared_state.replica stores both kinds.
"""

import enum
import hashlib
import hmac
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

from coeld.agent.shared_state.replica import Replica
from coeld.errors import BadRequest, CoeldError
from coeld.swarm.table.key_changes import excluded_by
from coeld.swarm.table.replication import valid_keys, with_rows
from coeld.wire.shared_table import ApiKeyRow, SharedTable, local_key_row

KEYS_MAX: Final = 1000
NAME_CHARS_MAX: Final = 64
PREFIX: Final = "coeld-"
"""The prefix shows what a key is for, wherever it turns up."""
LOCKED_OUT: Final = (
    "This device was removed from its swarm, or was away when another one was, so it accepts none "
    "of the swarm's API keys. Ask another device. `coeld status` here says how to join again."
)


class KeyRight(enum.StrEnum):
    """Says what a key may do, beyond the rights above it. The value precedes the stored hash."""

    ASK = ""
    MANAGE_MODELS = "manage-models:"
    """It may install and remove models."""
    OWNER = "owner:"
    """It may invite devices, and make keys with the right ASK."""


class Keys:
    """Manages the keys that this device accepts, by the names that people gave them."""

    def __init__(self, replica: Replica, share: Callable[[], Awaitable[list[str]]]) -> None:
        """`share` sends the table to the members, and names those that it has not reached."""
        self._replica = replica
        self._share = share

    @property
    def names(self) -> list[str]:
        return self._names_with(KeyRight.ASK)

    @property
    def local(self) -> list[str]:
        """Return the names of the keys that the other members of the swarm do not accept."""
        return sorted(self._replica.local_keys) if self._replica.key else []

    @property
    def elsewhere(self) -> list[tuple[str, str]]:
        """Return the name and the device of each key that only another member accepts."""
        table, own = self._replica.table, {row.id for row in self._local_rows()}
        rows = (row for row in valid_keys(table) if row.id not in own)
        return [(row.name, m.name or m.id) for row in rows if (m := table.member(row.device))]

    @property
    def lockout(self) -> str:
        """Explain why this device has lost the swarm's keys, or return ""."""
        return LOCKED_OUT if excluded_by(self._replica.table) else ""

    @property
    def managers(self) -> list[str]:
        """Return the names of the keys that may install and remove models."""
        return self._names_with(KeyRight.MANAGE_MODELS, KeyRight.OWNER)

    @property
    def owners(self) -> list[str]:
        return self._names_with(KeyRight.OWNER)

    async def add(self, name: str, right: KeyRight = KeyRight.ASK) -> str:
        """Create a key and return it; it cannot be shown again. Raises BadRequest."""
        if not (name.isprintable() and 0 < len(name.strip()) <= NAME_CHARS_MAX):
            text = f"The name of a key has 1 to {NAME_CHARS_MAX} printable characters."
            raise BadRequest(text, "name")
        key = PREFIX + secrets.token_urlsafe(32)
        row = ApiKeyRow(name, right + _hash(key))
        with _saving():
            is_shared = await self._replica.change(lambda draft: Keys(draft, self._share)._add(row))
        if is_shared:
            await self._share()
        return key

    async def remove(self, name: str) -> list[str]:
        """Revoke all keys of that name at once: devices that were apart may each have made one.
        Return the members that still accept it. Raises CoeldError."""
        with _saving():
            await self._replica.change(lambda draft: Keys(draft, self._share)._revoke(name))
        return await self._share() if self._replica.key else []

    def opens(self, key: str) -> bool:
        """Return whether the key is valid, in a time that reveals nothing about it."""
        return self._holds(_hash(key)) | self.manages(key)

    def manages(self, key: str) -> bool:
        return self._holds(KeyRight.MANAGE_MODELS + _hash(key)) | self.owns(key)

    def owns(self, key: str) -> bool:
        return self._holds(KeyRight.OWNER + _hash(key))

    def tenant_of(self, key: str) -> int:
        """Return `GenerationRequest.tenant` for a valid key."""
        digest = _hash(key)
        for name, stored in self._replica.local_keys.items():
            if stored.endswith(digest):
                return _tenant(local_key_row(name, stored).hash)
        return _tenant(digest)

    @property
    def tenants(self) -> frozenset[int]:
        """Return the tenants of all keys that any member accepts, and that of keyless requests."""
        rows = *self._local_rows(), *valid_keys(self._replica.table)
        return frozenset((0, *(_tenant(row.hash) for row in rows)))

    def _add(self, row: ApiKeyRow) -> bool:
        """Save a key, and return whether it is the swarm's. Raises BadRequest, OSError."""
        if row.name in self.names:
            raise BadRequest(
                f"There is a key {row.name!r}. Remove it first, or take a new name.", "name"
            )
        if len(self.names) >= KEYS_MAX:
            raise BadRequest(f"There are {KEYS_MAX} keys. Remove some first.", "name")
        replica = self._replica
        if replica.key is None or self.lockout:
            replica.add_local_key(row.name, row.hash)
            return False
        replica.commit(with_rows(replica.table, SharedTable(api_keys=(row,))))
        return True

    def _revoke(self, name: str) -> None:
        """Raises BadRequest, OSError."""
        rows = [*self._local_rows(), *valid_keys(self._replica.table)]
        if not any(row.name == name for row in rows):
            known = ", ".join(sorted({row.name for row in rows})) or "none"
            raise BadRequest(f"There is no key {name!r}. Known: {known}.", "name")
        rows += self._replica.table.api_keys  # it has the local keys of devices that are locked out
        self._replica.revoke(row for row in rows if row.name == name)

    def _holds(self, given: str) -> bool:
        return sum(hmac.compare_digest(given, kept) for _, kept in self._valid()) > 0

    def _valid(self) -> list[tuple[str, str]]:
        """Return the name and the stored hash of each key."""
        shared = (
            (row.name, row.hash) for row in valid_keys(self._replica.table) if not row.is_local
        )
        return [*self._replica.local_keys.items(), *shared]

    def _names_with(self, *rights: KeyRight) -> list[str]:
        return sorted({name for name, stored in self._valid() if stored.startswith(rights)})

    def _local_rows(self) -> list[ApiKeyRow]:
        return [local_key_row(*each) for each in self._replica.local_keys.items()]


@contextmanager
def _saving() -> Iterator[None]:
    try:
        yield
    except OSError as exc:
        raise CoeldError(
            f"the keys cannot be written to the state directory: {exc.strerror}. Check its disk, "
            "or run this on another member."
        ) from exc


def _tenant(row_hash: str) -> int:
    """Derive 62 bits from the hash in a key's row, so that every member knows whose pages it saves.
    Nobody can choose a key, so two of them practically never agree."""
    return int(row_hash.rpartition(":")[2], 16) >> 193 | 1


def _hash(key: str) -> str:
    return hashlib.sha256(key.encode("utf-8", "surrogateescape")).hexdigest()
