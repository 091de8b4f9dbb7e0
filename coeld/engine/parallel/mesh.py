"""Decides which rank of a tensor-parallel group computes what, and sets up the group's passes.

In decode, each rank sends its partial sums straight to all others, which takes one network latency.
From 16 tokens on, three or more ranks reduce-scatter and all-gather instead: two latencies, but
2 / ranks of the bytes. Sums are fixed-point, so no bit depends on which rank computes what.

A prompt's sums travel in pieces while the next are computed. From 64 tokens on, each rank routes
only its share of the tokens, and an all-gather brings the choices to all. With a KL budget on a
slow link, every rank computes a small router itself.

Each expert's or shard's output is rounded to steps of 2**-11 of the residual stream's mean
magnitude, on a single device too. Integers add up alike in any order, and a rank sends one vector
per token, packed without loss into about 13 bits per value. Gemma norms its sums afterwards, so
their step follows the norm's epsilon instead; its routed and shared experts travel as two vectors
of one all-reduce.

A pass ends with one more exchange, in which each rank sends the leader its logits and a checksum of
its hidden states.

A replicated expert or stripe goes to the rank that would finish first. The busiest rank then hands
stripes to other holders while that shortens the layer. No rank reads an expert from disk that
another has in memory.
"""

import ctypes
import time
import weakref
from collections.abc import Sequence
from functools import reduce
from itertools import pairwise
from operator import or_, sub

import numpy as np
from msgspec.structs import replace

from coeld.compression.rows import Rows, all_reduce_step
from coeld.engine.model.batch import NO_FLOOR, LogitFloor, RowCounts
from coeld.engine.model.draft_head import DraftLayer
from coeld.engine.model.experts import Held
from coeld.engine.model.graphs import Table
from coeld.engine.model.native import function, structs
from coeld.engine.model.runner import Runner
from coeld.engine.parallel.transport.channel import GroupChannel, Meetings
from coeld.engine.parallel.transport.client import Peers
from coeld.engine.parallel.transport.frames import GroupPlan
from coeld.engine.parallel.transport.link_timer import DECODE_ROWS, LinkTimer, Waits
from coeld.engine.parallel.transport.sent import SENT
from coeld.engine.parallel.waits import PassTime, Wait
from coeld.host.cgroups import cpu_cores
from coeld.sizing.lot_sets import LotSet, from_bytes, lot_runs, to_bytes
from coeld.sizing.shares import borders, carriers, shard_carriers
from coeld.store.manifest import Manifest
from coeld.store.tail import kv_source
from coeld.wire.layout import Block, shares


