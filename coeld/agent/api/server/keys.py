"""Manages API keys for programs on other machines. A key is shown once, and stored as a hash.

A key has 256 random bits, so its plain SHA-256 gives nothing away, and no guessing helps.
"""

import enum
import hashlib
import hmac
import logging
import secrets
from pathlib import Path
from typing import Final

import msgspec

from coeld import state_files
from coeld.errors import BadRequest, CoeldError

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
    """Stores the keys of one device, by the names that people gave them."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._hashes: dict[str, str] = {}
        try:
            self._hashes = msgspec.json.decode(state_files.read(path), type=dict[str, str])
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as exc:
            log.error("no key opens the API: %s cannot be read (%s). Add new ones.", path, exc)

    @property
    def names(self) -> list[str]:
        return sorted(self._hashes)

    @property
    def managers(self) -> list[str]:
        """Return the names of the keys that may install and remove models."""
        rights = KeyRight.MANAGE_MODELS, KeyRight.OWNER
        return [name for name in self.names if self._hashes[name].startswith(rights)]

    @property
    def owners(self) -> list[str]:
        return [name for name in self.names if self._hashes[name].startswith(KeyRight.OWNER)]

    def add(self, name: str, right: KeyRight = KeyRight.ASK) -> str:
        """Create a key and return it; it cannot be shown again. Raises BadRequest."""
        if not (name.isprintable() and 0 < len(name.strip()) <= NAME_CHARS_MAX):
            text = f"The name of a key has 1 to {NAME_CHARS_MAX} printable characters."
            raise BadRequest(text, "name")
        if name in self._hashes:
            raise BadRequest(
                f"There is a key {name!r}. Remove it first, or take a new name.", "name"
            )
        if len(self._hashes) >= KEYS_MAX:
            raise BadRequest(f"There are {KEYS_MAX} keys. Remove some first.", "name")
        key = PREFIX + secrets.token_urlsafe(32)
        self._save(self._hashes | {name: right + _hash(key)})
        return key

    def remove(self, name: str) -> None:
        """Revoke a key at once. Raises BadRequest."""
        if name not in self._hashes:
            known = ", ".join(self.names) or "none"
            raise BadRequest(f"There is no key {name!r}. Known: {known}.", "name")
        self._save({one: value for one, value in self._hashes.items() if one != name})

    def opens(self, key: str) -> bool:
        """Return whether the key is valid, in a time that reveals nothing about it."""
        return self._holds(_hash(key)) | self.manages(key)

    def manages(self, key: str) -> bool:
        return self._holds(KeyRight.MANAGE_MODELS + _hash(key)) | self.owns(key)

    def owns(self, key: str) -> bool:
        return self._holds(KeyRight.OWNER + _hash(key))

    def _holds(self, given: str) -> bool:
        return sum(hmac.compare_digest(given, kept) for kept in self._hashes.values()) > 0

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
