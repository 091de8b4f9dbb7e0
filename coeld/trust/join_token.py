"""Defines join tokens: the text that a new device is given.

A token is a random secret with its expiry, and perhaps addresses of the swarm. It says nothing
about the swarm's key. Its public id and the password of the join handshake are both hashes of the
whole token, so a token with an edited expiry is another token, which no swarm knows.
"""

import base64
import secrets
import zlib
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Annotated, BinaryIO, Final

import msgspec
from msgspec import Meta, Struct

from coeld.errors import BadRequest
from coeld.settings.text_files import decoded
from coeld.wire.shared_table import TOKENS_MAX, TokenRecord, UnixTime

PREFIX: Final = "coeld-join-"
FORMAT: Final = "1"
VALID_S: Final = 24 * 3600
VALID_S_MAX: Final = 365 * 24 * 3600
ADDRESSES_MAX: Final = 6
CHARS_MAX: Final = 4096


class Token(Struct, frozen=True, array_like=True):
    """Holds what a new device is given."""

    secret: Annotated[bytes, Meta(min_length=16, max_length=16)]
    created_at: UnixTime
    expires_at: UnixTime
    founds: bool
    """It was made outside any swarm, so a device that finds none founds one."""
    addresses: Annotated[tuple[str, ...], Meta(max_length=ADDRESSES_MAX)] = ()
    """Lists members as "host:port", for networks without multicast."""

    @property
    def id(self) -> str:
        return self._hash(b"id")[:12]

    @property
    def record(self) -> TokenRecord:
        password = self._hash(b"password")[:32]
        return TokenRecord(self.id, self.created_at, self.expires_at, "valid", password)

    @property
    def text(self) -> str:
        """Encode the token in letters, digits and hyphens, so that it needs no quoting anywhere."""
        data = msgspec.msgpack.encode(self)
        encoded = base64.b32encode(data + _checksum(data)).decode()
        return f"{PREFIX}{FORMAT}{encoded.rstrip('=').lower()}"

    def _hash(self, purpose: bytes) -> str:
        return sha256(b"coeld token %s %s" % (purpose, msgspec.msgpack.encode(self))).hexdigest()

    def __repr__(self) -> str:
        return f"Token({self.id})"


def new_token(now: float, valid_s: int, founds: bool, addresses: Iterable[str] = ()) -> Token:
    """Raises BadRequest."""
    if not 1 <= valid_s <= VALID_S_MAX:
        raise BadRequest("a token can be valid for one second to 365 days.")
    first = tuple(dict.fromkeys(addresses))[:ADDRESSES_MAX]
    return Token(secrets.token_bytes(16), int(now), int(now) + valid_s, founds, first)


def parse(text: str, source: str) -> Token:
    """Whitespace is ignored. Raises BadRequest, which names `source` and never quotes `text`."""
    text = "".join(text.lower().split())
    if not text.startswith(PREFIX):
        raise BadRequest(
            f"{source} holds no join token. A token begins with {PREFIX!r}, and `coeld invite "
            "--token` prints one."
        )
    version, encoded = text[len(PREFIX) : len(PREFIX) + 1], text[len(PREFIX) + 1 :]
    if version.isdigit() and version > FORMAT:
        raise BadRequest(f"the join token in {source} is from a newer coeld. Update this one.")
    try:
        data = base64.b32decode(encoded.upper() + "=" * (-len(encoded) % 8))
        if version == FORMAT and data[-4:] == _checksum(data[:-4]):
            return msgspec.msgpack.decode(data[:-4], type=Token)
    except ValueError:
        pass
    raise BadRequest(f"the join token in {source} is incomplete or mistyped. Copy it again.")


def read_file(path: str) -> Token:
    """Raises BadRequest."""
    if looks_like_token(path):
        raise BadRequest("a join token was given in place of the name of a file that holds it.")
    try:
        with Path(path).open("rb") as file:
            return read_from(file, path)
    except OSError as exc:
        raise BadRequest(f"the token file {path} cannot be read: {exc.strerror}.") from exc


def read_from(file: BinaryIO, source: str) -> Token:
    """Reads a token in any Unicode encoding. Raises BadRequest and OSError."""
    return parse(decoded(file.read(4 * CHARS_MAX), errors="replace"), source)


def looks_like_token(text: str) -> bool:
    """Return whether `text` must stay out of messages, because it is or contains a token."""
    return PREFIX + FORMAT in text.lower()


def check_room(records: Iterable[TokenRecord], token: Token) -> None:
    """Raises BadRequest if no record has expired that could make room: to drop a revoked one
    early would let a member that missed the revocation bring the token back."""
    if sum(record.expires_at > token.created_at for record in records) >= TOKENS_MAX:
        raise BadRequest(
            f"this swarm has {TOKENS_MAX} tokens that have not reached their expiry, which is the "
            "limit. Reuse one, as it admits any number of devices, or run `coeld invite`."
        )


def _checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4)
