"""Exchanges the shared table: one device sends its copy, and the other answers with the merged one.

A device calls those that gossip another digest of the table, and the members that are away, which
may have missed a key change. While all members run and agree, nothing is sent.

Each message is one line of JSON, over TLS with certificates from the swarm's first key. Removed
devices have that too, so it grants nothing: it proves the ids of both ends, by which
coeld.swarm.table.key_changes decides. A swarm without a key sends the messages over HTTP.
"""

import asyncio
import contextlib
import hmac
import random
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

import msgspec
from msgspec import structs
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from coeld.agent.joining.state import REQUEST_S, Session, SwarmState, put
from coeld.agent.support.http_client import HttpPeer
from coeld.agent.support.tasks import aligned_delay_s, wait_at_most
from coeld.errors import FetchFailed
from coeld.host.address import parse_ip, resolve
from coeld.host.async_tcp import connect
from coeld.host.tcp import Address
from coeld.ids import NodeId
from coeld.swarm.table.key_changes import after_message, first_key, message_for
from coeld.swarm.table.replication import merged
from coeld.trust import TABLE_EXCHANGE
from coeld.trust.swarm_key import new_key
from coeld.wire.health import DISK_STALL_S
from coeld.wire.records import DeviceRecord
from coeld.wire.shared_table import TABLE_BYTES_MAX, SharedTable, TableMessage

PATH: Final = "/table"
CHECK_S: Final = 1.0
"""Digests are compared this often, and whenever `wake` is called."""
PAUSE_S: Final = 0.2
"""After a round of calls, gossip gets this long to bring the new digests."""
ROUND_CALLS_MAX: Final = 4
AWAY_PAUSE_S_MAX: Final = 60.0
"""Calls to the members that are away are at most this far apart. One that starts calls at once."""


