"""Plans one device's bid: the cheapest layout that it can find for a fleet. Pure.

Every bidder prices the obvious candidates (`structures`): pipelines, one tensor-parallel group, and
pipelines of similar groups. It then varies its own role in the best of them: out, in another stage,
with a larger or a smaller share. Bidders therefore search different neighbourhoods, and the auction
keeps the best of all.

Stages and ranks are priced in the order of the devices' ids, so shares do not depend on the order
of joining. That fresh plan then competes with the layout in use and its repairs (`mending`), and
each pays for the weights that it moves (`moves`).

Shares follow speed as far as memory allows. A group needs fast, measured links, unless the model
fits no other way. If it exceeds all memory, the cheaper of offloading and requantizing wins.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from itertools import takewhile
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.sizing.lot_sets import layer_set
from coeld.sizing.shares import GROUP_MAX, SHARDS_MAX
from coeld.swarm.deployment.context import with_context
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, taking_part, usable_by
from coeld.swarm.deployment.mending import Mending, orders
from coeld.swarm.deployment.moves import Moves
from coeld.swarm.deployment.outlines import (
    LayoutBuilder,
    Outline,
    Overflow,
    StageOutline,
    Structure,
)
from coeld.swarm.deployment.price import Pricing, Times
from coeld.swarm.deployment.standby import standby_for
from coeld.swarm.deployment.structures import Structures
from coeld.wire.layout import Block, Layout, Participant, Standing, ranks, stages
from coeld.wire.workload import DEFAULT_WORKLOAD

LAST_RESORT_SLOWDOWN: Final = 16
"""A paused device is priced as if it were this many times slower."""
POWERS: Final = 1, 2, 16
"""The devices' speeds are raised to these powers to give their weights: from equal times to filling
the fastest first."""
VARIED: Final = 3
"""A bidder varies its role in this many structures."""
NEAR_PERCENT: Final = 10
"""It also varies those that fewer devices would have, if they cost at most this much more than the
best. Otherwise one more device could make the search miss a layout that it had found."""
VARIED_BLOCKS_MAX: Final = 2500
"""A bidder prices about this many blocks while it varies its role, and as many for its share. That
keeps a bid short in a large swarm: the agent does nothing else meanwhile."""
VARIED_BLOCKS_MAX_BESIDE_LONG: Final = 500
"""This replaces that limit if it has also priced long pipelines for several users."""
TUNING_STEPS: Final = 6
TUNING_GAIN_PERCENT: Final = 1
"""Uneven shares must gain this much, so that equal devices get equal ones."""
REPAIRED_SPEED_PERCENT_MIN: Final = 91
"""Whatever it saves in moves, a layout must have this part of the fresh plan's speed, so repairs do
not add up. A round that `drift` opens promises a larger gain, and therefore ends the drift."""
SURCHARGE_PERCENT_MAX: Final = 8
"""A bid shows at most this much of the cost of its moves, because its price also serves as the
prediction of its speed."""
DECODE_LOSS_PERCENT: Final = 2
PREFILL_GAIN_PERCENT: Final = 30
"""The default workload is a guess. For it, more devices may lose more than DECODE_LOSS_PERCENT of
the decode speed only if they gain this much in prefill, and no device can answer alone."""


class LayoutCandidate(NamedTuple):
    price_ns: int
    times: Times
    holders: int
    blocks: tuple[Block, ...]
    requantized: tuple[int, ...]
    replicas: tuple[NodeId, ...]
    overflow: Overflow
    outline: Outline = ()


def plan(fleet: Fleet, bidder: NodeId | None, present: Layout | None = None) -> Layout | None:
    """Return the cheapest layout found, or None if the fleet cannot hold the model. Without a
    bidder, no role is varied."""
    return _bid(_weighted(fleet), bidder, present, {})


def _bid(
    fleet: Fleet, bidder: NodeId | None, present: Layout | None, searches: dict[Overflow, "Search"]
) -> Layout | None:
    """Bids for one fleet may share their `searches`, so that no layout is priced twice."""

    def best(kind: Overflow) -> LayoutCandidate | None:
        if kind not in searches:
            searches[kind] = Search(fleet, kind)
        return searches[kind].best(bidder, present)

    found = best(Overflow.NONE)
    if found is None:
        kinds = [Overflow.OFFLOAD] if any(d.disk_bytes for d in fleet.devices.values()) else []
        if fleet.requantizes and fleet.demand.requantized_lot_bytes:
            kinds.append(Overflow.REQUANTIZE)
        found = _cheapest(map(best, kinds))
    return found and with_context(fleet, _layout(fleet, found, bidder, present), present)


def predicted_winner(fleet: Fleet) -> Layout | None:
    """Return the outcome of a round in which all devices that take part bid."""
    ranked = sorted(fleet.devices.items(), key=lambda each: (-each[1].mb_per_s, each[0]))
    count = taking_part(fleet.demand, [device.memory_bytes for _, device in ranked])
    count = max(count, usable_by(fleet.workload.users))
    fleet = _weighted(replace(fleet, devices=dict(ranked[:count])))
    searches: dict[Overflow, Search] = {}
    bidders = [node for node, _ in ranked[: min(count, 2 * SHARDS_MAX)]]
    bids = filter(None, (_bid(fleet, node, None, searches) for node in bidders))
    return min(bids, key=lambda layout: layout.price_ns, default=None)


def price_ns(fleet: Fleet, layout: Layout, without: Collection[NodeId] = ()) -> int:
    """Price a layout with the present offers and workload, and with standbys in place of some
    holders. All devices that then compute must offer."""
    blocks = layout.blocks(without) or layout.primary
    pricing = Pricing(CostModel(_weighted(fleet), layout.offloading))
    return pricing.price_ns(pricing.slowest(blocks, layout.replicas), len(layout.requantized))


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


def _layout(
    fleet: Fleet, found: LayoutCandidate, bidder: NodeId | None, present: Layout | None
) -> Layout:
    requantized = layer_set(found.requantized, fleet.demand.experts)
    return Layout(
        fleet.demand.experts,
        tuple(Participant(n, d.work, d.standing, d.pace.percent) for n, d in fleet.devices.items()),
        found.blocks,
        standby_for(fleet, found.blocks, requantized, present),
        found.replicas,
        found.requantized,
        offloading=found.overflow is Overflow.OFFLOAD,
        price_ns=found.price_ns,
        bidder=bidder,
        workload=fleet.workload,
    )


def _cheapest(candidates: Iterable[LayoutCandidate | None]) -> LayoutCandidate | None:
    return min(filter(None, candidates), key=lambda each: each.price_ns, default=None)


class Search:
    """Searches the layouts with one kind of overflow."""

    def __init__(self, fleet: Fleet, overflow: Overflow) -> None:
        self._fleet = fleet
        self._overflow = overflow
        self._builder = LayoutBuilder(fleet, overflow)
        self._pricing = Pricing(CostModel(fleet, overflow is Overflow.OFFLOAD))
        self._structures = Structures(self._builder)
        self._priced: dict[tuple[Block, ...], LayoutCandidate | None] = {}
        self._blocks_left = 0
        """The present variation may price so many more blocks."""

    def best(self, bidder: NodeId | None, present: Layout | None) -> LayoutCandidate | None:
        if self._fleet.demand.missing_bytes(self._builder.limits.values()):
            return None
        tried: dict[Structure, LayoutCandidate] = {}
        long = dict.fromkeys(self._structures.long())
        for structure in long:
            if candidate := self._outlined(self._builder.by_speed(structure)):
                tried[structure] = candidate
        promising = self._promising(tried, dict.fromkeys(self._structures.short()))
        found = tried[promising[0]] if promising else None
        if bidder in self._structures.nodes:
            blocks = VARIED_BLOCKS_MAX_BESIDE_LONG if long else VARIED_BLOCKS_MAX
            found = self._varied(tried, promising, bidder, blocks)
        found = found or self._over_slow_links()
        return self._succeeding(present, found) if present else found

    def _varied(
        self,
        tried: dict[Structure, LayoutCandidate],
        promising: list[Structure],
        bidder: NodeId,
        blocks: int,
    ) -> LayoutCandidate | None:
        """Return the best variation of a bidder's role, and then of its share."""
        self._blocks_left = blocks
        roles = (new for each in promising for new in self._structures.other_roles(each, bidder))
        best = self._promising(tried, takewhile(lambda _: self._blocks_left > 0, roles))
        self._blocks_left = blocks
        return _cheapest(self._tuned(tried[each], bidder) for each in best)

    def _succeeding(self, present: Layout, fresh: LayoutCandidate | None) -> LayoutCandidate | None:
        """Return the cheapest of the present layout, its repairs and the fresh plan, at a price
        that includes the weights that it moves."""
        moves = Moves(self._fleet, present)
        mending = Mending(self._builder, self._structures, present)
        repairs = [*filter(None, map(self._outlined, mending.outlines()))]
        near = [self._kept(present), *(each for each in repairs if not self._is_poor_trade(each))]
        if fresh:
            reordered = map(self._builder.blocks, orders(fresh.outline, present.primary))
            near.append(self._quoted(min(filter(None, reordered), key=moves.percent, default=None)))
        found = [each for each in near if each and self._can_replace(each, fresh)]
        found += [fresh] if fresh else []
        if not found:
            return None
        best = min(found, key=lambda each: each.price_ns * (100 + moves.percent(each.blocks)))
        percent = min(moves.percent(best.blocks), SURCHARGE_PERCENT_MAX)
        return best._replace(price_ns=int(best.price_ns * (100 + percent) // 100))

    def _can_replace(self, found: LayoutCandidate, fresh: LayoutCandidate | None) -> bool:
        """Saving moves is no reason to be much slower, to requantize more layers, to leave more on
        a paused device, or to keep blocks whose requests would all go to replicas."""

        def last_resort_lots(blocks: Iterable[Block]) -> int:
            devices = self._fleet.devices
            return sum(b.size for b in blocks if devices[b.device].standing is Standing.LAST_RESORT)

        if fresh and (
            100 * fresh.price_ns < REPAIRED_SPEED_PERCENT_MIN * found.price_ns
            or len(found.requantized) > len(fresh.requantized)
            or last_resort_lots(found.blocks) > last_resort_lots(fresh.blocks)
        ):
            return False
        return not found.replicas or found.times >= self._pricing.on_blocks(found.blocks, 1)

    def _promising(
        self, tried: dict[Structure, LayoutCandidate], structures: Iterable[Structure]
    ) -> list[Structure]:
        """Add these structures to `tried`, and return the cheapest few of all."""
        for structure in structures:
            if structure not in tried and (candidate := self._balanced(structure)):
                tried[structure] = candidate
        ranked = sorted(tried, key=lambda each: tried[each].price_ns)
        chosen: list[Structure] = []
        for structure in (each for each in ranked if not self._is_poor_trade(tried[each])):
            found, cheaper = tried[structure], [tried[each] for each in chosen]
            if cheaper[VARIED - 1 :] and (
                100 * found.price_ns > (100 + NEAR_PERCENT) * cheaper[0].price_ns
            ):
                break
            if sum(each.holders <= found.holders for each in cheaper) < VARIED:
                chosen.append(structure)
        return chosen or ranked[:1]

    def _is_poor_trade(self, found: LayoutCandidate) -> bool:
        """Check whether it gives up the decode speed of fewer devices for too little, while the
        workload is not known."""
        decode_ns = found.times.decode_ns * (100 - DECODE_LOSS_PERCENT) // 100
        prefill_ns = found.times.prefill_ns * (100 + PREFILL_GAIN_PERCENT) // 100
        return self._fleet.workload == DEFAULT_WORKLOAD and any(
            other.holders < found.holders
            and other.times.decode_ns < decode_ns
            and (other.holders == 1 or other.times.prefill_ns < prefill_ns)
            for other in filter(None, self._priced.values())
        )

    def _balanced(self, structure: Structure) -> LayoutCandidate | None:
        """Return the best of a few ways to divide the model by speed."""
        works = {self._fleet.devices[node].work for group in structure for node in group}
        powers = POWERS if len(works) > 1 else POWERS[:1]
        return _cheapest(self._outlined(self._builder.by_speed(structure, p)) for p in powers)

    def _tuned(self, found: LayoutCandidate, node: NodeId) -> LayoutCandidate:
        """Change the share of one device step by step, as long as that lowers the price."""
        for _ in range(TUNING_STEPS):
            varied = takewhile(lambda _: self._blocks_left > 0, _other_shares(found.outline, node))
            others = filter(None, map(self._outlined, varied))
            better = _cheapest(each for each in others if not self._is_poor_trade(each))
            if not better or better.price_ns * 100 > found.price_ns * (100 - TUNING_GAIN_PERCENT):
                break
            found = better
        return found

    def _over_slow_links(self) -> LayoutCandidate | None:
        """Place a model that fits only if some layers are divided, however slow that is."""
        nodes = tuple(self._structures.nodes[:GROUP_MAX])
        mostly_whole = self._builder.with_shared_rest(nodes) if self._fleet.pipelines else None
        return _cheapest([self._quoted(mostly_whole), self._balanced((nodes,))])

    def _kept(self, present: Layout) -> LayoutCandidate | None:
        """Price the layout in use, if it is still possible."""
        if not self._builder.holds(present.primary):
            return None
        if not self._structures.is_allowed(tuple(tuple(ranks(s)) for s in stages(present.primary))):
            return None
        return self._quoted(present.primary)

    def _outlined(self, outline: Outline | None) -> LayoutCandidate | None:
        self._blocks_left -= sum(len(stage.weights) for stage in outline or ())
        found = self._quoted(self._builder.blocks(outline)) if outline else None
        return found._replace(outline=outline) if found and outline else None

    def _quoted(self, blocks: tuple[Block, ...] | None) -> LayoutCandidate | None:
        if not blocks:
            return None
        if blocks not in self._priced:
            self._priced[blocks] = None
            if (layers := self._builder.requantized(blocks)) is not None:
                replicas = self._pricing.replicas(blocks)
                times = self._pricing.slowest(blocks, replicas)
                price = self._pricing.price_ns(times, len(layers))
                self._priced[blocks] = LayoutCandidate(
                    price, times, len(ranks(blocks)), blocks, layers, replicas, self._overflow
                )
        return self._priced[blocks]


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
