"""Exchanges the shared table with the devices that gossip another digest of it.

One request carries the whole table, and its answer carries the merged one. At rest nothing is sent.
"""

import asyncio
import hmac
import random
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec import Struct
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from coeld.agent.http_client import HttpPeer
from coeld.agent.joining.state import SwarmState, put
from coeld.agent.tasks import aligned_delay_s, wait_at_most
from coeld.errors import FetchFailed
from coeld.ids import NodeId
from coeld.swarm.update.replication import merged
from coeld.wire.records import DeviceRecord
from coeld.wire.shared_table import TABLE_BYTES_MAX, SharedTable

PATH: Final = "/table"
CHECK_S: Final = 1.0
"""Digests are compared this often, and whenever `wake` is called."""
PAUSE_S: Final = 0.2
"""After a round of exchanges, gossip gets this long to bring the new digests."""
REQUESTS_MAX: Final = 4
"""Only so many requests run at a time, since each has a buffer of 1 MB."""


class TableMessage(Struct):
    """Forms the body of PUT /table, and of its answer."""

    proof: str
    """This proves the current key, because a connection can outlive the key that opened it. Without
    a key it is the id of the device that is asked, which a web page cannot know."""
    table: SharedTable
    rekeying: bool = False
    """The sender is about to change the key, so links will break for a moment."""


class Replicator:
    """Lasts for one run of the agent. Serve `route` to the other devices, and start `run`."""

    def __init__(
        self, state: SwarmState, me: NodeId, peer: Callable[[DeviceRecord], HttpPeer]
    ) -> None:
        self._state, self._me, self._peer = state, me, peer
        self._is_encrypted = state.key is not None
        self._requests = asyncio.Semaphore(REQUESTS_MAX)
        self._woken = asyncio.Event()
        self.route = Route(PATH, self._answer, methods=["PUT"])

    def wake(self) -> None:
        self._woken.set()

    async def run(self) -> None:
        replica = self._state.replica
        while True:
            self._woken.clear()
            if not replica.is_saved:
                replica.accept(replica.table)
            if differing := self._differing():
                await self._exchange_all(random.sample(differing, len(differing))[:REQUESTS_MAX])
                await asyncio.sleep(PAUSE_S)
            await wait_at_most(self._woken, aligned_delay_s(CHECK_S))

    async def share(self) -> list[str]:
        """Exchange the table with all running devices now. Return the names of the members that
        were not reached, including those that are away."""
        missed = await self._exchange_all(self._differing())
        self._state.present()
        names = {member.id: member.name for member in self._state.roster.away}
        names |= {device.origin: device.name for device in missed}
        return [name or node for node, name in names.items()]

    async def prepare_key_change(self, staying: Sequence[DeviceRecord]) -> None:
        """Collect these members' latest rows, and have them expect broken links."""
        await self._exchange_all(staying, rekeying=True)

    def proof(self, asked: NodeId) -> str:
        """Return "" while the agent is about to restart in another swarm."""
        if not self._is_encrypted:
            return "" if self._state.key else asked
        session = self._state.session
        return session.credentials.key.derive("shared table").hex() if session else ""

    def _differing(self) -> list[DeviceRecord]:
        digest = self._state.replica.digest
        return [device for device in self._state.others() if device.table_digest != digest]

    async def _exchange_all(
        self, devices: Sequence[DeviceRecord], rekeying: bool = False
    ) -> list[DeviceRecord]:
        """Return the devices that were not reached."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._exchange(d, rekeying), name="table") for d in devices]
        return [device for device, task in zip(devices, tasks, strict=True) if not task.result()]

    async def _exchange(self, device: DeviceRecord, rekeying: bool) -> bool:
        async with self._requests:
            if not (proof := self.proof(device.origin)):
                return False
            message = TableMessage(proof, self._state.replica.table, rekeying)
            try:
                return self._merge(await put(self._peer(device), PATH, message), device.origin)
            except (OSError, FetchFailed):
                return False

    async def _answer(self, request: Request) -> Response:
        body = bytearray()
        try:
            async for piece in request.stream():
                body += piece
                if len(body) > TABLE_BYTES_MAX:
                    return Response(status_code=413)
        except ClientDisconnect:
            return Response(status_code=400)
        proof = self.proof(self._me)
        if not self._merge(bytes(body), self._me) or proof != self.proof(self._me):
            return Response(status_code=409)
        return Response(msgspec.json.encode(TableMessage(proof, self._state.replica.table)))

    def _merge(self, body: bytes, asked: NodeId) -> bool:
        try:
            message = msgspec.json.decode(body, type=TableMessage)
        except (ValueError, RecursionError):
            return False
        proof, state = self.proof(asked), self._state
        if not proof or not hmac.compare_digest(message.proof.encode(), proof.encode()):
            return False
        if message.rekeying and state.session:
            state.session.rekeying()
        theirs = message.table if self._is_encrypted else message.table.model_rows()
        state.accept(merged(state.replica.table, theirs))
        return True
