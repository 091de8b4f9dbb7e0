"""Connects the ranks of a tensor-parallel group with each other.

Each rank connects to the ranks after it and sends Meet. From then on the kernels own those
connections and all-reduce over them (coeld/engine/model/native/allreduce/step.h). Sums are not
frames, so none may arrive before the reply to Meet has been read: the leader starts a pass only
when all ranks have reported that they are connected.

In an encrypted swarm a rank seals what it sends once, with the channel's key, and writes that to
each socket without TLS (seal.h).
"""

import contextlib
import ctypes
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Final

import numpy as np

from coeld.engine.model.batch import RowCount
from coeld.engine.model.kv_cache.page import sparse_array
from coeld.engine.model.native import function, structs
from coeld.engine.model.native.structs import Fault
from coeld.engine.parallel.transport import frames
from coeld.engine.parallel.transport.client import Peers, Silence
from coeld.engine.parallel.transport.connection import Connection
from coeld.engine.parallel.transport.frames import GroupPlan, Meet, PeerReply
from coeld.engine.parallel.transport.sockets import ALL_REDUCE_TIMERS
from coeld.errors import FrameError, Interrupted, Overflowed, PeerGone, PeerRefused, PeerSlow
from coeld.host.retransmission import tune
from coeld.ids import NodeId
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.sizing.shares import GROUP_MAX
from coeld.store.shape import Shape

MEET_S: Final = 2.0
"""Ranks that have just answered their leader get this long to find each other, beyond the call
deadline."""
WAITING_MAX: Final = 2 * GROUP_MAX
"""At most this many connections wait for a group to take them."""
TILE_MAX: Final = 256
"""A token's sums are padded by at most this much, as in tiles.h."""
MESSAGE_SPARE_BYTES: Final = 64
"""A buffer holds this much beside a row of logits, as in step.h."""
FAULTS: Final = {
    Fault.GONE: (Interrupted, "has left the group"),
    Fault.LATE: (PeerSlow, "is silent"),
    Fault.WRONG: (FrameError, "has sent data of another exchange or shape, or altered data"),
    Fault.OVERFLOWED: (Overflowed, "has sent NaN or infinity"),
}


