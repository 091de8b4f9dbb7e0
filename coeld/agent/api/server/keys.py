"""Manages API keys for programs on other machines. A key is shown once, and stored as a hash.

A key has 256 random bits, so its plain SHA-256 gives nothing away, and no guessing helps.

A key that is made in an encrypted swarm is a row of the shared table, and works on every member.
Any other key is in `keys.json`, and works on this device only, also after it has joined a swarm.
"""

import enum
import hashlib
import hmac
import logging
import secrets
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

from coeld import state_files
from coeld.agent.replica import Replica
from coeld.errors import BadRequest, CoeldError
from coeld.swarm.update.key_changes import excluded_by
from coeld.swarm.update.replication import with_rows
from coeld.wire.shared_table import ApiKeyRow, SharedTable

KEYS_MAX: Final = 1000
NAME_CHARS_MAX: Final = 64
PREFIX: Final = "coeld-"
"""The prefix shows what a key is for, wherever it turns up."""

log = logging.getLogger(__name__)


class KeyRight(enum.StrEnum):
    """Says what a key may do, beyond the rights above it. The value precedes the stored hash."""

    ASK = ""
    MANAGE_MODELS = "manage-models:"
    """It may install and remove models."""
    OWNER = "owner:"
    """It may invite devices, and make keys with the right ASK."""


class Keys:
    """Stores the keys that this device accepts, by the names that people gave them."""

    def __init__(
        self, path: Path, replica: Replica, share: Callable[[], Awaitable[list[str]]]
    ) -> None:
        """`share` sends the table to the members, and names those that it has not reached."""
        self._path = path
        self._replica = replica
        self._share = share
        self._hashes: dict[str, str] = {}
        try:
            parse = msgspec.json.Decoder(dict[str, str]).decode
            self._hashes = parse(state_files.read(path, parse))
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as exc:
            log.error("only the swarm's API keys are accepted: %s cannot be read (%s).", path, exc)

    @property
    def names(self) -> list[str]:
        return self._names_with(KeyRight.ASK)

    @property
    def local(self) -> list[str]:
        """Return the names of the keys that the other members of the swarm do not accept."""
        return sorted(self._hashes) if self._replica.key else []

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
        if name in self.names:
            raise BadRequest(
                f"There is a key {name!r}. Remove it first, or take a new name.", "name"
            )
        if len(self.names) >= KEYS_MAX:
            raise BadRequest(f"There are {KEYS_MAX} keys. Remove some first.", "name")
        key = PREFIX + secrets.token_urlsafe(32)
        if self._replica.key and not excluded_by(self._replica.table):
            await self._publish([ApiKeyRow(name, right + _hash(key))])
        else:
            self._save(self._hashes | {name: right + _hash(key)})
        return key

    async def remove(self, name: str) -> list[str]:
        """Revoke all keys of that name at once: devices that were apart may each have made one.
        Return the members that still accept it. Raises CoeldError."""
        if name not in self.names:
            known = ", ".join(self.names) or "none"
            raise BadRequest(f"There is no key {name!r}. Known: {known}.", "name")
        if name in self._hashes:
            self._save({one: value for one, value in self._hashes.items() if one != name})
        rows = [row for row in self._replica.table.api_keys if row.name == name and not row.revoked]
        if not rows:
            return []
        return await self._publish(ApiKeyRow(name, row.hash, revoked=True) for row in rows)

    def opens(self, key: str) -> bool:
        """Return whether the key is valid, in a time that reveals nothing about it."""
        return self._holds(_hash(key)) | self.manages(key)

    def manages(self, key: str) -> bool:
        return self._holds(KeyRight.MANAGE_MODELS + _hash(key)) | self.owns(key)

    def owns(self, key: str) -> bool:
        return self._holds(KeyRight.OWNER + _hash(key))

    def _holds(self, given: str) -> bool:
        return sum(hmac.compare_digest(given, kept) for _, kept in self._valid()) > 0

    def _valid(self) -> list[tuple[str, str]]:
        """Return the name and the stored hash of each key."""
        shared = ((row.name, row.hash) for row in self._replica.table.api_keys if not row.revoked)
        return [*self._hashes.items(), *shared]

    def _names_with(self, *rights: KeyRight) -> list[str]:
        return sorted({name for name, stored in self._valid() if stored.startswith(rights)})

    async def _publish(self, rows: Iterable[ApiKeyRow]) -> list[str]:
        """Raises CoeldError."""
        try:
            self._replica.commit(with_rows(self._replica.table, SharedTable(api_keys=tuple(rows))))
        except OSError as exc:
            raise CoeldError(
                f"the keys cannot be written to {self._path.parent}: {exc.strerror}. Run this on "
                "another member."
            ) from exc
        return await self._share()

    def _save(self, hashes: dict[str, str]) -> None:
        """Write the hashes to disk, and only then use them. Raises CoeldError."""
        try:
            state_files.write(self._path, msgspec.json.encode(hashes))
        except OSError as exc:
            raise CoeldError(
                f"the keys cannot be written to {self._path}: {exc.strerror}."
            ) from exc
        self._hashes = hashes


def _hash(key: str) -> str:
    return hashlib.sha256(key.encode("utf-8", "surrogateescape")).hexdigest()
