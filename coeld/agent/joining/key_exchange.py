"""Connects devices of one swarm whose keys differ, because one of them has missed a removal.

The connection is TLS with certificates from the swarm's first key. Removed devices have that too,
so it grants nothing: it proves the ids of both ends, by which coeld.swarm.update.key_changes
decides. Each end sends one line of JSON. A device calls the members that are away, so a key change
that a power cut has interrupted completes as soon as they run again.
"""

import asyncio
import contextlib
import socket
import ssl
from typing import Final

import msgspec
from msgspec import structs

from coeld.agent.http_client import HttpPeer
from coeld.agent.joining.search import parsed, survey
from coeld.agent.joining.state import REQUEST_S, Session, SwarmState
from coeld.agent.joining.token_search import Backoff
from coeld.agent.tasks import aligned_delay_s
from coeld.host.address import parse_ip, resolve
from coeld.host.tcp import Address, connect
from coeld.ids import NodeId
from coeld.swarm.update.key_changes import after_message, first_key, message_for
from coeld.trust import KEY_EXCHANGE
from coeld.trust.credentials import device_of
from coeld.trust.swarm_key import new_key
from coeld.wire.shared_table import TABLE_BYTES_MAX, KeyMessage

CHECK_S: Final = 1.0
PAUSE_S_MAX: Final = 60.0
"""Calls to the members that are away are at most this far apart. One that starts calls at once."""


class KeyExchange:
    """Lasts for one session."""

    def __init__(self, state: SwarmState, session: Session) -> None:
        self._state, self._session = state, session
        self._contexts: dict[tuple[str, int], ssl.SSLContext] = {}

    async def run(self) -> None:
        """Call the members that are away, until cancelled."""
        state, backoff = self._state, Backoff(PAUSE_S_MAX)
        while True:
            await asyncio.sleep(aligned_delay_s(CHECK_S))
            away = state.roster.away
            places = self._places() if away else []
            if backoff.is_due(([member.id for member in away], places)) and places:
                await survey(places, self._visit, own_port=self._session.addresses()[0][1])

    async def deliver(self, peer: HttpPeer) -> bool:
        """Call one device, and return whether it has saved this one's key."""
        removals = set(self._state.replica.table.removals)
        with contextlib.suppress(OSError):
            async with asyncio.timeout(REQUEST_S):
                host, port = await peer.address()
                for each in [host] if parse_ip(host) else await resolve(host):
                    with contextlib.suppress(OSError):
                        node, reply = await self._call((each, port))
                        has_key = reply.table is not None and removals <= {*reply.table.removals}
                        return node == peer.node and has_key and reply.saved
        return False

    async def answer(self, sock: socket.socket) -> None:
        """Answer a call on an accepted connection."""
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(TABLE_BYTES_MAX)
        with contextlib.suppress(OSError):  # devices of other swarms call too
            async with asyncio.timeout(REQUEST_S):
                tls = self._tls(ssl.PROTOCOL_TLS_SERVER)
                transport, _ = await loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader),
                    sock.dup(),
                    ssl=tls,
                    ssl_handshake_timeout=REQUEST_S,
                )
                try:
                    node = _peer_of(transport)
                    await self._receive(reader, node)
                    self._send(transport, node)
                    await reader.read(1)  # the caller closes when it has the reply
                finally:
                    transport.abort()

    def _places(self) -> list[Address]:
        """A member whose address has changed appears in mDNS as a device of another swarm."""
        state, port = self._state, self._session.addresses()[0][1]
        named = [address for member in state.roster.away for address in member.addresses]
        named += state.config.swarm.neighbours + (state.key.neighbours if state.key else ())
        running = {address for member in state.roster.present for address in member.addresses}
        known = parsed(address for address in named if address not in running)
        return known + [(host, port) for host in self._session.foreign_hosts()]

    async def _visit(self, address: Address) -> None:
        """Call a device, and resume gossip if it is a member: its link may have been given up."""
        node, reply = await self._call(address)
        if reply.table is not None and self._state.replica.table.member(node):
            self._session.introduce(address)

    async def _call(self, address: Address) -> tuple[NodeId, KeyMessage]:
        """Raises OSError."""
        tls = self._tls(ssl.PROTOCOL_TLS_CLIENT)
        with await connect(address) as sock:
            sock.send(KEY_EXCHANGE)
            reader, writer = await asyncio.open_connection(
                sock=sock.dup(),
                ssl=tls,
                server_hostname="",
                ssl_handshake_timeout=REQUEST_S,
                limit=TABLE_BYTES_MAX,
            )
        try:
            node = _peer_of(writer.transport)
            self._send(writer.transport, node)
            return node, await self._receive(reader, node)
        finally:
            writer.transport.abort()

    def _send(self, transport: asyncio.WriteTransport, node: NodeId) -> None:
        if transport.is_closing():  # uvloop would raise RuntimeError
            raise ConnectionError("it closed the connection")
        self._check_session()
        replica = self._state.replica
        message = structs.replace(message_for(replica.table, node), saved=replica.is_saved)
        transport.write(msgspec.json.encode(message) + b"\n")

    async def _receive(self, reader: asyncio.StreamReader, node: NodeId) -> KeyMessage:
        try:
            message = msgspec.json.decode(await reader.readline(), type=KeyMessage)
        except (ValueError, RecursionError) as exc:
            raise ConnectionError("it does not answer as coeld does") from exc
        state = self._state
        state.accept(after_message(state.replica.table, self._key(), new_key(), node, message))
        return message

    def _check_session(self) -> None:
        """Raises ConnectionError once this device has left the session's swarm."""
        if self._state.session is not self._session:
            raise ConnectionError("this device has left the swarm")

    def _key(self) -> str:
        self._check_session()
        return self._session.credentials.key.key

    def _tls(self, protocol: int) -> ssl.SSLContext:
        wanted = first_key(self._state.replica.table, self._key()), protocol
        if wanted not in self._contexts:
            self._contexts[wanted] = self._session.credentials.for_key_exchange(*wanted)
        return self._contexts[wanted]


def _peer_of(transport: asyncio.BaseTransport) -> NodeId:
    if (tls := transport.get_extra_info("ssl_object")) is None:
        raise ConnectionError("it closed the connection")
    return device_of(tls.getpeercert(True))
