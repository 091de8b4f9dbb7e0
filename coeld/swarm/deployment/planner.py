"""Plans one device's bid: the cheapest layout that it can find for a fleet. Pure.

Every bidder prices the obvious candidates: the fastest or the largest few devices as a pipeline, as
one tensor-parallel group, and as a pipeline of groups. It then varies its own role in the best of
them: out, in another stage, with a larger or a smaller share. Bidders therefore search different
neighbourhoods, and the auction keeps the best of all.

Stages and ranks are priced in the order of the devices' ids, so shares do not depend on the order
of joining. The best are then reordered so that holders keep as much as possible of what they have.

Shares follow speed as far as memory allows. A group needs fast, measured links, unless the model
fits no other way. If it exceeds all memory, the cheaper of offloading and requantizing wins.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.sizing.lot_sets import layer_set
from coeld.sizing.shares import GROUP_MAX, SHARDS_MAX
from coeld.swarm.deployment.context import with_context
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet
from coeld.swarm.deployment.outlines import (
    Group,
    LayoutBuilder,
    Outline,
    Overflow,
    StageOutline,
    Structure,
)
from coeld.swarm.deployment.price import quote
from coeld.swarm.deployment.standby import standby_for
from coeld.wire.layout import Block, Layout, Participant, Standing, ranks, shares, stages

LAST_RESORT_SLOWDOWN: Final = 16
"""A paused device is priced as if it were this many times slower."""
POWERS: Final = 1, 2, 16
"""The devices' speeds are raised to these powers to give their weights: from equal times to filling
the fastest first."""
VARIED: Final = 3
"""A bidder varies its role in this many structures."""
TUNING_STEPS: Final = 6
TUNING_GAIN_PERCENT: Final = 1
"""Uneven shares must gain this much, so that equal devices get equal ones."""
STAYING_BONUS_PERCENT: Final = 2
"""The layout in use gets this discount, since moving weights takes time."""


class LayoutCandidate(NamedTuple):
    price_ns: int
    blocks: tuple[Block, ...]
    requantized: tuple[int, ...]
    replicas: tuple[NodeId, ...]
    overflow: Overflow
    outline: Outline = ()


def plan(fleet: Fleet, bidder: NodeId | None, present: Layout | None = None) -> Layout | None:
    """Return the cheapest layout found, or None if the fleet cannot hold the model. Without a
    bidder, no role is varied."""
    fleet = _weighted(fleet)
    found = Search(fleet, Overflow.NONE).best(bidder, present)
    if found is None:
        kinds = [Overflow.OFFLOAD] if any(d.disk_bytes for d in fleet.devices.values()) else []
        if fleet.requantizes and fleet.demand.requantized_lot_bytes:
            kinds.append(Overflow.REQUANTIZE)
        found = _cheapest(Search(fleet, kind).best(bidder, present) for kind in kinds)
    return found and with_context(fleet, _layout(fleet, found, bidder))


def predicted_winner(fleet: Fleet) -> Layout | None:
    """Return the outcome of a round in which all devices bid."""
    bids = filter(None, (plan(fleet, node) for node in [*fleet.devices][: 2 * SHARDS_MAX]))
    return min(bids, key=lambda layout: layout.price_ns, default=None)


def price_ns(fleet: Fleet, layout: Layout) -> int:
    """Price a layout with the present offers, which must include all its holders."""
    model = CostModel(_weighted(fleet), layout.offloading)
    return quote(model, layout.primary, len(layout.requantized)).price_ns


def _weighted(fleet: Fleet) -> Fleet:
    """Sort the devices by id, and slow down those that are a last resort."""
    devices = dict(sorted(fleet.devices.items()))
    for node, device in devices.items():
        if device.standing is Standing.LAST_RESORT:
            devices[node] = replace(
                device,
                asks=False,
                mb_per_s=device.mb_per_s // LAST_RESORT_SLOWDOWN,
                row_mb_per_s=device.row_mb_per_s // LAST_RESORT_SLOWDOWN,
                disk_mb_per_s=device.disk_mb_per_s // LAST_RESORT_SLOWDOWN,
            )
    return replace(fleet, devices=devices)


def _layout(fleet: Fleet, found: LayoutCandidate, bidder: NodeId | None) -> Layout:
    requantized = layer_set(found.requantized, fleet.demand.experts)
    return Layout(
        fleet.demand.experts,
        tuple(Participant(node, d.work, d.standing) for node, d in fleet.devices.items()),
        found.blocks,
        standby_for(fleet, found.blocks, requantized),
        found.replicas,
        found.requantized,
        offloading=found.overflow is Overflow.OFFLOAD,
        price_ns=found.price_ns,
        bidder=bidder,
    )


def _cheapest(candidates: Iterable[LayoutCandidate | None]) -> LayoutCandidate | None:
    return min(filter(None, candidates), key=lambda each: each.price_ns, default=None)


class Search:
    """Searches the layouts with one kind of overflow."""

    def __init__(self, fleet: Fleet, overflow: Overflow) -> None:
        self._fleet = fleet
        self._overflow = overflow
        self._builder = LayoutBuilder(fleet, overflow)
        self._model = CostModel(fleet, overflow is Overflow.OFFLOAD)
        self._nodes = [
            n for n in fleet.devices if fleet.demand.usable_bytes(self._builder.limits[n])
        ]
        self._priced: dict[tuple[Block, ...], LayoutCandidate | None] = {}

    def best(self, bidder: NodeId | None, present: Layout | None) -> LayoutCandidate | None:
        if self._fleet.demand.missing_bytes(self._builder.limits.values()):
            return None
        tried: dict[Structure, LayoutCandidate] = {}
        promising = self._promising(tried, self._structures())
        found = tried[promising[0]] if promising else None
        if bidder in self._nodes:
            varied = (new for each in promising for new in self._other_roles(each, bidder))
            found = _cheapest(self._tuned(tried[e], bidder) for e in self._promising(tried, varied))
        if found and present:
            found = self._reordered(found, present)
        return _cheapest([self._kept(present), found or self._over_slow_links()])

    def _reordered(self, found: LayoutCandidate, present: Layout) -> LayoutCandidate:
        """Choose the order that moves the fewest lots. Holders may lack the memory to load other
        lots beside theirs, so answers would wait."""
        held = shares(present.primary, present.experts)

        def moved(candidate: LayoutCandidate) -> int:
            now = shares(candidate.blocks, present.experts)
            return sum((now[node] & ~held[node]).bit_count() for node in now.keys() & held)

        limit_ns = found.price_ns * (100 + TUNING_GAIN_PERCENT) // 100
        others = filter(None, map(self._outlined, _orders(found.outline, present.primary)))
        return min([found, *(each for each in others if each.price_ns <= limit_ns)], key=moved)

    def _promising(
        self, tried: dict[Structure, LayoutCandidate], structures: Iterable[Structure]
    ) -> list[Structure]:
        """Add these structures to `tried`, and return the cheapest few of all."""
        for structure in dict.fromkeys(structures):
            if structure not in tried and (candidate := self._balanced(structure)):
                tried[structure] = candidate
        return sorted(tried, key=lambda each: tried[each].price_ns)[:VARIED]

    def _structures(self) -> Iterator[Structure]:
        devices, limits = self._fleet.devices, self._builder.limits
        by_speed = sorted(self._nodes, key=lambda node: (-devices[node].work, -limits[node]))
        by_size = sorted(by_speed, key=lambda node: -limits[node])
        for ranked in dict.fromkeys(map(tuple, (by_speed, by_size, *self._islands(by_speed)))):
            for nodes in self._prefixes(ranked):
                options: list[list[Group]] = [[(n,) for n in nodes], [nodes], self._islands(nodes)]
                yield from filter(self._is_allowed, map(_ordered, options))

    def _prefixes(self, ranked: Group) -> list[Group]:
        """Return the shortest few prefixes that have room. All memory is used before any layer is
        requantized."""
        if self._overflow is Overflow.REQUANTIZE:
            return [tuple(self._nodes)]
        demand, limits = self._fleet.demand, self._builder.limits
        prefixes = (ranked[: count + 1] for count in range(len(ranked)))
        roomy = [p for p in prefixes if not demand.missing_bytes(map(limits.__getitem__, p))]
        return roomy[:SHARDS_MAX]

    def _islands(self, nodes: Sequence[NodeId]) -> list[Group]:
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

    def _is_allowed(self, structure: Structure) -> bool:
        if not self._fleet.pipelines:
            return len(structure) == 1 and len(structure[0]) <= GROUP_MAX
        return bool(structure) and all(map(self._fleet.can_group, structure))

    def _other_roles(self, structure: Structure, node: NodeId) -> Iterator[Structure]:
        """Yield the structure without the device, and with it as a stage of its own, in another
        stage, paired with one rank of that, or in the place of another device."""
        rest = [tuple(other for other in group if other != node) for group in structure]
        needs_all_memory = self._overflow is Overflow.REQUANTIZE
        found = [[*rest, (node,)]]
        if not needs_all_memory:
            found.append(rest)
        for at, group in enumerate(rest):
            others = rest[:at] + rest[at + 1 :]
            found.append([*others, (*group, node)])
            if needs_all_memory:
                continue
            for other in group[:SHARDS_MAX]:
                without = tuple(each for each in group if each != other)
                found.append([*others, without, (other, node)])
                found.append([*others, (*without, node)])
        return filter(self._is_allowed, map(_ordered, found))

    def _balanced(self, structure: Structure) -> LayoutCandidate | None:
        """Return the best of a few ways to divide the model by speed."""
        works = {self._fleet.devices[node].work for group in structure for node in group}
        powers = POWERS if len(works) > 1 else POWERS[:1]
        return _cheapest(self._outlined(self._builder.by_speed(structure, p)) for p in powers)

    def _tuned(self, found: LayoutCandidate, node: NodeId) -> LayoutCandidate:
        """Change the share of one device step by step, as long as that lowers the price."""
        for _ in range(TUNING_STEPS):
            better = _cheapest(map(self._outlined, _other_shares(found.outline, node)))
            if not better or better.price_ns * 100 > found.price_ns * (100 - TUNING_GAIN_PERCENT):
                break
            found = better
        return found

    def _over_slow_links(self) -> LayoutCandidate | None:
        """Place a model that fits only if some layers are divided, however slow that is."""
        nodes = tuple(self._nodes[:GROUP_MAX])
        mostly_whole = self._builder.with_shared_rest(nodes) if self._fleet.pipelines else None
        return _cheapest([self._quoted(mostly_whole), self._balanced((nodes,))])

    def _kept(self, present: Layout | None) -> LayoutCandidate | None:
        """Price the layout in use with its discount, if it is still possible."""
        if present is None or not self._builder.holds(present.primary):
            return None
        if not self._is_allowed(tuple(tuple(ranks(s)) for s in stages(present.primary))):
            return None
        found = self._quoted(present.primary)
        return found and found._replace(
            price_ns=found.price_ns * (100 - STAYING_BONUS_PERCENT) // 100
        )

    def _outlined(self, outline: Outline | None) -> LayoutCandidate | None:
        found = self._quoted(self._builder.blocks(outline)) if outline else None
        return found._replace(outline=outline) if found and outline else None

    def _quoted(self, blocks: tuple[Block, ...] | None) -> LayoutCandidate | None:
        if not blocks:
            return None
        if blocks not in self._priced:
            self._priced[blocks] = None
            if (layers := self._builder.requantized(blocks)) is not None:
                price, replicas = quote(self._model, blocks, len(layers))
                self._priced[blocks] = LayoutCandidate(
                    price, blocks, layers, replicas, self._overflow
                )
        return self._priced[blocks]


def _ordered(groups: Iterable[Iterable[NodeId]]) -> Structure:
    return tuple(sorted(filter(None, (tuple(sorted(group)) for group in groups))))


def _orders(outline: Outline, present: Sequence[Block]) -> Iterator[Outline]:
    """Yield the outline with the holders in their present order, and all new devices between any
    two of them."""
    holders = {node: at for at, node in enumerate(ranks(tuple(present)))}
    for gap in range(len(holders) + 1):
        places = {node: holders.get(node, gap - 0.5) for part in outline for node in part.weights}
        yield _sorted_outline(outline, places)


def _sorted_outline(outline: Outline, places: Mapping[NodeId, float]) -> Outline:
    """Sort the ranks of each stage by their places, and the stages by their first ranks."""
    parts = []
    for part in outline:
        nodes = sorted(part.weights, key=lambda node: places[node])
        parts.append(StageOutline(part.layers, {node: part.weights[node] for node in nodes}))
    return tuple(sorted(parts, key=lambda part: min(places[node] for node in part.weights)))


def _other_shares(outline: Outline, node: NodeId) -> Iterator[Outline]:
    """Yield the outline with layers moved between a device's stage and another, or with its weight
    in a group changed."""
    for at, own in enumerate(outline):
        if node not in own.weights:
            continue
        if len(own.weights) > 1:
            for factor in (0.5, 0.8, 1.25, 2):
                weights = {**own.weights, node: own.weights[node] * factor}
                yield *outline[:at], StageOutline(own.layers, weights), *outline[at + 1 :]
        for other, part in enumerate(outline):
            for gained in (-3, -1, 1, 3):
                if other != at and -own.layers <= gained <= part.layers:
                    parts = list(outline)
                    parts[at] = StageOutline(own.layers + gained, own.weights)
                    parts[other] = StageOutline(part.layers - gained, part.weights)
                    yield tuple(parts)
