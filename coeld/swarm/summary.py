"""Describes a layout in one line: who holds what, its predicted speed, who is left out. Pure."""

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.swarm.deployment.auction import Auction, Round
from coeld.swarm.deployment.bursts import answers_alone
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import fleet_of
from coeld.swarm.snapshot import Swarm
from coeld.swarm.update.switchover import Switchover
from coeld.wire.layout import Layout, StageBlocks, alone, ranks, stages

NAMED_MAX: Final = 8
"""One line names at most so many devices that are left out."""
PROMPT_TOKENS: Final = 2048
"""The speed of prefill is predicted for a prompt of this length."""


class Prediction(NamedTuple):
    """Predicts the speed of one request at this device."""

    token_us: int
    prefill_tokens_per_s: float
    offload_slowdown: float = 1.0
    """A token takes this many times as long as it would with all experts in memory."""


def route_of(swarm: Swarm, layout: Layout, absent: Collection[NodeId]) -> tuple[StageBlocks, ...]:
    """Return the stages that this device's requests go through; () while there are none."""
    me = swarm.me.origin
    is_loaded = swarm.serving(me, layout) == swarm.demand.all_lots
    if (me in layout.replicas and is_loaded) or answers_alone(swarm, me):
        return alone(me, swarm.demand.layers, layout.experts)
    route = stages(layout.blocks(absent) or ())
    return route if all(n in swarm.records for stage in route for n in ranks(stage)) else ()


def route_model(
    swarm: Swarm, layout: Layout, route: Sequence[StageBlocks], context_tokens: int = 0
) -> CostModel:
    """Return the cost model of a route that this device coordinates, for the layout's workload."""
    nodes = {swarm.me.origin, *(node for stage in route for node in ranks(stage))}
    fleet = fleet_of(swarm.demand, [swarm.records[n] for n in nodes], layout.workload)
    return CostModel(fleet, _is_offloading(swarm, layout), context_tokens)


def _is_offloading(swarm: Swarm, layout: Layout) -> bool:
    return layout.offloading or (bool(swarm.gone(layout)) and not layout.requantized)


