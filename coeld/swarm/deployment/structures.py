"""Lists the structures that a search prices: which devices form which stage. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from typing import Final

from coeld.ids import NodeId
from coeld.sizing.shares import GROUP_MAX, SHARDS_MAX
from coeld.swarm.deployment.outlines import Group, LayoutBuilder, Overflow, Structure

GROUP_SIZES: Final = 1, 2, 4, 8
"""A long pipeline has groups of one of these sizes, which divide attention evenly."""


class Structures:
    """Lists the allowed structures of a builder's fleet."""

    def __init__(self, builder: LayoutBuilder) -> None:
        self._fleet, self._limits = fleet, limits = builder.fleet, builder.limits
        self._needs_all_memory = builder.overflow is Overflow.REQUANTIZE
        self.nodes = [node for node in fleet.devices if fleet.demand.usable_bytes(limits[node])]
        """These devices have room for a lot."""
        self.by_speed = sorted(self.nodes, key=lambda n: (-fleet.devices[n].work, -limits[n]))

    def short(self) -> Iterator[Structure]:
        """Yield the fastest or the largest few devices as a pipeline, as one group, and as
        pipelines of similar groups."""
        by_speed = self.by_speed
        by_size = sorted(by_speed, key=lambda node: -self._limits[node])
        for ranked in dict.fromkeys(map(tuple, (by_speed, by_size, *self.islands(by_speed)))):
            for nodes in self._prefixes(ranked):
                islands = self.islands(nodes)
                options = [*_even_groups(tuple(chain(*islands))), islands]
                yield from filter(self.is_allowed, map(_ordered, options))

    def long(self) -> Iterator[Structure]:
        """Yield pipelines of equal groups over more than SHARDS_MAX devices, for several users.

        A further stage costs a call. Among equal devices it gains only if the longest stage loses a
        layer, or the largest batch a request, so the other lengths are skipped.
        """
        fleet = self._fleet
        layers, users = fleet.demand.layers, fleet.workload.users
        if users == 1 or self._needs_all_memory or not fleet.pipelines:
            return
        islands = self.islands(self.by_speed)
        for size in GROUP_SIZES:
            groups = [each[at : at + size] for each in islands for at in range(0, len(each), size)]
            groups.sort(key=lambda group: -sum(fleet.devices[node].work for node in group))
            longest = min(len(groups), layers)
            for count in range(2, longest + 1):
                gains = any(-(-n // count) < -(-n // (count - 1)) for n in (layers, users))
                if (gains or count == longest) and sum(map(len, groups[:count])) > SHARDS_MAX:
                    yield _ordered(groups[:count])

    def other_roles(self, structure: Structure, node: NodeId) -> Iterator[Structure]:
        """Yield the structure without the device, and with it as a stage of its own, in another
        stage, paired with one rank of that, or in the place of another device."""
        rest = [tuple(other for other in group if other != node) for group in structure]
        found = [[*rest, (node,)]]
        if not self._needs_all_memory:
            found.append(rest)
        for at, group in enumerate(rest):
            others = rest[:at] + rest[at + 1 :]
            found.append([*others, (*group, node)])
            if self._needs_all_memory:
                continue
            for other in group[:SHARDS_MAX]:
                without = tuple(each for each in group if each != other)
                found.append([*others, without, (other, node)])
                found.append([*others, (*without, node)])
        return filter(self.is_allowed, map(_ordered, found))

    def is_allowed(self, structure: Structure) -> bool:
        if not self._fleet.pipelines:
            return len(structure) == 1 and len(structure[0]) <= GROUP_MAX
        return bool(structure) and all(map(self._fleet.can_group, structure))

    def _prefixes(self, ranked: Group) -> list[Group]:
        """Return the shortest few prefixes that have room. All memory is used before any layer is
        requantized."""
        if self._needs_all_memory:
            return [tuple(self.nodes)]
        demand, limits = self._fleet.demand, self._limits
        prefixes = (ranked[: count + 1] for count in range(len(ranked)))
        roomy = (p for p in prefixes if not demand.missing_bytes(map(limits.__getitem__, p)))
        return [*islice(roomy, SHARDS_MAX)]

    def islands(self, nodes: Sequence[NodeId]) -> list[Group]:
        """Divide the devices into sets with fast links among them."""
        islands: list[Group] = []
        for node in nodes:
            for at, island in enumerate(islands):
                if self._fleet.can_group((*island, node)):
                    islands[at] = (*island, node)
                    break
            else:
                islands.append((node,))
        return islands


def _even_groups(nodes: Group) -> Iterator[list[Group]]:
    """Yield the devices as a pipeline, and in one to SHARDS_MAX groups of nearly equal size."""
    for count in (len(nodes), *range(1, min(len(nodes), SHARDS_MAX + 1))):
        borders = (len(nodes) * at // count for at in range(count + 1))
        yield [nodes[begin:end] for begin, end in pairwise(borders)]


def _ordered(groups: Iterable[Iterable[NodeId]]) -> Structure:
    return tuple(sorted(filter(None, (tuple(sorted(group)) for group in groups))))
