"""Calls the agents of other members over kept connections, under the health table's deadlines."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, cast

import msgspec

from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.merging import merged
from coeld.agent.forwarding.protocol import LoadQuery, MemberLoad, SharedRecall, Withdrawal
from coeld.agent.support.http_client import HttpConnection, HttpPeer
from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import aligned_delay_s, run_until
from coeld.errors import FetchFailed, PeerError, PeerGone, PeerSlow
from coeld.ids import ModelHash, NodeId
from coeld.wire.health import KEEP_S, STEP_S_MAX, Condition, HealthTable
from coeld.wire.ipc.events import ShareRecall
from coeld.wire.ipc.failure import Failure
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import AnswerEvent, Embedded

T = TypeVar("T")
REPLY_BYTES_MAX: Final = 4096
KEPT_MAX: Final = 8
"""So many idle connections to each member are kept."""
HANDSHAKES_MAX: Final = 8
"""A member takes more connections at once for a flood; see coeld.trust.listener."""
UNMERGED_STREAMS_MAX: Final = 2
"""While this device has more answers than this, a client's chunk may have several tokens."""
OVERDUE_SHARE: Final = 0.35
"""After this share of the deadline, a beat is missing."""
STUCK_DEADLINES: Final = 10
"""A connection has failed after so many, even if its member is heard on others."""
MAINTENANCE_S: Final = 1.0
DELIVERIES_MAX: Final = 256
"""More deliveries of recalled entries are dropped. A miss costs one prefill."""
DELIVERY_S: Final = 10.0
DELIVERY_PAUSES_S: Final = 0, 1, 4
"""A member that has just started may not know this one yet."""


class Awaited(NamedTuple):
    """Names a member that a request waits for."""

    node: NodeId
    grace_s: float = 0.0
    """See coeld.swarm.update.grace."""
    on_overdue: Callable[[], None] = lambda: None