def predict(
    swarm: Swarm, layout: Layout, route: Sequence[StageBlocks], context_tokens: int = 0
) -> Prediction | None:
    me = swarm.me.origin
    if not route or me not in swarm.records:
        return None
    model = route_model(swarm, layout, route, context_tokens)
    prompt_ns, token_ns = model.prompt_ns(route, me, PROMPT_TOKENS), sum(model.token(route, me))
    slowdown = 1.0
    if _is_offloading(swarm, layout):
        in_memory = CostModel(model.fleet, False, context_tokens)
        slowdown = token_ns / max(1, sum(in_memory.token(route, me)))
    prefill_tokens_per_s = PROMPT_TOKENS * 1e9 / max(1, prompt_ns)
    return Prediction(token_ns // 1000, prefill_tokens_per_s, offload_slowdown=slowdown)


def summary(
    swarm: Swarm, layout: Layout, absent: Collection[NodeId], back: Collection[NodeId] = ()
) -> str:
    """Describe the layout. `back` lists the devices that have just returned."""
    name = swarm.name
    blocks, replaced = layout.blocks(absent), sorted(layout.holders.intersection(absent))
    event = ", ".join(f"{name(node)} is back" for node in sorted(back)) or layout.event
    why = f"without {', '.join(map(name, replaced))}" if replaced else f"({event})"
    parts = [", then ".join(_stages(stages(blocks or ()), name)) or "no standby is left"]
    if busy := [n for n in replaced if n in swarm.records and swarm.records[n].device.pace.busy]:
        parts.append(f"busy with other programs: {', '.join(map(name, busy))}")
    if layout.requantized:
        parts.append(f"{len(layout.requantized)} layers requantized to 4 bits")
    if layout.offloading:
        parts.append("some experts are read from disk")
    if layout.replicas:
        parts.append(f"answering alone: {', '.join(map(name, layout.replicas))}")
    if found := predict(swarm, layout, route_of(swarm, layout, absent)):
        speeds = (
            f"{1e6 / max(1, found.token_us):.1f} tok/s, prefill {found.prefill_tokens_per_s:.0f}"
        )
        parts.append(f"predicted here: {speeds} tok/s")
    if idle := sorted(swarm.records.keys() - layout.holders - {*layout.replicas}):
        reasons = [f"{name(node)} ({why_idle(swarm, layout, node)})" for node in idle[:NAMED_MAX]]
        more = f" and {len(idle) - NAMED_MAX} more" if len(idle) > NAMED_MAX else ""
        parts.append(f"left out: {', '.join(reasons)}{more}")
    return f"layout {layout.generation} {why}: {'; '.join(parts)}"


class PlacementLog:
    """Yields a line for each round, and whenever standby blocks come into use or go out of it."""

    def __init__(self) -> None:
        self._round: Round | None = None
        """This was the auction's round at the last call."""
        self._winner: object = None
        self._layout: object = None
        self._absent: frozenset[NodeId] = frozenset()
        """The log last showed the standbys of these holders of that layout in use."""

    def news(
        self, swarm: Swarm, auction: Auction, switchover: Switchover, was_short: bool
    ) -> Iterator[str]:
        """`was_short` says that missing memory has been reported already."""
        if (missing_bytes := auction.missing_bytes) and not was_short:
            missing = f"{max(1, round(missing_bytes / 1e6)):,} MB of memory are missing"
            yield f"{swarm.demand.name} does not fit: {missing}"
        if self._round and self._round is not auction.round:  # it may not have closed here
            yield from self._round_lines(swarm, self._round)
        self._round = auction.round
        if auction.round and auction.winner is auction.best:
            yield from self._round_lines(swarm, auction.round)
        if (layout := switchover.next or switchover.layout) is None or missing_bytes:
            return
        absent = frozenset() if switchover.next else switchover.failover.absent & layout.holders
        identity = layout.generation, layout.primary
        was_absent = self._absent if self._layout == identity else frozenset()
        self._layout, self._absent = identity, absent
        if absent != was_absent and layout.blocks(absent):
            yield summary(swarm, layout, absent, was_absent - absent)

    def _round_lines(self, swarm: Swarm, ended: Round) -> Iterator[str]:
        winner = max(ended.bids.values(), key=lambda bid: bid.bid_order)
        if self._winner != (winner.generation, winner.primary):
            yield round_summary(swarm, winner, len(ended.bids))
        self._winner = winner.generation, winner.primary


def round_summary(swarm: Swarm, winner: Layout, bids: int) -> str:
    """Describe a round in which this device has seen so many bids."""
    bidder = swarm.name(winner.bidder) if winner.bidder else "a bid"
    price = f"{winner.price_ns / 1e6:.1f} ms per token"
    won = f"{bidder} won at {price} ({bids} bid{'s' * (bids != 1)} seen here)"
    return f"auction for {swarm.demand.name}: {won}; {summary(swarm, winner, ())}"


def _stages(route: Sequence[StageBlocks], name: Callable[[NodeId], str]) -> Iterator[str]:
    """Describe the stages. Consecutive ones with the same devices and shares count as one."""
    for (_, where), group in groupby(route, lambda stage: (ranks(stage), _devices(stage, name))):
        merged = list(group)
        yield f"layers {merged[0][0].first}-{merged[-1][0].stop - 1} {where}"


def _devices(stage: StageBlocks, name: Callable[[NodeId], str]) -> str:
    if len(nodes := ranks(stage)) == 1:
        return f"on {name(nodes[0])}"
    total = sum(b.size for b in stage)
    owned = ((node, sum(b.size for b in stage if b.device == node)) for node in nodes)
    shares = ", ".join(f"{name(node)} {100 * lots / total:.0f} %" for node, lots in owned)
    return f"tensor parallel on {shares}"


def why_idle(swarm: Swarm, layout: Layout, node: NodeId) -> str:
    """Explain why a device that has the model open has no primary block."""
    offer = swarm.records[node]
    if offer.model.is_burst_replica:
        return "answers alone during a burst"
    standby = "; standby" if node in layout.devices else ""
    if offer.device.relapses.unplaced:
        return "keeps failing"
    if offer.model.failing or offer.device.sparing:
        return "cannot load weights" if offer.model.failing else "paused"
    if not swarm.demand.usable_bytes(swarm.room_bytes(node, offloading=layout.offloading)):
        return "too little memory"
    if all(each.device != node for each in layout.participants):
        return "not among the fastest devices, or new"
    if offer.device.pace.busy:
        return f"busy with other programs{standby}"
    holders = [swarm.records[other] for other in layout.holders if other in swarm.records]
    fleet = fleet_of(swarm.demand, [offer, *holders])
    if all(fleet.devices[node].work < fleet.devices[other.origin].work for other in holders):
        return f"slower than the others{standby}"
    if not offer.device.probed:
        return f"its links are not measured yet{standby}"
    if not any(fleet.can_group([node, other.origin]) for other in holders):
        return f"its link is too slow to gain{standby}"
    return f"one more device would cost more than it saves{standby}"