class Mesh:
    """Holds one rank's view of its group. One thread uses it, except for `abort`."""

    def __init__(
        self, runner: Runner, plan: GroupPlan, channel: GroupChannel | None = None
    ) -> None:
        self._runner, self._plan, self.rank = runner, plan, plan.rank
        shape, count = runner.shape, len(plan.ranks)
        blocks = shares(plan.blocks, shape.experts)
        owned = [blocks.get(each.node, 0) for each in plan.ranks]
        resident = [from_bytes(each.held) for each in plan.ranks]
        self.owned = blocks
        """Maps each rank to the lots of its blocks."""
        self.held = [*map(or_, owned, resident)]
        """Lists the lots that each rank may be given: its blocks, and replicas of other ranks'
        lots."""
        self.replicas = resident[plan.rank] & ~owned[plan.rank]
        """This rank is given these lots only because it has them in memory."""
        only_on_disk = ~reduce(or_, resident)
        dealt = [own & only_on_disk | lots for own, lots in zip(owned, resident, strict=True)]
        self._holders = self._tables = _holders(owned, dealt, runner.manifest)
        self.shards = self._holders[1] & 1 << plan.rank != 0
        self._borders = (ctypes.c_int64 * (count + 1))()
        self.reports = (structs.RankReport * count)()
        """On the leader, this holds what each rank has said of the last pass."""
        self._results = structs.PassResults(
            borders=ctypes.addressof(self._borders), reports=ctypes.addressof(self.reports)
        )
        self.channels = [channel or GroupChannel(shape, plan, 0)]
        """A second one is added for the first pass with two micro-batches."""
        self._tabled: weakref.ref[Held] | None = None
        self._quota = cpu_cores()
        self._counted = self._counts()
        self.divide(tuple(each.work for each in plan.ranks))

    def of_draft_head(self, layer: DraftLayer) -> "Mesh":
        """Return the same group as it computes a draft head, over this one's connections."""
        plan, head, experts = self._plan, layer.head, self._runner.shape.experts
        last = (self._runner.shape.layers - 1) * experts
        blocks = tuple(
            Block(node, 0, 1, first, first + count)
            for node, lots in shares(plan.blocks, experts).items()
            for _, first, count in lot_runs(head.lots(experts, lots >> last), head.shape.experts)
        )
        ranks = tuple(
            each._replace(work=work, held=b"")
            for each, work in zip(plan.ranks, self.works, strict=True)
        )
        return Mesh(layer.runner, replace(plan, ranks=ranks, blocks=blocks), self.channels[0])

    def divide(self, works: tuple[int, ...], vocabulary: int | None = None) -> None:
        """Share the head, or its first `vocabulary` rows, and the replicated experts by these
        speeds. All ranks call this before the same pass."""
        self.works = works
        rows = self._runner.shape.vocab if vocabulary is None else vocabulary
        self._borders[:] = [*borders(rows, works)]
        self.vocabulary = [range(*ends) for ends in pairwise(self._borders)]
        for channel in self.channels:
            for member, work in zip(channel.members, works, strict=True):
                member.work = work

    def connect(self, peers: Peers, meetings: Meetings) -> None:
        """Raises PeerError."""
        self._peers, self._meetings = peers, meetings
        self.channels[0].connect(peers, meetings)

    @property
    def has_second_channel(self) -> bool:
        return len(self.channels) > 1

    def connect_second_channel(self) -> None:
        """All ranks call this at the same time. Raises PeerError."""
        self.channels.append(GroupChannel(self._runner.shape, self._plan, 1))
        self.divide(self.works)
        self.channels[1].connect(self._peers, self._meetings)

    def begin(self, held: Held, error: float, wait: Wait) -> structs.Pass:
        """Describe a pass to the kernels. Its sums may have that relative `error`."""
        if self._tabled is None or self._tabled() is not held:
            self._tables = held.experts.copy(), held.shards.copy()
            self._tabled = weakref.ref(held)
            for table, holders in zip(self._tables, self._holders, strict=True):
                table[..., -1] = holders
        args = self._runner.pass_args(*self._tables)
        channel = self.channels[0]
        args.group = channel.address
        args.coarse = all_reduce_step(error, len(channel.members))
        group = channel.group
        group.spin_us, group.preload_bytes, group.spin_misses = *wait, 0
        group.has_cpu_quota = self._quota > 0
        group.since_us = now_us = time.monotonic_ns() // 1000
        group.ended_us = 0
        self._counted = self._counts()
        self._began = now_us, self.busy_us(self.rank), time.process_time() if self._quota else 0.0
        return args

    def end(self) -> PassTime:
        """Finish a pass, and return its time. Raises PeerError if its result is of no use."""
        began_us, busy_us, cpu_s = self._began
        if self._quota:  # its pauses fall between all-reduces, and look like waiting for others
            granted_us = int((time.process_time() - cpu_s) * 1e6 / self._quota)
            missing_us = busy_us + granted_us - self.busy_us(self.rank)
            self.channels[0].members[self.rank].busy_us += max(0, missing_us)
        for channel in self.channels:
            channel.raise_fault()
        return PassTime(time.monotonic_ns() // 1000 - began_us, self.busy_us(self.rank) - busy_us)

    def time_links(self, timer: LinkTimer, rows: int, took: PassTime) -> None:
        """Add the pass that has just ended. The kernels time a decode pass's messages. A prompt's
        overlap with computing, so only the part of the pass counts that no rank has computed."""
        exchanges, sent_bytes, *busy_us = map(sub, self._counts(), self._counted)
        for rank, member in enumerate(self.channels[0].members):
            if rows < DECODE_ROWS:
                wait_us, messages = member.delay_us, member.delays
            else:
                wait_us, messages = took.total_us - max(busy_us), exchanges
            member.delay_us = member.delays = 0
            if exchanges and messages and rank != self.rank:
                waits = Waits(messages, wait_us, sent_bytes * messages // exchanges)
                timer.add(self._plan.ranks[rank].node, rows, waits, is_all_reduce=True)

    def _counts(self) -> tuple[int, ...]:
        """Return the exchanges, the sent bytes and each rank's compute time so far."""
        groups = [channel.group for channel in self.channels]
        return (
            sum(group.exchange for group in groups),
            sum(group.sent_bytes for group in groups),
            *map(self.busy_us, range(len(self.held))),
        )

    def busy_us(self, rank: int) -> int:
        return sum(channel.members[rank].busy_us for channel in self.channels)

    def gather_results(
        self,
        checksum: int,
        used_gpu: bool,
        own: Rows | None,
        top: int,
        counts: RowCounts,
        floor: LogitFloor = NO_FLOOR,
    ) -> Rows | None:
        """Send this rank's report and its `own` part of the logits to the leader. There, return the
        logits of all ranks; all but the `top` largest of a row may be -inf, and so may those below
        the `floor`. The leader's `counts` become the sum over all ranks. Raises PeerError."""
        results, logits = self._results, None
        self.reports[self.rank] = structs.RankReport(checksum, used_gpu)
        results.counts, results.count_values = counts.ctypes.data, counts.size
        results.rows = 0
        if own is not None:
            vocab = self._borders[-1]
            results.rows, results.top, results.own = len(own), min(top, vocab), own.ctypes.data
            results.floor_place, results.floor_factor, results.floor_offset = floor
            if self.rank == 0:
                logits = np.empty((len(own), vocab), np.float32)
                results.logits = logits.ctypes.data
        exchange = function("coeld_gather_results", "", "pp")
        channel = self.channels[0]
        received_bytes = channel.group.received_bytes
        exchange(channel.address, ctypes.addressof(results))
        channel.result_bytes += channel.group.received_bytes - received_bytes
        sent_bytes = sum(each.group.sent_bytes for each in self.channels)
        SENT.add("activations", sent_bytes - self._counted[1])
        channel.raise_fault()
        return logits

    def abort(self) -> None:
        for channel in self.channels:
            channel.abort()

    def close(self) -> None:
        for channel in self.channels:
            channel.close()


def _holders(
    owned: Sequence[LotSet], held: Sequence[LotSet], manifest: Manifest
) -> tuple[Table, Table]:
    """Return masks with a bit for each rank: the holders of each expert, and the ranks that compute
    each shard. Those are always its owners, so that a rank keeps its KV cache whatever replicas
    come and go."""
    shape = manifest.shape
    of_experts, owners = (_rank_bits(lots, shape.layers, shape.experts) for lots in (held, owned))
    of_shards = np.zeros((shape.layers, manifest.shards), np.int64)
    for layer, cache in enumerate(manifest.caches):
        lots = shard_carriers(layer, shape.experts, cache.shards, cache.carriers)
        of_shards[layer, : cache.shards] = np.bitwise_or.reduce(owners[layer, lots], axis=1)
    of_shards = of_shards[[kv_source(shape, layer) for layer in range(shape.layers)]]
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
