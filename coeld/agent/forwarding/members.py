"""Calls other members for forwarding, and leaves out those that have failed.

A TLS handshake costs a board more than the rest of a call. So a connection is kept for a moment
after a short call: the request that has asked a member for its load then travels on it.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Iterator
from typing import Any, Final, NamedTuple, TypeVar, cast

import msgspec

from coeld.agent.forwarding import protocol
from coeld.agent.forwarding.protocol import Frame, LoadQuery, MemberLoad, SharedRecall
from coeld.agent.http_client import HttpConnection, HttpPeer
from coeld.agent.tasks import run_until
from coeld.errors import FetchFailed, PeerError, PeerGone, PeerSlow
from coeld.ids import NodeId
from coeld.swarm.perception.gossiping import Perception
from coeld.wire.ipc.events import ShareRecall
from coeld.wire.records import DeviceRecord

T = TypeVar("T")
SILENT_S: Final = 30.0
"""A member that has missed a deadline is left out for this long, unless it restarts."""
FAILED_S: Final = 5.0
"""This applies to other failures, which cost a request little time."""
REPLY_BYTES_MAX: Final = 4096
KEPT_S: Final = 4.0
"""The server closes an idle connection after 5 s."""
DELIVERIES_MAX: Final = 256
"""More deliveries of recalled entries are dropped. A miss costs one prefill."""
DELIVERY_S: Final = 10.0
DELIVERY_PAUSES_S: Final = 0, 1, 4
"""A member that has just started may not know this one yet."""

log = logging.getLogger(__name__)


class _Kept(NamedTuple):
    connection: HttpConnection
    made_for: object
    """This is the member's address and the TLS context, which changes with the swarm's key."""
    expiry: asyncio.TimerHandle


class GracePeriod(NamedTuple):
    """Extends the deadline for one member; see coeld.swarm.update.grace."""

    seconds: float = 0.0
    on_late: Callable[[bool], None] = lambda _is_late: None


NO_GRACE: Final = GracePeriod()


class MemberCalls:
    """`share_recall` works while `run` runs."""

    def __init__(
        self,
        perception: Perception,
        peer: Callable[[DeviceRecord], HttpPeer],
        doubt: Callable[[NodeId], None],
        deadline_s: float,
    ) -> None:
        """`doubt` has the network path to a member tested."""
        self._perception, self._peer, self._doubt = perception, peer, doubt
        self.deadline_s = deadline_s
        self._left_out_until_s: dict[tuple[NodeId, int], float] = {}
        """The keys are members with their incarnations."""
        self._tasks: asyncio.TaskGroup | None = None
        self._deliveries = 0
        self._kept: dict[NodeId, _Kept] = {}

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as self._tasks:
                try:
                    await asyncio.Future()
                finally:
                    self._tasks = None
        finally:
            for node in [*self._kept]:
                self._close_kept(node)

    def record(self, node: str) -> DeviceRecord | None:
        """Return the record of another member, if it is present."""
        return next((each for each in self._perception.present()[1:] if each.origin == node), None)

    def left_out(self) -> set[NodeId]:
        now_s = time.monotonic()
        current = {key: at_s for key, at_s in self._left_out_until_s.items() if now_s < at_s}
        self._left_out_until_s = current
        present = self._perception.present()
        failed = {each.origin for each in present if (each.origin, each.incarnation) in current}
        return failed | self._perception.suspects()

    def leave_out(self, node: NodeId, error: Exception) -> None:
        if record := self.record(node):
            pause_s = SILENT_S if isinstance(error, PeerSlow) else FAILED_S
            self._left_out_until_s[node, record.incarnation] = time.monotonic() + pause_s

    async def loads(self, nodes: Collection[NodeId], query: LoadQuery) -> dict[NodeId, MemberLoad]:
        """Ask all at once, and return the answers that come within one deadline."""
        found = {}

        async def ask(node: NodeId) -> None:
            try:
                call = self._call(node, protocol.LOAD_PATH, protocol.encode(query))
                reply = await self._in_time(call)
                found[node] = msgspec.msgpack.decode(reply, type=MemberLoad)
            except (OSError, ValueError, FetchFailed, PeerError) as exc:
                log.info("%s is left out for now: %s", self._perception.name_of(node), exc)
                self.leave_out(node, exc)

        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(ask(node), name="member-load")
        return found

    async def frames(
        self, node: NodeId, body: bytes, grace: GracePeriod
    ) -> AsyncGenerator[Frame, None]:
        """Send a ForwardedRequest, and yield its frames. Closing cancels it. Raises PeerError."""
        peer, received = self._at(node), bytearray()
        key = peer.tls()
        try:
            with contextlib.closing(self._connection(node, peer)) as connection:
                target = self._target(protocol.GENERATE_PATH)
                await self._in_time(connection.stream(target, body), grace)
                del body
                while data := await self._next_bytes(node, connection, grace):
                    grace.on_late(False)
                    if peer.tls() is not key:  # it may be the member that was removed
                        raise PeerGone("the swarm has changed its key")
                    received += data
                    while (frame := protocol.take_frame(received)) is not None:
                        yield frame
        except (OSError, ValueError, FetchFailed) as exc:
            raise PeerGone(str(exc) or type(exc).__name__) from exc
        finally:
            grace.on_late(False)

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

    async def _call(self, node: NodeId, path: str, body: bytes) -> bytes:
        """Raises OSError, FetchFailed, PeerGone."""
        peer = self._at(node)
        made_for = peer, peer.tls()
        with contextlib.ExitStack() as cleanup:
            connection = cleanup.enter_context(contextlib.closing(self._connection(node, peer)))
            await connection.request(self._target(path), REPLY_BYTES_MAX, body=body)
            reply = bytes(await connection.read())
            if self._tasks and node not in self._kept:
                expiry = asyncio.get_running_loop().call_later(KEPT_S, self._close_kept, node)
                self._kept[node] = _Kept(connection, made_for, expiry)
                cleanup.pop_all()
        return reply

    def _connection(self, node: NodeId, peer: HttpPeer) -> HttpConnection:
        """Return the kept connection, or a new one. The caller owns it."""
        kept = self._kept.get(node)
        if kept is None or kept.made_for != (peer, peer.tls()):
            return HttpConnection(peer)
        self._kept.pop(node).expiry.cancel()
        return kept.connection

    def _close_kept(self, node: NodeId) -> None:
        kept = self._kept.pop(node)
        kept.expiry.cancel()
        kept.connection.close()

    def _at(self, node: NodeId) -> HttpPeer:
        """Raises PeerGone."""
        if (record := self.record(node)) is None:
            raise PeerGone("it has gone")
        return self._peer(record)

    def _target(self, path: str) -> str:
        return f"{path}?{protocol.SENDER}={self._perception.me.origin}"

    # The deadline passes in steps, so that a stall of this device counts as only one of them.

    async def _in_time(self, work: Coroutine[Any, Any, T], grace: GracePeriod = NO_GRACE) -> T:
        """Raises PeerSlow, and what `work` does."""

        async def deadline() -> None:
            for _ in self._steps(grace):
                await asyncio.sleep(self.deadline_s / protocol.BEATS_PER_DEADLINE)
            raise self._silence(grace)

        return cast(T, await run_until(deadline(), work))

    async def _next_bytes(
        self, node: NodeId, connection: HttpConnection, grace: GracePeriod
    ) -> bytes:
        """Raises PeerError, OSError, FetchFailed."""
        for step in self._steps(grace):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self.deadline_s / protocol.BEATS_PER_DEADLINE):
                    return await connection.next_bytes()
            if step == 1:  # a whole beat is missing
                self._doubt(node)
            if step and connection.is_on_old_path:
                raise PeerGone("the network path to it has changed")
        raise self._silence(grace)

    def _steps(self, grace: GracePeriod) -> Iterator[int]:
        """Yield the steps of one wait. A member with a grace period is late after two."""
        beats = protocol.BEATS_PER_DEADLINE
        for step in range(round(beats * (1 + grace.seconds / self.deadline_s))):
            if step == 2 and grace.seconds:
                grace.on_late(True)
            yield step

    def _silence(self, grace: GracePeriod) -> PeerSlow:
        return PeerSlow(f"it was silent for {self.deadline_s + grace.seconds:g} s")
