"""Predicts what the loss of one device costs an answer: its pause, and its speed afterwards. Pure.

The pause is the call deadline, and then what the slowest survivor needs: it reads the weights that
it has not in memory, and the KV copies that have spilled, from the same disk; and all compute the
tokens without a copy again. Until the device is back, the survivors offload the experts that their
larger KV caches displace (coeld.engine.serving.budget).
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.planning.fleet import Machine
from coeld.planning.memory import DeviceMemory, copied_tokens
from coeld.settings.engine import EngineSettings
from coeld.sizing.context import COPY_PAGES, PAGE_TOKENS, cache_share
from coeld.sizing.lot_sets import LotSet
from coeld.swarm.deployment.context import survivor_room_bytes
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet
from coeld.wire.layout import Layout, shares, stages

NOTICING_S: Final = EngineSettings().call_deadline_ms / 1000
RESTORE_PASSES: Final = 20
"""Decrypting a spilled copy and moving it into its page takes as long as reading so many times its
size in weights."""
PAGE_CALLS: Final = 2
"""Each page also costs as much as serving so many calls. `benchmarks/run spilling` checks both."""


class LossCost(NamedTuple):
    """Predicts the worst loss of one device in mid-answer."""

    context_tokens: int
    recomputed_tokens: int
    recompute_s: float
    weights_s: float | None
    copies_s: float | None
    """A survivor reads weights and KV copies for so long; None if its disk's speed is not known."""
    tokens_per_s: float
    survivors_tokens_per_s: float
    """Decode has these speeds at that context, before the loss and until the device is back. The
    second is 0 if the survivors cannot hold the model and the conversation."""

    @property
    def pause_s(self) -> float:
        return NOTICING_S + (self.weights_s or 0) + (self.copies_s or 0) + self.recompute_s


class Holder(NamedTuple):
    """Describes a device of a plan before the loss."""

    machine: Machine
    memory: DeviceMemory
    held: LotSet
    """It has these lots in memory."""


class LossModel(NamedTuple):
    """Predicts losses for the requests of one device."""

    fleet: Fleet
    layout: Layout
    holders: Mapping[NodeId, Holder]
    asker: NodeId

    def worst(self, tokens: int) -> LossCost:
        """Return the longest pause, with the lowest speed. A device beside the asker must hold a
        share, and all must have a standby."""
        costs = [self._cost(lost, tokens) for lost in sorted(self.layout.holders - {self.asker})]
        slowest = min(each.survivors_tokens_per_s for each in costs)
        return max(costs, key=lambda each: each.pause_s)._replace(survivors_tokens_per_s=slowest)

    def _cost(self, lost: NodeId, tokens: int) -> LossCost:
        demand, fleet = self.fleet.demand, self.fleet
        blocks = self.layout.blocks([lost]) or ()
        route, after = stages(blocks), shares(blocks, demand.experts)
        uncopied = PAGE_TOKENS * (COPY_PAGES if demand.state_bytes else 1)
        memories = [each.memory for each in self.holders.values()]
        kept = max(0, min(copied_tokens(memories, tokens, on_disk=True), tokens - uncopied))
        rooms = {node: self._room_bytes(node, lots, tokens) for node, lots in after.items()}
        reads = [self._reading_s(node, after[node], rooms[node] or 0, tokens) for node in after]
        slowest = None if None in reads else max(filter(None, reads), key=sum)

        smaller = {n: replace(fleet.devices[n], memory_bytes=rooms[n] or 0) for n in after}
        # The cost model would count requantized lots in their stored size.
        offloading = not self.layout.requantized
        survivors = CostModel(
            replace(fleet, devices={**fleet.devices, **smaller}), offloading, tokens
        )
        speed = 0 if None in rooms.values() else 1e9 / sum(survivors.token(route, self.asker))
        # A replay is one batch, whose weights are counted already.
        replaying = survivors if speed and tokens - kept > uncopied else CostModel(fleet)
        before = CostModel(fleet, self.layout.offloading, tokens)
        speed_before = 1e9 / sum(before.token(stages(self.layout.primary), self.asker))
        return LossCost(
            tokens,
            tokens - kept,
            round(replaying.prompt_ns(route, self.asker, tokens - kept, kept) / 1e9, 3),
            round(slowest[0], 3) if slowest else None,
            round(slowest[1], 3) if slowest else None,
            round(speed_before, 3),
            round(speed, 3),
        )

    def _room_bytes(self, node: NodeId, lots: LotSet, tokens: int) -> int | None:
        """Return a survivor's memory for its lots, or None if it cannot hold the conversation."""
        demand, fleet = self.fleet.demand, self.fleet
        device, (machine, memory, _held) = fleet.devices[node], self.holders[node]
        cache_bytes = cache_share(demand, lots).bytes(tokens)
        room = min(device.memory_bytes, memory.shared - demand.trunk_bytes - cache_bytes)
        size = demand.bytes_of(lots, self.layout.requantized_lots)
        if size <= room:
            return room
        offloads = size <= demand.servable_bytes(room, machine.offload_bytes)
        fits = cache_bytes <= survivor_room_bytes(fleet, self.layout, node, lots)
        return room if offloads and fits else None

    def _reading_s(
        self, node: NodeId, lots: LotSet, room_bytes: int, tokens: int
    ) -> tuple[float, float] | None:
        """Return how long a survivor reads weights and copies, or None if that is not known."""
        demand, (machine, memory, held) = self.fleet.demand, self.holders[node]
        owned = shares(self.layout.primary, demand.experts).get(node, 0)
        held_bytes = demand.bytes_of(lots & held, self.layout.requantized_lots)
        # The KV cache displaces any experts, and not first those that no request needs.
        all_bytes = max(held_bytes, memory.weights - demand.trunk_bytes)
        displaced = min(held_bytes, max(0, all_bytes - room_bytes)) if room_bytes else 0
        weights = demand.bytes_of(lots & ~held) + displaced
        copies = 0
        if not memory.protects(tokens, tokens):
            before, after = (cache_share(demand, each) for each in (owned, lots))
            copies = after.resuming_bytes(tokens) - before.resuming_bytes(tokens)
        if not (speed := machine.disk_mb_per_s * 1e6):
            return None if weights or copies else (0.0, 0.0)
        device, pages = self.fleet.devices[node], tokens // PAGE_TOKENS if copies else 0
        restoring_s = device.read_ns(RESTORE_PASSES * copies) / 1e9
        restoring_s += pages * PAGE_CALLS * device.cut_us / 1e6
        return weights / speed, copies / speed + restoring_s
