"""Connects the ranks of a tensor-parallel group, and decides which rank computes what.

Each rank connects to the ranks after it and sends Meet. From then on the kernels own those
connections and all-reduce over them (coeld/engine/native/allreduce/step.h).

In decode, each rank sends its partial sums straight to all others, which takes one network latency.
From 16 tokens on, three or more ranks reduce-scatter and all-gather instead: two latencies, but
2 / ranks of the bytes. Sums are fixed-point, so no bit depends on which rank computes what.

A prompt's sums travel in pieces while the next are computed. From 64 tokens on, each rank routes
only its share of the tokens, and an all-gather brings the choices to all.

Each expert's or shard's output is rounded to steps of 2**-11 of the residual stream's mean
magnitude, on a single device too. Integers add up alike in any order, and a rank sends one vector
per token, packed without loss into about 13 bits per value. Gemma norms its sums afterwards, so
their step follows the norm's epsilon instead; its routed and shared experts travel as two vectors
of one all-reduce.

In an encrypted swarm a rank seals what it sends once, with the group's key, and writes that to each
socket without TLS. A pass ends with one more exchange, in which each rank sends the leader its
logits and a checksum of its hidden states.

A replicated expert or stripe goes to the rank that would finish first. The busiest rank then hands
stripes to other holders while that shortens the layer.
"""

import contextlib
import ctypes
import threading
import time
import weakref
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final

import numpy as np

from coeld.compression.rows import Rows, all_reduce_step
from coeld.engine.distributed import frames
from coeld.engine.distributed.client import Peers, Silence
from coeld.engine.distributed.connection import Connection
from coeld.engine.distributed.frames import GroupPlan, Meet, PeerReply
from coeld.engine.memory.kv_cache import sparse_array
from coeld.engine.model.experts import Held
from coeld.engine.model.graphs import Table
from coeld.engine.model.runner import Runner
from coeld.engine.native import function, structs
from coeld.engine.native.structs import Fault
from coeld.errors import FrameError, Interrupted, PeerGone, PeerRefused, PeerSlow
from coeld.host.cgroups import cpu_cores
from coeld.ids import NodeId
from coeld.sizing.facts import BATCH_TOKENS_MAX
from coeld.sizing.lot_sets import LotSet, from_bytes, to_bytes
from coeld.sizing.shares import GROUP_MAX, borders, carriers
from coeld.store.manifest import Manifest
from coeld.wire.layout import shares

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
    Fault.WRONG: (FrameError, "has sent data of another exchange or shape, altered data, or NaN"),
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