class TableExchange:
    """Lasts for one run of the agent. Serve `answer` and `route`, and start `run`."""

    def __init__(
        self, state: SwarmState, me: NodeId, peer: Callable[[DeviceRecord], HttpPeer]
    ) -> None:
        self._state, self._replica, self._session = state, state.replica, state.opened
        self._me, self._peer = me, peer
        self._woken = asyncio.Event()
        self._farewell: SharedTable | None = None
        self.route = Route(PATH, self._answer_http, methods=["PUT"])

    def wake(self) -> None:
        self._woken.set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            if self._session:
                group.create_task(self._call_absent(self._session), name="absent-members")
            while True:
                self._woken.clear()
                if differing := self._differing():
                    await self.call(random.sample(differing, len(differing))[:ROUND_CALLS_MAX])
                    await asyncio.sleep(PAUSE_S)
                await wait_at_most(self._woken, aligned_delay_s(CHECK_S))

    async def share(self) -> list[str]:
        """Call the running devices now, and name the members that have not saved the table."""
        missed = await self.call(self._differing())
        self._state.present()
        names = {member.id: member.name for member in self._state.roster.away}
        names |= {device.origin: device.name for device in missed}
        return [name or node for node, name in names.items()]

    async def call(
        self, devices: Sequence[DeviceRecord], rekeying: bool = False
    ) -> list[DeviceRecord]:
        """Exchange the table with these devices, and return those that have not saved it."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._call(d, rekeying), name="table") for d in devices]
        return [device for device, task in zip(devices, tasks, strict=True) if not task.result()]

    async def say_farewell(self, devices: Sequence[DeviceRecord], table: SharedTable) -> None:
        """Send a last table after this device has left the swarm."""
        self._farewell = table
        await self.call(devices)

    def _differing(self) -> list[DeviceRecord]:
        return [each for each in self._state.others() if each.table_digest != self._replica.digest]

    async def _call(self, device: DeviceRecord, rekeying: bool) -> bool:
        if self._state.key and not self._session:  # the agent is about to restart with its key
            return False
        peer, node = self._peer(device), device.origin
        with contextlib.suppress(OSError, FetchFailed):
            if self._session is None:
                message = TableMessage(self._table, proof=node)
                return self._take_plain(await put(peer, PATH, message), node)
            async with asyncio.timeout(REQUEST_S) as limit:
                host, port = await peer.address()
                for each in [host] if parse_ip(host) else await resolve(host):
                    with contextlib.suppress(OSError):
                        if not self._table.member(node):  # a new member first has to send its row
                            await self._call_at((each, port), limit=limit)
                        reached, reply = await self._call_at((each, port), rekeying, limit)
                        return reached == node and self._has_key(node, reply) and reply.saved
        return False

    async def _call_absent(self, session: Session) -> None:
        from coeld.agent.joining.search import parsed, survey  # zeroconf takes memory
        from coeld.agent.joining.token_search import Backoff

        async def visit(address: Address) -> None:
            if self._has_key(*await self._call_at(address)):
                session.introduce(address)  # gossip may have given up its link

        state, backoff = self._state, Backoff(AWAY_PAUSE_S_MAX)
        while True:
            await asyncio.sleep(aligned_delay_s(CHECK_S))
            away, port, places = state.roster.away, session.addresses()[0][1], []
            if away:  # one whose address has changed appears in mDNS as a device of another swarm
                places = parsed(state.unused_addresses())
                places += [(host, port) for host in session.foreign_hosts()]
            if backoff.is_due(([member.id for member in away], places)) and places:
                await survey(places, visit, own_port=port)

    # With a key. The private methods raise OSError.

    async def answer(self, sock: socket.socket) -> None:
        """Answer a call on an accepted connection."""
        with contextlib.suppress(OSError):  # devices of other swarms call too
            async with (
                asyncio.timeout(REQUEST_S) as limit,
                self._tls(sock, True) as (node, reader, out),
            ):
                message = self._take(await _read_line(reader), node)
                _extend(limit, DISK_STALL_S)
                await self._replica.save()
                _extend(limit, REQUEST_S)
                self._send(out, message_for(self._table, node, self._has_key(node, message)))
                await reader.read(1)  # the caller closes when it has the reply

    async def _call_at(
        self, address: Address, rekeying: bool = False, limit: asyncio.Timeout | None = None
    ) -> tuple[NodeId, TableMessage]:
        """The handshake shows that the other agent runs. `limit` then allows for its saving."""
        with await connect(address) as sock:
            sock.send(TABLE_EXCHANGE)
            async with self._tls(sock, False) as (node, reader, out):
                self._send(out, structs.replace(message_for(self._table, node), rekeying=rekeying))
                if limit:
                    _extend(limit, DISK_STALL_S + REQUEST_S)
                return node, self._take(await _read_line(reader), node)

    @contextlib.asynccontextmanager
    async def _tls(
        self, sock: socket.socket, is_server: bool
    ) -> AsyncIterator[tuple[NodeId, asyncio.StreamReader, asyncio.Transport]]:
        from coeld.trust.credentials import device_of  # cryptography takes memory

        credentials = self._open_session().credentials
        side = ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT
        tls = credentials.for_table_exchange(first_key(self._table, credentials.key.key), side)
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(TABLE_BYTES_MAX)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await (
            loop.connect_accepted_socket(lambda: protocol, sock.dup(), ssl=tls)
            if is_server
            else loop.create_connection(
                lambda: protocol, sock=sock.dup(), ssl=tls, server_hostname=""
            )
        )
        try:
            if (secured := transport.get_extra_info("ssl_object")) is None:
                raise ConnectionError("it closed the connection")
            yield device_of(secured.getpeercert(True)), reader, transport
        finally:
            transport.abort()

    def _send(self, transport: asyncio.Transport, message: TableMessage) -> None:
        if transport.is_closing():  # uvloop would raise RuntimeError
            raise ConnectionError("it closed the connection")
        proof, saved = self._proof(self._me), self._replica.is_saved
        transport.write(msgspec.json.encode(structs.replace(message, proof=proof, saved=saved)))
        transport.write(b"\n")

    def _take(self, data: bytes, node: NodeId) -> TableMessage:
        message, session = _decoded(data), self._open_session()
        if self._farewell is None:
            key, has_key = session.credentials.key.key, self._has_key(node, message)
            if message.rekeying and has_key:
                session.rekeying()
            self._state.accept(after_message(self._table, key, new_key(), node, message, has_key))
        return message

    @property
    def _table(self) -> SharedTable:
        return self._farewell or self._replica.table

    def _has_key(self, node: NodeId, message: TableMessage) -> bool:
        return hmac.compare_digest(message.proof.encode(), self._proof(node).encode())

    def _proof(self, sender: NodeId) -> str:
        return self._open_session().credentials.key.derive("shared table", sender.encode()).hex()

    def _open_session(self) -> Session:
        if self._session is None or not (self._farewell or self._state.session is self._session):
            raise ConnectionError("this device has left the swarm")
        return self._session

    # Without a key

    async def _answer_http(self, request: Request) -> Response:
        body = bytearray()
        with contextlib.suppress(ClientDisconnect, ConnectionError):
            async for piece in request.stream():
                body += piece
                if len(body) > TABLE_BYTES_MAX:
                    return Response(status_code=413)
            if self._take_plain(bytes(body), self._me):
                return Response(msgspec.json.encode(TableMessage(self._table, proof=self._me)))
        return Response(status_code=409)

    def _take_plain(self, data: bytes, asked: NodeId) -> bool:
        message = _decoded(data)
        if self._session or self._state.key or message.proof != asked or message.table is None:
            return False
        self._state.accept(merged(self._table, message.table.model_rows()))
        return True


def _extend(limit: asyncio.Timeout, left_s: float) -> None:
    if not limit.expired():
        limit.reschedule(asyncio.get_running_loop().time() + left_s)


async def _read_line(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.readline()
    except ValueError as exc:
        raise ConnectionError("its message is too long") from exc


def _decoded(data: bytes) -> TableMessage:
    try:
        return msgspec.json.decode(data, type=TableMessage)
    except (ValueError, RecursionError) as exc:
        raise ConnectionError("it does not answer as coeld does") from exc
