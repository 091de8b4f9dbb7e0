"""One new device, let in by a short code that a person reads off one screen and types at another.

SPAKE2 turns the code into a strong key at both ends, and nothing that travels helps to guess it:
who wants to try a code has to ask the inviting device, which counts. The new device proves first
that it knows the code, and gets the swarm's key sealed with what both have made of it. The code's
number is no secret: it tells invitations apart (mDNS).

    new device    "j", {"spake": …}          inviting device    {"spake": …}
                  {"proof": …}                                  {"swarm": …}

One line of JSON each; instead of an answer there may be {"error": …}.
"""

import asyncio
import contextlib
import re
import secrets
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coeld.common.errors import BadRequest, Unavailable
from coeld.common.trust.swarm_key import SwarmKey

JOIN: Final = b"j"
"""The first byte of such a connection."""
VALID_S: Final = 600.0
TRIES_MAX: Final = 3
ANSWER_S: Final = 10.0
"""For each line: a slow processor takes a second for its part."""
LINE_BYTES_MAX: Final = 1 << 16
ERROR_CHARS_MAX: Final = 300
ONCE: Final = bytes(12)
"""The nonce of keys that seal one message."""
WORDS: Final = Path(__file__).with_name("words.txt").read_text().split()


def new_code() -> str:
    """Three words and a number: "maple-otter-river-42"."""
    return "-".join([*(secrets.choice(WORDS) for _ in range(3)), str(10 + secrets.randbelow(90))])


def read_code(text: str) -> str:
    """As it was meant, however it was typed. Raises BadRequest."""
    parts = re.findall(r"[a-z]+|\d+", text.lower())
    shaped = len(parts) == 4 and parts[3].isdigit()
    strange = sorted({*parts[:3]}.difference(WORDS)) if shaped else []
    if strange or not shaped:
        unknown = f" ({', '.join(strange)}?)" if strange else ""
        raise BadRequest(
            f"{text!r} is no code of an invitation{unknown}: it has three words and a number, like "
            '"maple-otter-river-42". `coeld invite` shows one on a device of the swarm.'
        )
    return "-".join(parts)


def number_of(code: str) -> str:
    return code.rpartition("-")[2]


@dataclass(slots=True)
class Invitation:
    """For one device. Over after VALID_S, TRIES_MAX wrong codes, or when it was taken."""

    swarm: SwarmKey
    code: str = field(default_factory=new_code)
    ends_at: float = field(default_factory=lambda: time.monotonic() + VALID_S)
    wrong: int = 0
    taken: str = ""
    """The name of who took it."""
    _end: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def over(self) -> str:
        """Why; empty: it is not."""
        if self.taken:
            return "this invitation was taken by another device"
        if self.wrong >= TRIES_MAX:
            return f"{TRIES_MAX} wrong codes were tried: this invitation is over"
        return "this invitation has expired" if time.monotonic() >= self.ends_at else ""

    def withdraw(self) -> None:
        self.ends_at = time.monotonic()
        self._end.set()

    async def ended(self) -> None:
        """Returns when it is over."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.ends_at - time.monotonic()):
                await self._end.wait()

    async def welcome(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one device that wants to join. Raises OSError, TimeoutError, ValueError."""
        from spake2 import SPAKE2_B

        theirs = await _hear(reader, "spake")
        if self._refuse(writer):
            return
        ours = SPAKE2_B(self.code.encode())
        started = await asyncio.to_thread(ours.start)
        shared = await asyncio.to_thread(_finish, ours, theirs)
        _say(writer, spake=started.hex())
        proof = await _hear(reader, "proof")
        if self._refuse(writer):  # others may have tried meanwhile
            return
        try:
            name = _key(shared, "proof").decrypt(ONCE, proof, None).decode(errors="replace")
        except InvalidTag:
            self.wrong += 1
            if self.over:
                self._end.set()
            left = TRIES_MAX - self.wrong
            _say(writer, error=f"the code is wrong; {left} more tries" if left else self.over)
            return
        self.taken = name or "a device"
        self._end.set()
        sealed = _key(shared, "swarm").encrypt(ONCE, msgspec.json.encode(self.swarm), None)
        _say(writer, swarm=sealed.hex())

    def _refuse(self, writer: asyncio.StreamWriter) -> bool:
        if self.over:
            _say(writer, error=f"{self.over}. Ask for a new one: coeld invite")
        return bool(self.over)


async def accept(host: str, port: int, code: str, name: str) -> SwarmKey:
    """Join through the device at that address; `name` is what people call this one. Raises
    BadRequest when it refuses, OSError and TimeoutError when it cannot be asked."""
    from spake2 import SPAKE2_A

    async with asyncio.timeout(ANSWER_S):
        reader, writer = await asyncio.open_connection(host, port, limit=LINE_BYTES_MAX)
    try:
        ours = SPAKE2_A(code.encode())
        writer.write(JOIN)
        _say(writer, spake=(await asyncio.to_thread(ours.start)).hex())
        shared = await asyncio.to_thread(_finish, ours, await _hear(reader, "spake"))
        _say(writer, proof=_key(shared, "proof").encrypt(ONCE, name.encode(), None).hex())
        sealed = await _hear(reader, "swarm")
        return msgspec.json.decode(_key(shared, "swarm").decrypt(ONCE, sealed, None), type=SwarmKey)
    except (ValueError, InvalidTag) as exc:
        raise Unavailable(f"{host}:{port} does not answer as a device with an invitation") from exc
    finally:
        writer.close()


def _finish(spake: Any, theirs: bytes) -> bytes:
    """What both have made of the code. Raises ValueError."""
    from spake2 import SPAKEError
    from spake2.ed25519_basic import NotOnCurve

    try:
        shared: bytes = spake.finish(theirs)
    except (SPAKEError, NotOnCurve, AssertionError) as exc:
        raise ValueError(f"no message of SPAKE2: {exc!r}") from exc
    return shared


def _key(shared: bytes, purpose: str) -> ChaCha20Poly1305:
    """For one message."""
    return ChaCha20Poly1305(HKDF(SHA256(), 32, None, f"coeld {purpose}".encode()).derive(shared))


def _say(writer: asyncio.StreamWriter, **line: str) -> None:
    writer.write(msgspec.json.encode(line) + b"\n")


async def _hear(reader: asyncio.StreamReader, wanted: str) -> bytes:
    """Raises BadRequest with the other end's reason, ValueError for nonsense, OSError."""
    async with asyncio.timeout(ANSWER_S):
        line = await reader.readline()
    if not line:
        raise ConnectionError("it closed the connection")
    said = msgspec.json.decode(line, type=dict[str, str])
    if error := said.get("error"):
        raise BadRequest("".join(filter(str.isprintable, error))[:ERROR_CHARS_MAX])
    return bytes.fromhex(said.get(wanted, ""))
