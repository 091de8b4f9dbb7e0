"""Defines the shared table: what the owner has decided for the whole swarm.

Every device has a full copy, and coeld.swarm.table.replication merges copies. Members, tokens, API
keys and removals exist only in an encrypted swarm. Rows travel and are stored as JSON.

The fields are frozen, including those of aliases and their defaults. An older release would drop a
new field, so the digests would never agree. New shared data needs its own table and digest.
"""

from hashlib import sha256
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, structs

from coeld.wire.demand import Alias, Counter, Model, ModelName
from coeld.wire.records import Fingerprint, Name, Node

TABLE_BYTES_MAX: Final = 8 << 20
"""This bounds a message that carries a table."""
TOKENS_MAX: Final = 32
"""A swarm keeps the records of this many tokens: those that expire last."""
TOKEN_STATES: Final = ("valid", "revoked", "expired")
"""A token's state only moves to the right."""

TokenState = Literal["valid", "revoked", "expired"]
UNIX_TIME_END: Final = 10**11
UnixTime = Annotated[int, Meta(ge=0, lt=UNIX_TIME_END)]
Hex256 = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class MemberRow(Struct, frozen=True, order=True):
    """Lists a device as a member. That device raises `version`, or its new installation."""

    id: Node
    version: Counter = 0
    left: bool = False
    name: Name = ""
    machine: Fingerprint = ""
    """This stays the same when the device is reinstalled. It is empty for unknown hardware."""
    locked_out: bool = False
    """It has `left` only because it was away during a removal, and is expected to join again."""


class TokenRecord(Struct, frozen=True, array_like=True, order=True):
    """Holds what members store in order to admit devices with a join token."""

    id: Annotated[str, Meta(pattern=r"\A[0-9a-f]{12}\Z")]
    created_at: UnixTime
    expires_at: UnixTime
    state: TokenState
    password: Annotated[str, Meta(pattern=r"\A(?:[0-9a-f]{32})?\Z")]
    """The password is empty once the token is no longer valid."""

    def ended(self, state: TokenState) -> "TokenRecord":
        """Return the record in that state, unless it has ended already."""
        return structs.replace(self, state=state, password="") if self.state == "valid" else self

    def __repr__(self) -> str:
        return f"TokenRecord({self.id}, {self.state})"


class ApiKeyRow(Struct, frozen=True, order=True):
    name: str
    hash: Annotated[str, Meta(pattern=r"\A(?:[a-z-]{1,32}:)?[0-9a-f]{64}\Z")]
    """This is the key's right, if it has one, and its SHA-256."""
    revoked: bool = False
    device: Name = ""
    """This is the id of the device on which a local key works."""

    @property
    def is_local(self) -> bool:
        return self.hash.startswith(("local:", "local-owner:"))

    @property
    def is_owner(self) -> bool:
        return self.hash.startswith(("owner:", "local-owner:"))

    @property
    def id(self) -> str:
        return sha256(f"{self.hash} {self.name}".encode()).hexdigest()[:32]


def local_key_row(name: str, stored_hash: str, device: str = "") -> ApiKeyRow:
    """Describe a key that works on one device, so that all can list and revoke it. The row itself
    matches no key."""
    kind = "local-owner" if stored_hash.startswith("owner:") else "local"
    return ApiKeyRow(name, f"{kind}:{sha256(stored_hash.encode()).hexdigest()}", device=device)


class RemovalRow(Struct, frozen=True, order=True):
    """Records one change of the swarm's key; see coeld.swarm.table.key_changes."""

    secret: Hex256
    first_key: Hex256
    """The swarm had this key before all removals."""
    devices: tuple[str, ...]
    """The owner has removed these devices."""
    keeps: tuple[str, ...]
    """The members and API keys with these ids stay valid. All others from before the removal end,
    including those that its author did not know."""
    excluded_by: Name = ""
    """If it is set, this device itself is out, and has learnt that from the member of this name."""

    @property
    def id(self) -> str:
        """Identify the removal without giving away its secret."""
        return sha256(f"coeld removal {self.secret}".encode()).hexdigest()

    def __repr__(self) -> str:
        return f"RemovalRow({self.id[:8]}, {self.devices})"


class DeletionRow(Struct, frozen=True, order=True):
    """Orders one device to delete one version of a model."""

    device: Node
    name: ModelName
    model: Model
    count: Counter = 1
    """It rises when the model has been installed again, and is deleted again."""
    done: bool = False

    @property
    def id(self) -> tuple[str, str, str]:
        return self.device, self.name, self.model


class SharedTable(Struct, frozen=True, omit_defaults=True):
    """Holds the rows, sorted. Of two rows with one id, the greater one holds."""

    members: tuple[MemberRow, ...] = ()
    tokens: tuple[TokenRecord, ...] = ()
    api_keys: tuple[ApiKeyRow, ...] = ()
    removals: tuple[RemovalRow, ...] = ()
    aliases: tuple[Alias, ...] = ()
    deletions: tuple[DeletionRow, ...] = ()

    def member(self, node: str) -> MemberRow | None:
        """Return the row of a device that is a member now."""
        return next((row for row in self.members if row.id == node and not row.left), None)

    def model_rows(self) -> "SharedTable":
        """Return the part that needs no swarm key."""
        return SharedTable(aliases=self.aliases, deletions=self.deletions)


class TableMessage(Struct, frozen=True):
    """Goes to a device that may have another version of the swarm's key."""

    table: SharedTable | None = None
    """Only a member gets the table, and with it the key."""
    kept_by: dict[Hex256, bool] = {}
    """Any other device learns the id of each removal, and whether that has kept it."""
    saved: bool = True
    """The sender has its table and key on disk."""
    proof: str = ""
    """This proves the sender's key, and is useless to a device with another id. Without a key it is
    the id of the device that is asked, which a web page cannot know."""
    rekeying: bool = False
    """The sender is about to change the key, so links will break for a moment."""
