"""Turns a choice of stages into blocks that fit their devices. Pure."""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import cache
from itertools import pairwise
from typing import NamedTuple

from coeld.ids import NodeId
from coeld.sizing.lot_sets import layer_set
from coeld.swarm.deployment.fleet import Fleet
from coeld.swarm.deployment.partition import apportion, cut, cut_layers, layer_offsets, lot_offsets
from coeld.wire.layout import Block, shares

Group = tuple[NodeId, ...]
Structure = tuple[Group, ...]
"""A structure names the devices of each stage."""


class Overflow(Enum):
    """Determines what happens to lots beyond a device's memory."""

    NONE = auto()
    OFFLOAD = auto()
    REQUANTIZE = auto()


class StageOutline(NamedTuple):
    """Describes a stage before its lots are divided."""

    layers: int
    weights: Mapping[NodeId, float]
    """This maps the stage's ranks to their relative shares."""


Outline = tuple[StageOutline, ...]


class LayoutBuilder:
    """Memory is filled first, by speed. What is left over is divided by the speed of the disks if
    it is offloaded, and by memory if it is requantized."""

    def __init__(self, fleet: Fleet, overflow: Overflow) -> None:
        self.fleet = fleet
        self.demand = fleet.demand
        self.overflow = overflow
        self._offsets = layer_offsets(self.demand)
        self._usable = cache(self.demand.usable_bytes)
        self._memory = {node: device.memory_bytes for node, device in fleet.devices.items()}
        self.limits = {node: self._limit_bytes(node) for node in fleet.devices}
        """Each device can serve at most this many bytes of lots, counted as they are stored."""

    def by_speed(self, structure: Structure, power: int = 1) -> Outline | None:
        """Divide the layers by speed. With a `power` above 1, fast devices get more than their
        share. A tail goes to the fastest stage with room, and does not count: prompts skip it."""
        demand, offsets = self.demand, self._offsets
        if demand.tail:
            structure = tuple(sorted(structure, key=self._fitness_for_tail))
        weights = [{n: float(self.fleet.devices[n].work) ** power for n in g} for g in structure]
        size = offsets[demand.tail.start if demand.tail else -1]
        wanted = self._wanted(size, structure, [sum(w.values()) for w in weights])
        borders = cut_layers(demand, range(demand.layers), wanted, [*map(self.capacity, structure)])
        if borders is None:
            return None
        return tuple(
            StageOutline(b - a, w) for (a, b), w in zip(pairwise(borders), weights, strict=True)
        )

    def with_shared_rest(self, nodes: Sequence[NodeId]) -> tuple[Block, ...] | None:
        """Place a model that fits, but not in whole layers: each device takes as many as fit, and
        those with the most room left share the rest in one last stage."""
        offsets = self._offsets
        blocks: list[Block] = []
        left: dict[NodeId, int] = {}
        for node in nodes:
            first = blocks[-1].stop if blocks else 0
            used = [n - offsets[first] for n in offsets[first:]]
            count = sum(size <= self.limits[node] for size in used) - 1
            if first + count < self.demand.layers:
                count = min(count, self.demand.last_border - first)
            left[node] = self.limits[node] - used[count]
            if count:
                blocks.append(Block(node, first, first + count, 0, count * self.demand.experts))
        rest = range(blocks[-1].stop if blocks else 0, self.demand.layers)
        if not rest:
            return None
        roomiest = sorted(left, key=lambda node: -left[node])
        for count in range(1, len(roomiest) + 1):
            group = sorted(roomiest[:count])
            rooms = [left[node] for node in group]
            if last_stage := self._divided(rest, group, rooms, rooms):
                return (*blocks, *last_stage)
        return None

    def blocks(self, outline: Outline) -> tuple[Block, ...] | None:
        """Divide the lots of each stage among its ranks. Return None if they do not fit."""
        found: list[Block] = []
        offsets = self._offsets
        for count, weights in outline:
            if not count:
                continue
            first = found[-1].stop if found else 0
            nodes = list(weights)
            size = offsets[first + count] - offsets[first]
            wanted = self._wanted(size, [(node,) for node in nodes], list(weights.values()))
            caps = [self.limits[node] for node in nodes]
            stage = self._divided(range(first, first + count), nodes, wanted, caps)
            if not stage:
                return None
            found += stage
        return tuple(found)

    def holds(self, blocks: Sequence[Block]) -> bool:
        """Check that the devices of these blocks are all there, and have room for them."""
        owned = shares(blocks, self.demand.experts).items()
        return all(self.demand.bytes_of(lots) <= self.limits.get(node, 0) for node, lots in owned)

    def requantized(self, blocks: Sequence[Block]) -> tuple[int, ...] | None:
        """Return the fewest layers that must lose bits, taking those that hurt least. Return None
        if all of them would not suffice."""
        if self.overflow is not Overflow.REQUANTIZE:
            return ()
        demand = self.demand
        layers: list[int] = []
        lots = 0
        for node, share in shares(blocks, demand.experts).items():
            for layer in demand.requantize_order or range(demand.layers):
                own = layer_set([layer], demand.experts) & ~lots
                if share & own and demand.bytes_of(share, lots) > self._memory[node]:
                    layers.append(layer)
                    lots |= own
            if demand.bytes_of(share, lots) > self._memory[node]:
                return None
        return tuple(sorted(layers))

    def _divided(
        self, layers: range, nodes: Sequence[NodeId], wanted: Sequence[float], caps: Sequence[int]
    ) -> list[Block]:
        """Return the blocks of one stage, or none if it does not fit."""
        first, stop = layers.start, layers.stop
        if first > self.demand.last_border:
            return []
        if len(nodes) == 1:
            offsets = self._offsets
            whole = Block(nodes[0], first, stop, 0, len(layers) * self.demand.experts)
            return [whole] if offsets[stop] - offsets[first] <= caps[0] else []
        borders = cut(lot_offsets(self.demand, layers), wanted, caps) or []
        ranges = zip(nodes, pairwise(borders), strict=False)
        return [Block(node, first, stop, a, b) for node, (a, b) in ranges if a < b]

    def _wanted(self, size: int, groups: Sequence[Group], weights: Sequence[float]) -> list[float]:
        """Return how many of `size` bytes each group should get, if lots could be cut anywhere."""
        memory = [sum(self._memory[node] for node in group) for group in groups]
        resident = apportion(size, weights, memory)
        if size <= sum(memory):
            return resident
        beyond = [sum(self.limits[n] - self._memory[n] for n in group) for group in groups]
        rest = apportion(size - sum(memory), [*map(self._overflow_weight, groups)], beyond)
        return [a + b for a, b in zip(resident, rest, strict=True)]

    def _overflow_weight(self, group: Group) -> float:
        if self.overflow is Overflow.OFFLOAD:
            return 1 + sum(self.fleet.devices[node].disk_mb_per_s for node in group)
        return 1 + sum(self._memory[node] for node in group)

    def _fitness_for_tail(self, group: Group) -> tuple[bool, int]:
        offsets = self._offsets
        has_room = self.capacity(group) >= offsets[-1] - offsets[self.demand.last_border]
        return has_room, sum(self.fleet.devices[node].work for node in group)

    def capacity(self, group: Group) -> int:
        if len(group) == 1:
            return self.limits[group[0]]
        return sum(self._usable(self.limits[node]) for node in group)

    def _limit_bytes(self, node: NodeId) -> int:
        demand, device = self.demand, self.fleet.devices[node]
        if self.overflow is Overflow.OFFLOAD:
            return demand.servable_bytes(device.memory_bytes, device.disk_bytes)
        if self.overflow is Overflow.REQUANTIZE:
            return demand.requantizable_bytes(device.memory_bytes)
        return device.memory_bytes
