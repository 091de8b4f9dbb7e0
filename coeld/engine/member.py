"""One device's part in a group that computes each layer together (coeld.engine.lead).

The same graphs as for a device alone, with tables that say who holds what. The kernels talk to the
other devices by themselves, at the end of each half of a layer (coeld/engine/native/step.h).
"""

import ctypes
import time
import weakref
from collections.abc import Mapping
from typing import Final

import numpy as np

from coeld.compression.rows import losses_in_step
from coeld.datapath.frames import ROWS_MAX
from coeld.datapath.ports import Pass, Rows
from coeld.engine.experts import ExpertSet, Held
from coeld.engine.graphs import Table
from coeld.engine.kvcache import KVCache, mapped
from coeld.engine.native import structs
from coeld.engine.native.structs import Fault
from coeld.engine.trunk import Trunk
from coeld.errors import FrameError, PeerGone, PeerRefused, PeerSlow
from coeld.host.cgroups import cpu_cores
from coeld.peers.groups import Plan
from coeld.shares import borders, carriers, dealt, layer_bits
from coeld.store.manifest import Manifest

FAULTS: Final = {
    Fault.GONE: (PeerGone, "has left the group"),
    Fault.LATE: (PeerSlow, "has not kept step"),
    Fault.WRONG: (FrameError, "has sent a share of another exchange or shape, or NaN"),
    Fault.REJECTED: (PeerRefused, "has rejected this device's share"),
}
TILE_MAX: Final = 256
"""As in tiles.h: by as much the sums of a row are padded."""


class Member:
    """One thread. Between passes it keeps no weights in memory."""

    def __init__(
        self, trunk: Trunk, experts: ExpertSet, plan: Plan, wires: Mapping[int, int]
    ) -> None:
        """`wires`: the connection to each other place; one that has none is not waited for."""
        self.trunk, self._experts, self.plan = trunk, experts, plan
        shape, self._promised = trunk.shape, plan.seats[plan.place].bits
        self._holders = _holders(plan, trunk.manifest)
        self._covered = [bool(layer.all()) for layer in self._holders[0]]
        self._tables = self._holders
        self._tabled: weakref.ref[Held] | None = None
        room = 9 * ROWS_MAX * (shape.hidden + TILE_MAX) + 4 * shape.vocab
        self._buffers = mapped((len(plan.seats), room), np.dtype(np.uint8))
        self.group = structs.Group(plan.place, len(plan.seats), room, exchange=plan.number)
        self.members = self.group.members[: len(plan.seats)]
        logits = borders(shape.vocab, [seat.work if seat.bits else 0 for seat in plan.seats])
        for place, (member, seat) in enumerate(zip(self.members, plan.seats, strict=True)):
            member.wire, member.work = wires.get(place, -1), seat.work
            member.first, member.stop = logits[place : place + 2]
            member.buffer = self._buffers[place].ctypes.data
        self._quota = cpu_cores()
        self.told = structs.Pass()
        """Of the last pass."""

    def covers(self, layers: range) -> bool:
        """Whether the group has all of their lots."""
        return all(self._covered[layers.start : layers.stop])

    def run(self, asked: Pass, patience_s: float, error: float = 0.0) -> Rows:
        """As Trunk.run, but that only the leader gets logits. Sums may err by `error`. Raises
        PeerError: then the group is over."""
        held, cache, group = self._experts.held, asked.cache, self.group
        assert isinstance(cache, KVCache)
        assert len(asked.x) <= ROWS_MAX
        needed = self._promised & layer_bits(asked.layers, self.trunk.shape.experts)
        if needed & ~held.bits or not self.covers(asked.layers):
            raise PeerRefused("experts of these layers have been given away")
        self.told = self._told(held, error)
        group.patience_us, group.since_us = int(patience_s * 1e6), time.monotonic_ns() // 1000
        del cache.tokens[cache.length :]
        me, cpu_s = self.members[group.me], time.process_time()
        busy_us, out = me.busy_us, self.trunk.run(asked, self.told)
        if self._quota:  # its pauses fall between exchanges, and look like waiting for others
            granted_us = int((time.process_time() - cpu_s) * 1e6 / self._quota)
            me.busy_us = max(me.busy_us, busy_us + granted_us)
        if group.fault:
            kind, what = FAULTS[group.fault]
            raise kind(f"{self.plan.seats[group.culprit].node} {what}")
        if len(known := cache.tokens) == cache.length and not error:
            known += asked.tokens
        cache.kept_tokens = max(cache.kept_tokens, cache.length + len(asked.x))
        return out

    def _told(self, held: Held, error: float) -> structs.Pass:
        if self._tabled is None or self._tabled() is not held:
            self._tables = held.experts.copy(), held.shards.copy()
            self._tabled = weakref.ref(held)
            for table, holders in zip(self._tables, self._holders, strict=True):
                table[..., -1] = holders
        told = self.trunk.told(*self._tables)
        told.group = ctypes.addressof(self.group)
        losses = losses_in_step(error, len(self.members))
        told.coarse, told.pruning.allowed, told.fusion.allowed = losses
        return told


def _holders(plan: Plan, manifest: Manifest) -> tuple[Table, Table]:
    """For the tables of what is held, a bit for each place: of those that hold an expert, and of
    the one that computes a shard, whose keys and values stay where they are."""
    shape, shards = manifest.shape, manifest.shards
    of_experts = np.zeros((shape.layers, shape.experts), np.int64)
    for place, seat in enumerate(plan.seats):
        held = np.unpackbits(
            np.frombuffer(seat.held or b"\0", np.uint8), None, of_experts.size, "little"
        )
        of_experts |= held.reshape(of_experts.shape).astype(np.int64) << place
    of_shards, works = np.zeros((shape.layers, shards), np.int64), [s.work for s in plan.seats]
    for layer in np.flatnonzero(of_experts.all(axis=1)).tolist():
        holders = of_experts[layer, carriers(layer, shape.experts, shards)].tolist()
        of_shards[layer] = [1 << place for place in dealt(holders, works)]
    rows = enumerate(of_experts)
    of_shared = [row[carriers(at, shape.experts, manifest.shared_slices)] for at, row in rows]
    return np.hstack([of_experts, of_shared]), of_shards
