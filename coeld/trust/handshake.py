"""Implements the handshake that gives a device the swarm's key, in return for a code or a join
token.

SPAKE2 turns the password into a strong key at both ends, and nothing that travels helps to guess
it. The new device proves first that it knows the password, and then gets the swarm's key encrypted.

    new device    "j", {"spake": …}          member    {"spake": …}
                  {"proof": …}                         {"swarm": …}

Each message is one line of JSON, and any answer may be {"error": …}. The first line also names the
invitation, as "number" of a code or id of a "token". Neither is a secret.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coeld.errors import BadRequest, Unavailable
from coeld.host.async_tcp import open_stream
from coeld.trust import JOIN
from coeld.trust.swarm_key import SwarmKey

ANSWER_S: Final = 10.0
"""Each line may take this long, since a slow processor needs a second for its part."""
LINE_BYTES_MAX: Final = 1 << 22
"""The key comes with the swarm's members, removals and aliases."""
ERROR_CHARS_MAX: Final = 300
NONCE: Final = bytes(12)
"""Each key encrypts one message only."""
NO_INVITATION: Final = "no invitation"
"""The error begins like this if a device lacks the invitation, also in older releases."""

Line = dict[str, str]


class WrongDevice(BadRequest):
    """The device at that address does not have the invitation. No attempt was counted."""


class Channel:
    """Carries the handshake over one connection. Its methods raise OSError (also TimeoutError),
    ValueError for an invalid message, and BadRequest with the other end's refusal."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._shared = b""

    def send(self, **line: str) -> None:
        if self._writer.is_closing():  # uvloop would raise RuntimeError
            raise ConnectionError("it closed the connection")
        self._writer.write(msgspec.json.encode(line) + b"\n")

    async def receive(self) -> Line:
        async with asyncio.timeout(ANSWER_S):
            data = await self._reader.readline()
        if not data:
            raise ConnectionError("it closed the connection")
        line = msgspec.json.decode(data, type=Line)
        if error := line.get("error"):
            kind = WrongDevice if error.startswith(NO_INVITATION) else BadRequest
            raise kind("".join(filter(str.isprintable, error))[:ERROR_CHARS_MAX])
        return line

    async def request_key(self, password: str, message: bytes, **invitation: str) -> SwarmKey:
        """Run the new device's side of the handshake. Only a member that knows `password` can read
        `message`."""
        spake = await asyncio.to_thread(_party, password, is_member=False)
        self.send(spake=(await asyncio.to_thread(spake.start)).hex(), **invitation)
        self._shared = await asyncio.to_thread(_finish, spake, await self.receive())
        self.send(proof=self._cipher("proof").encrypt(NONCE, message, None).hex())
        if (key := await self._receive_encrypted("swarm")) is None:
            raise ValueError("the key is not encrypted with the password")
        return msgspec.json.decode(key, type=SwarmKey)

    async def challenge(self, password: str, first: Line) -> None:
        """Send the member's answer to the `first` line."""
        spake = await asyncio.to_thread(_party, password, is_member=True)
        started = await asyncio.to_thread(spake.start)
        self._shared = await asyncio.to_thread(_finish, spake, first)
        self.send(spake=started.hex())

    async def receive_proof(self) -> bytes | None:
        """Return the new device's message, or None if its password is wrong."""
        return await self._receive_encrypted("proof")

    def send_key(self, key: SwarmKey) -> None:
        self.send(swarm=self._cipher("swarm").encrypt(NONCE, msgspec.json.encode(key), None).hex())

    async def _receive_encrypted(self, field: str) -> bytes | None:
        data = bytes.fromhex((await self.receive()).get(field, ""))
        with contextlib.suppress(InvalidTag):
            return self._cipher(field).decrypt(NONCE, data, None)
        return None

    def _cipher(self, purpose: str) -> ChaCha20Poly1305:
        assert self._shared
        derivation = HKDF(SHA256(), 32, None, f"coeld {purpose}".encode())
        return ChaCha20Poly1305(derivation.derive(self._shared))


@contextlib.asynccontextmanager
async def connected(host: str, port: int) -> AsyncIterator[Channel]:
    """Open a channel to a member. Inside the block, an invalid message raises Unavailable."""
    try:
        async with asyncio.timeout(ANSWER_S):
            reader, writer = await open_stream((host, port), LINE_BYTES_MAX)
        with contextlib.closing(writer):
            if not writer.is_closing():
                writer.write(JOIN)
            yield Channel(reader, writer)
    except ValueError as exc:
        raise Unavailable(f"{host}:{port} does not answer as a device with an invitation") from exc


def _party(password: str, is_member: bool) -> Any:
    from spake2 import SPAKE2_A, SPAKE2_B

    return (SPAKE2_B if is_member else SPAKE2_A)(password.encode())


def _finish(spake: Any, theirs: Line) -> bytes:
    """Return the secret that both ends derive from the password. Raises ValueError."""
    from spake2 import SPAKEError
    from spake2.ed25519_basic import NotOnCurve

    try:
        shared: bytes = spake.finish(bytes.fromhex(theirs.get("spake", "")))
    except (SPAKEError, NotOnCurve, AssertionError) as exc:
        raise ValueError(f"no message of SPAKE2: {exc!r}") from exc
    return shared
