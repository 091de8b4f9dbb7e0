"""Exchanges greetings over TLS, to prove which device is at the other end of a path.

An address proves nothing, since 172.17.0.1 is on every machine with Docker. A greeting also tells
both ends each other's addresses.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Struct

from coeld.diagnosis.advice import OTHER_KEY, REFUSED
from coeld.host.address import AdapterKind
from coeld.ids import NodeId
from coeld.trust.credentials import device_of
from coeld.wire.demand import Counter
from coeld.wire.records import Addresses, Name

GREETING_S: Final = 5.0
GREETING_BYTES_MAX: Final = 1 << 14


class Greeting(Struct, frozen=True):
    """Introduces a device, as one line of JSON in each direction."""

    name: Name = ""
    addresses: Addresses = ()
    incarnation: Counter = 0
    switches: Counter = 0
    """Counts how often the sender has changed its path to the receiver."""
    adapter: Name = ""
    """The reply names the adapter on which the connection arrived."""
    kind: AdapterKind = AdapterKind.CABLE
    reaches_you: bool = True
    """The reply says whether its sender has a path that works in the other direction."""


async def exchange_greetings(
    sock: socket.socket, tls: ssl.SSLContext, node: NodeId, greeting: Greeting
) -> Greeting:
    """Prove that `node` is at the other end, and exchange greetings. Raises OSError."""
    async with asyncio.timeout(GREETING_S):
        reader, writer = await asyncio.open_connection(
            sock=sock.dup(),
            ssl=tls,
            server_hostname="",
            ssl_handshake_timeout=GREETING_S,  # uvloop keeps a cancelled one's 330 KB for so long
            limit=GREETING_BYTES_MAX,
        )
        try:
            if _sender(writer) != node:
                raise ConnectionError("another device answers there")
            writer.write(msgspec.json.encode(greeting) + b"\n")
            return await _read(reader)
        finally:
            writer.transport.abort()


def greeting_protocol(
    reply: Callable[[NodeId, Greeting, asyncio.StreamWriter], Greeting],
) -> asyncio.Protocol:
    """Return the protocol that answers one greeting on an accepted TLS connection."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with contextlib.suppress(OSError):
                async with asyncio.timeout(GREETING_S):
                    node = _sender(writer)
                    ours = reply(node, await _read(reader), writer)
                    writer.write(msgspec.json.encode(ours) + b"\n")
                    await reader.read(1)  # the caller closes when it has the reply
        finally:
            writer.transport.abort()

    return asyncio.StreamReaderProtocol(asyncio.StreamReader(GREETING_BYTES_MAX), answer)


def describe(error: OSError) -> str:
    """Say in a few words why a probe failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return OTHER_KEY
    if isinstance(error, ssl.SSLError):
        return "another program answers there"
    if isinstance(error, ConnectionRefusedError):
        return REFUSED
    return error.strerror.lower() if error.strerror else str(error) or "no answer"


def _sender(writer: asyncio.StreamWriter) -> NodeId:
    return device_of(writer.get_extra_info("ssl_object").getpeercert(True))


async def _read(reader: asyncio.StreamReader) -> Greeting:
    try:
        return msgspec.json.decode(await reader.readuntil(), type=Greeting)
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, msgspec.DecodeError) as exc:
        raise ConnectionError("it does not answer as coeld does") from exc
