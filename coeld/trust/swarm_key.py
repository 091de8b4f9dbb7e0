"""Stores the key of a swarm: 32 random bytes that all its devices have, and nobody else.

Everything that protects the swarm is derived from it (HKDF): the authority that signs certificates
(`credentials.py`) and what control messages are sealed with (`sealing.py`). So to have it is to be
a member, and a new key shuts out who does not get it. It lies in the state directory, readable by
this user alone, with what else a device has to know to find the others.
"""

import secrets
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, structs

from coeld import state_files
from coeld.errors import StartError
from coeld.host.versioned import read_versioned
from coeld.settings.kinds import Name
from coeld.trust.join_token import Token
from coeld.wire.demand import Aliases, ModelName
from coeld.wire.shared_table import (
    TOKENS_MAX,
    ApiKeyRow,
    MemberRow,
    RemovalRow,
    SharedTable,
    TokenRecord,
)

FILE: Final = "swarm.json"
VERSION: Final = 1
NEIGHBOURS_MAX: Final = 16
Text = Annotated[str, Meta(max_length=2048)]


class SwarmKey(Struct, frozen=True):
    """Holds the contents of `swarm.json`, which is also what a new device gets."""

    name: Name
    key: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    neighbours: Annotated[tuple[Text, ...], Meta(max_length=NEIGHBOURS_MAX)] = ()
    """Lists devices to start from where mDNS does not reach, as "host:port"."""
    brokers: Annotated[tuple[Text, ...], Meta(max_length=NEIGHBOURS_MAX)] = ()
    """These apply to a device that configures none (coeld.settings.network)."""
    brokers_only: bool = True
    """If it is false, such a device keeps its embedded broker whatever its own settings say."""
    version: int = VERSION
    tokens: Annotated[tuple[TokenRecord, ...], Meta(max_length=TOKENS_MAX)] = ()
    founded_by: Text = ""
    """Holds the id of the token with which a device founded this swarm, if one did."""
    rank: Text = ""
    """When one token has founded two swarms, the one with the larger rank joins the other."""
    members: tuple[MemberRow, ...] = ()
    api_keys: tuple[ApiKeyRow, ...] = ()
    removals: tuple[RemovalRow, ...] = ()
    """Version 0.1.0 drops these three fields, so coeld.agent.shared_state.replica keeps a copy."""
    aliases: Aliases = ()
    """A new device gets these with the key, and saves them in its store."""
    used_names: tuple[tuple[ModelName, Text], ...] = ()
    """A new device also gets the names of the swarm's models (coeld.swarm.models.conflicts). It
    keeps them until it has met all members, because it may admit another device before that."""

    @property
    def table(self) -> SharedTable:
        """Return the rows of the shared table that are stored with the key."""
        return SharedTable(self.members, self.tokens, self.api_keys, self.removals)

    def with_table(self, table: SharedTable) -> "SwarmKey":
        return structs.replace(
            self,
            members=table.members,
            tokens=table.tokens,
            api_keys=table.api_keys,
            removals=table.removals,
        )

    def token(self, token_id: str) -> TokenRecord | None:
        return next((record for record in self.tokens if record.id == token_id), None)

    def with_neighbours(self, first: Iterable[str]) -> "SwarmKey":
        neighbours = tuple(dict.fromkeys((*first, *self.neighbours)))
        return structs.replace(self, neighbours=neighbours[:NEIGHBOURS_MAX])

    def derive(self, purpose: str, salt: bytes = b"") -> bytes:
        """Derive 32 bytes for that purpose alone."""
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        return HKDF(SHA256(), 32, salt, f"coeld {purpose}".encode()).derive(bytes.fromhex(self.key))

    @property
    def label(self) -> str:
        """Return the swarm's name on the network, which differs for two homes that are both
        "home"."""
        return f"{self.name}-{sha256(self.derive('label')).hexdigest()[:8]}"


def new_key() -> str:
    return secrets.token_hex(32)


def founded(name: str, token: Token, now: float) -> SwarmKey:
    """Return a new swarm with a random key. Older swarms rank first, so that a latecomer yields; a
    clock that is before the token's creation has not been set, and ranks last."""
    age = f"{int(now):011d}" if now >= token.created_at else "9" * 11
    rank = f"{age}-{secrets.token_hex(8)}"
    return SwarmKey(name, new_key(), tokens=(token.record,), founded_by=token.id, rank=rank)


def read(state_dir: Path) -> SwarmKey | None:
    """Return the key, or None if this device is in no encrypted swarm. Raises StartError if the
    file is unreadable, because going on without it would mean unencrypted traffic."""
    state_files.retire_outdated_spares(state_dir)
    path = state_dir / FILE
    try:
        return read_versioned(path, SwarmKey, VERSION)
    except FileNotFoundError:
        return None
    except state_files.LostFile as exc:
        raise StartError(f"the swarm's key, {path}, is missing. {exc.advice}") from exc
    except (OSError, UnicodeDecodeError, msgspec.DecodeError) as exc:
        raise StartError(
            f"the swarm's key in {path} cannot be read: {exc}. Correct the file; or delete it and "
            "join again (`coeld invite` on another device, `coeld join` here)."
        ) from exc


def write(state_dir: Path, key: SwarmKey) -> None:
    """Raises OSError."""
    state_files.write(state_dir / FILE, msgspec.json.encode(key))


def forget(state_dir: Path) -> None:
    """Raises OSError."""
    for path in (state_dir / FILE, state_dir / "swarm.pem"):
        state_files.remove(path)
