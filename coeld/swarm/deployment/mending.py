"""Lists the outlines that stay close to the present layout. Pure.

The stages keep their order, and the ranks their places. Devices that are gone, paused or cut off
from their group drop out. Free devices take their places, join the smallest groups, or form further
stages. Layers then pass from the busiest stage to the nearest that has time and room for them.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import median_high
from typing import NamedTuple

from coeld.ids import NodeId
from coeld.sizing.shares import SHARDS_MAX
from coeld.swarm.deployment.outlines import Group, LayoutBuilder, Outline, StageOutline
from coeld.swarm.deployment.partition import layer_offsets
from coeld.swarm.deployment.structures import Structures
from coeld.wire.layout import Block, Layout, Standing, ranks, stages


class StageDraft(NamedTuple):
    """Describes one stage. It may have no devices left, or no layers yet."""

    layers: int
    group: Group


class Mending:
    """Mends the present layout for a builder's fleet."""

    def __init__(self, builder: LayoutBuilder, structures: Structures, present: Layout) -> None:
        self._builder, self._structures = builder, structures
        self._devices = devices = builder.fleet.devices
        able = (n for n in structures.by_speed if devices[n].standing is not Standing.LAST_RESORT)
        self._able = sorted(able, key=lambda node: (-devices[node].work, node in present.devices))
        """Among equals, standbys come last, because others might have to take over their lots."""
        self._stages = stages(present.primary)
        self._sizes = {
            tuple(ranks(stage)): {block.device: block.size for block in stage}
            for stage in self._stages
        }
        self._layer_bytes = layer_offsets(builder.demand)[-1] / builder.demand.layers

    def outlines(self) -> Iterator[Outline]:
        """Yield each choice of groups with the fewest moved layers, with a few more, with all that
        relieve the busiest stage, and divided anew by speed."""
        for drafts in dict.fromkeys(map(tuple, self._drafts())):
            if not self._structures.is_allowed(structure := _groups(drafts)):
                continue
            steps = [*self._relieved(drafts)]
            yield from map(self._outline, (*steps[:2], *steps[-1:]))
            if by_speed := self._builder.by_speed(structure):
                yield by_speed

    def _drafts(self) -> Iterator[Sequence[StageDraft]]:
        """Yield what remains of the stages, and then some ways to use the free devices."""
        free, remains = self._able, []
        for stage in self._stages:
            group = self._connected(tuple(node for node in ranks(stage) if node in free))
            free = [node for node in free if node not in group]
            remains.append(StageDraft(len(stage[0].layers), group))
        yield remains
        refilled, free = self._refilled(remains, free)
        yield refilled
        if free and _groups(refilled):
            fastest = [n for n in free if self._devices[n].work == self._devices[free[0]].work]
            for newcomers in free[:1], fastest[:SHARDS_MAX]:
                yield self._with_larger_groups(refilled, newcomers)
            size = median_high(map(len, _groups(refilled)))
            islands = self._structures.islands(fastest)
            groups = [each[at : at + size] for each in islands for at in range(0, len(each), size)]
            for further in groups[:1], groups:
                yield self._with_further_stages(refilled, further)

    def _connected(self, group: Group) -> Group:
        """Return the largest part of a group whose links are still fast enough."""
        if not group or self._structures.is_allowed((group,)):
            return group
        return max(self._structures.islands(group), key=len)

    def _refilled(
        self, drafts: Sequence[StageDraft], free: Sequence[NodeId]
    ) -> tuple[list[StageDraft], list[NodeId]]:
        """Give each vacant place to the fastest free device. Also return those that stay free."""
        found, left = [], [*free]
        for stage, (layers, group) in zip(self._stages, drafts, strict=True):
            for at, node in enumerate(ranks(stage)):
                able = (each for each in left if self._can_join(group, each))
                if node not in group and (successor := next(able, None)):
                    group = (*group[:at], successor, *group[at:])
                    left.remove(successor)
            found.append(StageDraft(layers, group))
        return found, left

    def _with_larger_groups(
        self, drafts: Sequence[StageDraft], nodes: Sequence[NodeId]
    ) -> list[StageDraft]:
        """Add each device to the smallest group, in the middle, which moves the fewest lots."""
        found = [*drafts]
        for node in nodes:
            order = sorted(enumerate(found), key=lambda s: (len(s[1].group), -self._time(s[1])))
            for at, (layers, group) in order:
                if self._can_join(group, node):
                    middle = len(group) // 2
                    found[at] = StageDraft(layers, (*group[:middle], node, *group[middle:]))
                    break
        return found

    def _with_further_stages(
        self, drafts: Sequence[StageDraft], groups: Sequence[Group]
    ) -> list[StageDraft]:
        """Spread new stages evenly among the busiest ones."""
        found, times = [*drafts], [*map(self._time, drafts)]
        busiest = [at for at, time in enumerate(times) if time == max(times)]
        for number, group in reversed([*enumerate(groups)]):
            at = busiest[((2 * number + 1) * len(busiest) - 1) // (2 * len(groups))]
            found.insert(at + 1, StageDraft(0, group))
        return found

    def _relieved(self, drafts: Sequence[StageDraft]) -> Iterator[list[StageDraft]]:
        """Yield the stages once all have room, and again whenever the busiest has become faster."""
        counts = [each.layers for each in drafts]
        speeds = [self._speed(each.group) for each in drafts]
        rooms = [self._builder.capacity(each.group) / self._layer_bytes for each in drafts]

        def time(at: int, more: int = 0) -> float:
            layers = counts[at] + more
            return math.inf if layers > rooms[at] else layers and layers / speeds[at]

        places, shortest = range(len(drafts)), math.inf
        while True:
            giver = max(places, key=time)
            if (longest := time(giver)) < shortest:
                shortest = longest
                yield [each._replace(layers=n) for each, n in zip(drafts, counts, strict=True)]
            if not (takers := [at for at in places if time(at, 1) < longest]):
                return
            counts[giver] -= 1
            counts[min(takers, key=lambda at: (abs(at - giver), time(at, 1)))] += 1

    def _outline(self, drafts: Sequence[StageDraft]) -> Outline:
        """An unchanged group keeps its shares, and the others divide their layers by speed."""

        def weights(group: Group) -> Mapping[NodeId, float]:
            return self._sizes.get(group) or {node: self._devices[node].work for node in group}

        return tuple(StageOutline(layers, weights(group)) for layers, group in drafts if layers)

    def _can_join(self, group: Group, node: NodeId) -> bool:
        return self._structures.is_allowed(((*group, node),))

    def _speed(self, group: Group) -> int:
        return sum(self._devices[node].work for node in group)

    def _time(self, draft: StageDraft) -> float:
        return draft.layers / self._speed(draft.group) if draft.group else math.inf


def _groups(drafts: Sequence[StageDraft]) -> tuple[Group, ...]:
    return tuple(each.group for each in drafts if each.group)


def orders(outline: Outline, present: Sequence[Block]) -> Iterator[Outline]:
    """Yield a fresh outline with the holders in their present order, and all new devices between
    any two of them."""
    holders = {node: at for at, node in enumerate(ranks(tuple(present)))}
    has_new = any(node not in holders for part in outline for node in part.weights)
    for gap in range(len(holders) + 1 if has_new else 1):
        places = {node: holders.get(node, gap - 0.5) for part in outline for node in part.weights}
        yield _sorted_outline(outline, places)


def _sorted_outline(outline: Outline, places: Mapping[NodeId, float]) -> Outline:
    """Sort the ranks of each stage by their places, and the stages by their first ranks."""
    parts = []
    for part in outline:
        nodes = sorted(part.weights, key=lambda node: places[node])
        parts.append(StageOutline(part.layers, {node: part.weights[node] for node in nodes}))
    return tuple(sorted(parts, key=lambda part: min(places[node] for node in part.weights)))