class Mesh:
    """Holds one rank's view of its group. One thread uses it, except for `abort`."""

    def __init__(self, runner: Runner, plan: GroupPlan) -> None:
        """Until `connect`, nobody is waited for: that measures one rank's share alone."""
        self._runner, self._plan, self.rank = runner, plan, plan.rank
        shape, count = runner.shape, len(plan.ranks)
        blocks = shares(plan.blocks, shape.experts)
        owned = [blocks[each.node] for each in plan.ranks]
        self.held = [lots | from_bytes(r.held) for lots, r in zip(owned, plan.ranks, strict=True)]
        """Lists the lots that each rank may be given: its blocks, and replicas of other ranks'
        lots."""
        self._holders = self._tables = _holders(owned, self.held, runner.manifest)
        self.shards = self._holders[1] == 1 << plan.rank
        works = [each.work for each in plan.ranks]
        self._borders = (ctypes.c_int64 * (count + 1))(*borders(shape.vocab, works))
        self.vocabulary = [range(*ends) for ends in pairwise(self._borders)]
        self.reports = (structs.RankReport * count)()
        """On the leader, this holds what each rank has said of the last pass."""
        self._results = structs.PassResults(
            borders=ctypes.addressof(self._borders), reports=ctypes.addressof(self.reports)
        )
        rows = BATCH_TOKENS_MAX * (2 if shape.post_norms else 1)
        room = max(9 * rows * (shape.hidden + TILE_MAX), 4 * shape.vocab + MESSAGE_SPARE_BYTES)
        self._buffers = sparse_array((count, room), np.uint8)
        self.group = structs.Group(plan.rank, count, room, exchange=plan.group)
        self.members = self.group.members[:count]
        for member, info, buffer in zip(self.members, plan.ranks, self._buffers, strict=True):
            member.wire, member.work, member.buffer = -1, info.work, buffer.ctypes.data
        self._tabled: weakref.ref[Held] | None = None
        self._links: list[Connection] = []
        self._interruption = ""
        """Explains why an all-reduce was ended through no fault of a rank."""
        self._opened, self._quota = contextlib.ExitStack(), cpu_cores()

    def connect(self, peers: Peers, meetings: Meetings) -> None:
        """Raises PeerError."""
        plan, me, opened_s = self._plan, self.rank, time.monotonic()
        later = plan.ranks[me + 1 :]
        dialled = peers.connect([each.node for each in later], [each.address for each in later])
        for peer in dialled:
            self._opened.enter_context(peer).ask(Meet(plan.group, me, peer.via))
        peers.replies(dialled)
        links: dict[int, tuple[Connection, NodeId | None]] = {
            rank: (peer, peer.via) for rank, peer in enumerate(dialled, me + 1)
        }
        for rank in range(me):
            arrived = meetings.taken(plan.group, rank, MEET_S + peers.deadline_s)
            met, connection = self._opened.enter_context(arrived)
            links[rank] = connection, met.via
        self._links = [connection for connection, _via in links.values()]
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
            self.group.seal = (
                function("seal_new", "p", "sii")(key.secret, key.chacha, self.rank) or 0
            )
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

    def begin(self, held: Held, error: float) -> structs.Pass:
        """Describe a pass to the kernels. Its sums may have that relative `error`."""
        if self._tabled is None or self._tabled() is not held:
            self._tables = held.experts.copy(), held.shards.copy()
            self._tabled = weakref.ref(held)
            for table, holders in zip(self._tables, self._holders, strict=True):
                table[..., -1] = holders
        args = self._runner.pass_args(*self._tables)
        args.group = ctypes.addressof(self.group)
        args.coarse = all_reduce_step(error, len(self.members))
        self.group.since_us = time.monotonic_ns() // 1000
        self._began = self.members[self.rank].busy_us, time.process_time()
        return args

    def end(self) -> None:
        """Finish a pass. Raises PeerError if its result is of no use."""
        me = self.members[self.rank]
        busy_us, cpu_s = self._began
        if self._quota:  # its pauses fall between all-reduces, and look like waiting for others
            granted_us = int((time.process_time() - cpu_s) * 1e6 / self._quota)
            me.busy_us = max(me.busy_us, busy_us + granted_us)
        self._raise_fault()

    def gather_results(
        self, checksum: int, used_gpu: bool, own: Rows | None, top: int
    ) -> Rows | None:
        """Send this rank's report and its `own` part of the logits to the leader. There, return the
        logits of all ranks; all but the `top` largest of a row may be -inf. Raises PeerError."""
        results, logits = self._results, None
        self.reports[self.rank] = structs.RankReport(checksum, used_gpu)
        results.rows = 0
        if own is not None:
            vocab = self._runner.shape.vocab
            results.rows, results.top, results.own = len(own), min(top, vocab), own.ctypes.data
            if self.rank == 0:
                logits = np.empty((len(own), vocab), np.float32)
                results.logits = logits.ctypes.data
        exchange = function("coeld_gather_results", "", "pp")
        exchange(ctypes.addressof(self.group), ctypes.addressof(results))
        self._raise_fault()
        return logits

    def _raise_fault(self) -> None:
        group = self.group
        if self._interruption:
            raise Interrupted(self._interruption)
        if not group.fault:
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


def _holders(
    owned: Sequence[LotSet], held: Sequence[LotSet], manifest: Manifest
) -> tuple[Table, Table]:
    """Return masks with a bit for each rank: the holders of each expert, and the rank that computes
    each shard. That is always the owner, so that a rank keeps its KV cache whatever replicas come
    and go."""
    shape = manifest.shape
    of_experts, owners = (_rank_bits(lots, shape.layers, shape.experts) for lots in (held, owned))
    of_shards = np.zeros((shape.layers, manifest.shards), np.int64)
    for layer, count in enumerate(manifest.layer_shards):
        of_shards[layer, :count] = owners[layer, carriers(layer, shape.experts, count)]
    of_shared = of_experts[:, :1].repeat(manifest.shared_slices, 1)  # unused rows need a holder too
    for layer, count in enumerate(manifest.layer_shared_slices):
        of_shared[layer, :count] = of_experts[layer, carriers(layer, shape.experts, count)]
    return np.hstack([of_experts.repeat(shape.stripes, axis=1), of_shared]), of_shards


def _rank_bits(lots: Sequence[LotSet], layers: int, experts: int) -> Table:
    found = np.zeros(layers * experts, np.int64)
    for rank, some in enumerate(lots):
        packed = np.frombuffer(to_bytes(some) or b"\0", np.uint8)
        found |= np.unpackbits(packed, None, found.size, "little").astype(np.int64) << rank
    return found.reshape(layers, experts)