class Meetings:
    """Hands incoming connections to their groups. It is thread-safe."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, int], tuple[Meet, Connection]] = {}
        self._used: set[Connection] = set()
        self._changed = threading.Condition()

    def attend(self, met: Meet, connection: Connection, within_s: float) -> None:
        """Keep a connection for a group. Raises PeerError when that is over."""
        connection.send(frames.pack_message(PeerReply()), MEET_S)
        key = met.group, met.rank
        with self._changed:
            if len(self._waiting) >= WAITING_MAX or key in self._waiting:
                raise FrameError("too many groups are being formed here")
            self._waiting[key] = met, connection
            self._changed.notify_all()
            if not self._changed.wait_for(lambda: key not in self._waiting, within_s):
                del self._waiting[key]
            self._changed.wait_for(lambda: connection not in self._used)
        raise PeerGone("the group is over")

    @contextlib.contextmanager
    def taken(self, group: int, rank: int, within_s: float) -> Iterator[tuple[Meet, Connection]]:
        """Raises Interrupted."""
        with self._changed:
            if not self._changed.wait_for(lambda: (group, rank) in self._waiting, within_s):
                raise Interrupted(f"rank {rank} has not connected")
            met, connection = self._waiting.pop((group, rank))
            self._used.add(connection)
            self._changed.notify_all()
        try:
            yield met, connection
        finally:
            connection.hang_up()
            with self._changed:
                self._used.remove(connection)
                self._changed.notify_all()


class GroupChannel:
    """Holds one rank's connections to all others, and the kernels' buffers for them. Exchanges
    follow each other in order, so each micro-batch of a pass needs a channel of its own.

    One thread uses it at a time, except for `abort`.
    """

    def __init__(self, shape: Shape, plan: GroupPlan, index: int) -> None:
        """Until `connect`, nobody is waited for: that measures one rank's share alone."""
        self._plan, self._index, self._number = plan, index, plan.group ^ index
        count, rows = len(plan.ranks), BATCH_TOKENS_MAX * (2 if shape.post_norms else 1)
        results = 4 * (shape.vocab + 1 + BATCH_TOKENS_MAX * len(RowCount)) + MESSAGE_SPARE_BYTES
        room = max(9 * rows * (shape.hidden + TILE_MAX), results)
        self._buffers = sparse_array((count, room), np.uint8)
        self.group = structs.Group(plan.rank, count, room, exchange=self._number)
        self.address = ctypes.addressof(self.group)
        self.members = self.group.members[:count]
        for member, info, buffer in zip(self.members, plan.ranks, self._buffers, strict=True):
            member.wire, member.work, member.buffer = -1, info.work, buffer.ctypes.data
        self.result_bytes = 0
        """This part of the group's `received_bytes` was sent to the leader alone."""
        self._links: list[Connection] = []
        self._interruption = ""
        """Explains why an all-reduce was ended through no fault of a rank."""
        self._opened = contextlib.ExitStack()

    def connect(self, peers: Peers, meetings: Meetings) -> None:
        """Raises PeerError."""
        plan, me, opened_s = self._plan, self._plan.rank, time.monotonic()
        later = plan.ranks[me + 1 :]
        dialled = peers.connect([each.node for each in later], [each.address for each in later])
        for peer in dialled:
            self._opened.enter_context(peer).ask(Meet(self._number, me, peer.via))
        peers.replies(dialled)
        links: dict[int, tuple[Connection, NodeId | None]] = {
            rank: (peer, peer.via) for rank, peer in enumerate(dialled, me + 1)
        }
        for rank in range(me):
            arrived = meetings.taken(self._number, rank, MEET_S + peers.deadline_s)
            met, connection = self._opened.enter_context(arrived)
            links[rank] = connection, met.via
        self._links = [connection for connection, _via in links.values()]
        for link in self._links:
            tune(link.sock, ALL_REDUCE_TIMERS)
        hops = [(plan.ranks[rank].node, via) for rank, (_connection, via) in links.items()]
        silence = Silence(peers, hops, opened_s, 2 if me else 1)  # the leader gives up first
        wires = {  # a relay ends TLS, and forwards only what is inside
            rank: link.sock.fileno() if plan.key and via is None else link.wire
            for rank, (link, via) in links.items()
        }
        self.use(wires, silence)

    def use(self, wires: Mapping[int, int], silence: Silence) -> None:
        """Exchange with the other ranks over these connections. Raises PeerRefused."""
        nodes = [each.node for each in self._plan.ranks]
        if key := self._plan.key:
            new_seal = function("seal_new", "p", "sii")
            self.group.seal = new_seal(key.secrets[self._index], key.chacha, self._plan.rank) or 0
            if not self.group.seal:
                raise PeerRefused("OpenSSL cannot set up the group's cipher")
            self._opened.callback(function("seal_free", "", "p"), self.group.seal)

        def silent(polls: int, awaited: int) -> int:
            try:
                silence.check(polls, nodes[awaited])
            except PeerSlow as exc:
                return nodes.index(exc.node or nodes[awaited])
            except Interrupted as exc:
                self._interruption = str(exc)
                return awaited
            return -1

        self.group.silent = structs.SILENT(silent)
        for rank, wire in wires.items():
            self.members[rank].wire = wire

    def raise_fault(self) -> None:
        """Raises PeerError if an exchange has failed."""
        group = self.group
        if self._interruption:
            raise Interrupted(self._interruption)
        if group.fault in (Fault.SOUND, Fault.STOPPED):
            return
        node = self._plan.ranks[group.culprit].node
        if group.fault == Fault.REJECTED:
            raise PeerRefused(f"{node} has rejected this device's sums")
        kind, what = FAULTS[group.fault]
        raise kind(f"{node} {what}", node)

    def abort(self) -> None:
        for link in self._links:
            link.hang_up()

    def close(self) -> None:
        self._links = []
        self._opened.close()