class MemberCalls:
    """Connections are kept, and `share_recall` works, while `run` runs."""

    def __init__(
        self,
        node: NodeWatch,
        peer: Callable[[DeviceRecord], HttpPeer],
        doubt: Callable[[NodeId], None],
        health: HealthTable,
    ) -> None:
        """`doubt` has the network path to a member tested."""
        self._node, self._peer, self._doubt = node, peer, doubt
        self._health = health
        self._tasks: asyncio.TaskGroup | None = None
        self._deliveries = 0
        self._kept: dict[HttpConnection, tuple[NodeId, float]] = {}
        """Maps the idle connections to their members, and to the time of their last use."""
        self._handshakes = defaultdict[NodeId, asyncio.Semaphore](
            lambda: asyncio.Semaphore(HANDSHAKES_MAX)
        )

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as self._tasks:
                try:
                    while True:
                        await asyncio.sleep(aligned_delay_s(MAINTENANCE_S))
                        self._expire(KEEP_S)
                        await self._retry_unreachable()
                finally:
                    self._tasks = None
        finally:
            self._expire(0.0)

    def record(self, node: str) -> DeviceRecord | None:
        """Return the record of another member, if it is present."""
        return next((each for each in self._node.view.devices.others if each.origin == node), None)

    async def loads(self, members: Iterable[Awaited], query: LoadQuery) -> dict[NodeId, MemberLoad]:
        """Ask all at once, and return the answers of those that do not fail."""
        found = {}

        async def ask(member: Awaited) -> None:
            with contextlib.suppress(PeerError), self._noting_failure(member.node):
                call = self._call(member.node, protocol.LOAD_PATH, protocol.encode(query))
                reply = await self._in_time(member, call)
                found[member.node] = msgspec.msgpack.decode(reply, type=MemberLoad)

        async with asyncio.TaskGroup() as group:
            for member in members:
                group.create_task(ask(member), name="member-load")
        return found

    async def events(
        self, member: Awaited, path: str, body: bytes
    ) -> AsyncGenerator[AnswerEvent | Embedded, None]:
        """Send a request, and yield its events. Closing cancels it. Raises PeerError, and the
        error that the member sends."""
        received, last = bytearray(), None
        with self._noting_failure(member.node), self._connection(member.node) as connection:
            await self._in_time(member, self._begin(member.node, connection, path, body))
            del body
            while data := await self._next_bytes(member, connection):
                if connection.has_old_key:  # it may be the member that was removed
                    raise PeerGone("the swarm has changed its key")
                received += data
                frames = iter(partial(protocol.take_frame, received), None)
                for frame in merged(frames) if self._streams > UNMERGED_STREAMS_MAX else frames:
                    for event in frame:
                        if isinstance(event, protocol.LastEvent):
                            last = event  # the response must end first, to keep the connection
                        else:
                            yield event
        if last is None:
            raise PeerGone("it ended the answer early")
        if isinstance(last, Failure):
            raise last.to_error()
        yield last

    async def withdraw(self, member: Awaited, withdrawal: Withdrawal) -> bool:
        """Return whether the member has taken the call. The request's events show the outcome."""
        call = self._call(member.node, protocol.WITHDRAW_PATH, protocol.encode(withdrawal))
        try:
            await self._in_time(member, call)
        except (OSError, ValueError, FetchFailed, PeerError):
            return False
        return True

    def share_recall(self, event: ShareRecall) -> None:
        """Deliver the entries in the background."""
        body = protocol.encode(SharedRecall(event.model, event.entries))
        for node in event.nodes:
            if self._tasks and self._deliveries < DELIVERIES_MAX:
                self._deliveries += 1
                self._tasks.create_task(self._deliver(node, body), name="share-recall")

    async def _deliver(self, node: NodeId, body: bytes) -> None:
        try:
            for pause_s in DELIVERY_PAUSES_S:
                await asyncio.sleep(pause_s)
                with contextlib.suppress(OSError, FetchFailed, PeerGone):
                    async with asyncio.timeout(DELIVERY_S):
                        await self._call(node, protocol.RECALL_PATH, body)
                    return
        finally:
            self._deliveries -= 1

    async def _retry_unreachable(self) -> None:
        if nodes := self._health.having(Condition.UNREACHABLE):
            await self.loads(map(Awaited, nodes), LoadQuery(ModelHash(""), ()))

    # Connections

    async def _call(self, node: NodeId, path: str, body: bytes) -> bytes:
        """Raises OSError, FetchFailed, PeerGone."""
        with self._connection(node) as connection:
            await connection.request(self._target(path), REPLY_BYTES_MAX, body=body)
            return bytes(await connection.read())

    async def _begin(
        self, node: NodeId, connection: HttpConnection, path: str, body: bytes
    ) -> None:
        async with self._handshakes[node]:
            target = f"{self._target(path)}&{protocol.STREAMS}={self._streams}"
            await connection.stream(target, body)

    @property
    def _streams(self) -> int:
        """Count this device's answers, also those of a burst that have no coordinator yet."""
        return sum(use.running + use.waiting for use in self._node.view.models.uses.values())

    @contextlib.contextmanager
    def _connection(self, node: NodeId) -> Iterator[HttpConnection]:
        """Provide a kept connection or a new one. A stale one reconnects once. Raises PeerGone."""
        if (record := self.record(node)) is None:
            raise PeerGone("it has gone")
        peer = self._peer(record)
        kept = [each for each in self._kept if each.peer == peer]
        connection = kept[-1] if kept else HttpConnection(peer)
        self._kept.pop(connection, None)
        with contextlib.ExitStack() as unless_kept:
            yield unless_kept.enter_context(contextlib.closing(connection))
            if self._tasks and sum(each.peer == peer for each in self._kept) < KEPT_MAX:
                self._kept[connection] = node, self._health.clock()
                unless_kept.pop_all()

    def _expire(self, idle_s: float) -> None:
        for connection, (node, used_s) in [*self._kept.items()]:
            if self._health.clock() - used_s >= idle_s or not self.record(node):
                del self._kept[connection]
                connection.close()

    def _target(self, path: str) -> str:
        me, deadline_ms = self._health.me, round(1000 * self._health.deadline_s)
        return f"{path}?{protocol.SENDER}={me}&{protocol.DEADLINE}={deadline_ms}"

    # Deadlines

    @contextlib.contextmanager
    def _noting_failure(self, node: NodeId) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError, FetchFailed) as exc:
            self._health.note(node, Condition.UNREACHABLE, why := str(exc) or type(exc).__name__)
            raise PeerGone(why) from exc

    async def _in_time(self, member: Awaited, work: Coroutine[Any, Any, T]) -> T:
        """Raises PeerSlow, and what `work` does."""

        async def deadline() -> None:
            for step_s in self._steps(member):
                await asyncio.sleep(step_s)

        result = cast(T, await run_until(deadline(), work))
        self._health.agent_answered(member.node)
        return result

    async def _next_bytes(self, member: Awaited, connection: HttpConnection) -> bytes:
        """Raises PeerError, OSError, FetchFailed."""
        steps = enumerate(self._steps(member))
        while True:
            step, step_s = next(steps)
            if step and connection.is_on_old_path:
                raise PeerGone("the network path to it has changed")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(step_s):
                    data = await connection.next_bytes()
                self._health.agent_answered(member.node)
                return data

    def _steps(self, member: Awaited) -> Iterator[float]:
        """Yield the steps of one wait, so that a stall of this device counts as only one of them.
        Raises PeerSlow."""
        health, (node, grace_s, on_overdue) = self._health, member
        yield (waited_s := OVERDUE_SHARE * health.deadline_s)
        self._doubt(node)
        while not (why := health.judge_coordinator(node, waited_s, grace_s)):
            if waited_s >= STUCK_DEADLINES * health.deadline_s + grace_s:
                raise PeerSlow("the connection to it is stuck")
            on_overdue()
            yield STEP_S_MAX
            waited_s += STEP_S_MAX
        raise PeerSlow(why)
