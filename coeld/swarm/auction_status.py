"""Explains a model's last round for `/auction`, from what this device knows already. Pure."""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import replace
from itertools import groupby, pairwise
from typing import Final

from coeld.ids import NodeId
from coeld.sizing.facts import ModelDemand
from coeld.swarm.deployment.auction import AuctionView
from coeld.swarm.deployment.fleet import Fleet, fleet_of, lasting_offer, participants
from coeld.swarm.node_status import delivered
from coeld.swarm.snapshot import Swarm
from coeld.swarm.summary import Prediction, predict, route_of, why_idle
from coeld.swarm.view import PlacementView
from coeld.wire.layout import Layout, StageBlocks, Standing, ranks, stages
from coeld.wire.status_auction import (
    AuctionStatus,
    BidStatus,
    OfferStatus,
    OwnerStatus,
    RoundStatus,
)
from coeld.wire.status_node import WorkloadStatus

UNEVEN_FACTOR: Final = 1.25
"""A share that takes this much longer than another does not follow from the speeds."""


def describe_auction(state: PlacementView, swarm: Swarm, now: float) -> AuctionStatus:
    """Offers are those at the time of the winning bid, and owners are the present ones."""
    auction, demand, in_use = state.auction, state.demand, state.layout
    current, measured = swarm.records, swarm.decode
    predicted_us = _present_token_us(swarm, state)
    if auction.bids and not auction.missing_bytes:
        offered = {**current, **{offer.origin: offer for offer in auction.offers}}
        swarm = replace(swarm, present=tuple(map(lasting_offer, offered.values())))
    offers = _offers(swarm, None if auction.missing_bytes else auction.best)
    for row in offers:
        if row.node in current:
            row.speed_percent, row.busy, _lasting = current[row.node].device.pace
            row.delivered = delivered(current[row.node])
    absent = state.failover.absent
    route = stages(in_use.blocks(absent) or ()) if in_use else ()
    layouts = filter(None, (in_use, *auction.bids))
    named = {*swarm.records, *(each.device for layout in layouts for each in layout.participants)}
    return AuctionStatus(
        model=demand.name,
        model_bytes=demand.trunk_bytes + demand.bytes_of(demand.all_lots),
        layers=demand.layers,
        experts=0 if _is_dense(demand) else demand.routed,
        slices=demand.slices * demand.stripes,
        names={node: swarm.name(node) for node in sorted(named)},
        missing_bytes=auction.missing_bytes,
        offers=offers,
        round=_round(swarm, auction, now) if auction.bids else None,
        round_in_use=in_use.generation if in_use else None,
        replaced=sorted(in_use.holders & absent) if in_use else [],
        owners=[row for stage in route for row in owners(demand, stage)],
        round_due=auction.pending,
        predicted_tokens_per_s=round(1e6 / predicted_us, 2) if predicted_us else None,
        measured_tokens_per_s=round(1e6 / max(1, measured.plain_token_us), 2) if measured else None,
    )


def _present_token_us(swarm: Swarm, state: PlacementView) -> int | None:
    """Predict a token's time at the best holder or replica, since requests are forwarded."""
    if (layout := state.layout) is None:
        return None
    nodes = swarm.records.keys() & {*layout.holders, *layout.replicas}
    views = (replace(swarm, present=(swarm.records[n], *swarm.present)) for n in nodes)
    found = (predict(v, layout, route_of(v, layout, state.failover.absent)) for v in views)
    return min((each.token_us for each in found if each), default=None)


def owners(demand: ModelDemand, stage: StageBlocks) -> Iterator[OwnerStatus]:
    """Yield rows that cover each expert of a stage's layers once."""
    first, stop = stage[0].first, stage[0].stop
    routed_from = stop if _is_dense(demand) else min(max(first, demand.dense_layers), stop)
    if first < routed_from:
        yield OwnerStatus((first, routed_from), None, ranks(stage))
    if routed_from == stop:
        return
    by_runs = groupby(range(demand.routed), lambda e: _runs(demand, stage, routed_from, e))
    for runs, same in by_runs:
        experts = [*same]
        for layers, devices in runs:
            yield OwnerStatus(layers, (experts[0], experts[-1] + 1), devices)


def _is_dense(demand: ModelDemand) -> bool:
    return demand.used == demand.experts


def _runs(
    demand: ModelDemand, stage: StageBlocks, routed_from: int, expert: int
) -> list[tuple[tuple[int, int], list[NodeId]]]:
    """Return the ranges of layers in which an expert's slices have the same owners.

    coeld.store.slices defines which lots hold the slices, and Block how a stage counts its lots.
    """
    first, stop, begins = stage[0].first, stage[0].stop, [block.begin for block in stage]
    parts = range(expert, demand.experts * demand.stripes, demand.routed)
    starts = [part // demand.stripes * (stop - first) - first for part in parts]

    def devices(layer: int) -> list[NodeId]:
        return [stage[bisect_right(begins, start + layer) - 1].device for start in starts]

    borders = {begin - start for begin in begins for start in starts}
    changes = (n for n in borders if routed_from < n < stop and devices(n) != devices(n - 1))
    return [(ends, devices(ends[0])) for ends in pairwise([routed_from, *sorted(changes), stop])]


def _offers(swarm: Swarm, winner: Layout | None) -> list[OfferStatus]:
    """Describe the participants as the planner saw them, and then all other devices."""
    records, demand = swarm.records, swarm.demand
    if winner:
        offers = [records[each.device] for each in winner.participants if each.device in records]
    else:
        offers = participants(demand, records.values(), ())
    fleet = fleet_of(demand, offers)
    shares = swarm.shares(winner) if winner else {}
    found = []
    for node, offer in records.items():
        device = (fleet if node in fleet.devices else fleet_of(demand, [offer])).devices[node]
        row = OfferStatus(
            node=node,
            memory_bytes=offer.budget_bytes,
            decode_mb_per_s=device.mb_per_s,
            prefill_mb_per_s=device.row_speed,
            rtt_us=_longest_rtt_us(fleet, node),
            share=shares.get(node, 0).bit_count() / (demand.layers * demand.experts),
            replica=winner is not None and node in winner.replicas,
            reason=_reason(swarm, winner, node) if winner else "",
        )
        found.append(row)
    return sorted(found, key=lambda row: (not row.share, not row.replica, swarm.name(row.node)))


def _longest_rtt_us(fleet: Fleet, node: NodeId) -> int | None:
    if node not in fleet.devices or fleet.devices[node].standing is Standing.UNMEASURED:
        return None
    return max((fleet.link(node, n).rtt_us for n in fleet.devices if n != node), default=None)


def _reason(swarm: Swarm, winner: Layout, node: NodeId) -> str:
    if node in winner.replicas:
        return "it answers faster alone"
    if node not in winner.holders:
        return why_idle(swarm, winner, node)
    if _spare_bytes(swarm, winner, node) < 0:
        return "reads some experts from disk"
    if len(winner.holders) == 1:
        return "sharing would not be faster" if len(winner.participants) > 1 else "the only offer"
    if _is_full(swarm, winner, node):
        return "all that fits its memory"
    shares = swarm.shares(winner)
    holders = (each for each in winner.participants if each.device in winner.holders)
    times = {each.device: shares[each.device].bit_count() / each.work for each in holders}
    idler = [n for n in times if n in swarm.records and times[node] > UNEVEN_FACTOR * times[n]]
    is_overloaded = idler and all(_is_full(swarm, winner, other) for other in idler)
    return "what others cannot hold" if is_overloaded else "by its speed"


def _spare_bytes(swarm: Swarm, winner: Layout, node: NodeId) -> int:
    share = swarm.shares(winner)[node]
    return swarm.room_bytes(node) - swarm.demand.bytes_of(share, winner.requantized_lots)


def _is_full(swarm: Swarm, winner: Layout, node: NodeId) -> bool:
    whole_layers = any(ranks(stage) == [node] for stage in stages(winner.primary))
    next_lots = swarm.demand.experts if whole_layers else 1
    return _spare_bytes(swarm, winner, node) < next_lots * swarm.demand.lot_bytes


def _round(swarm: Swarm, last: AuctionView, now: float) -> RoundStatus:
    bids = sorted(last.bids, key=lambda bid: bid.bid_order, reverse=True)
    winner = bids[0]
    return RoundStatus(
        number=winner.generation,
        event=winner.event,
        age_s=round(now - last.opened_at, 1),
        open=last.best is not last.winner,
        workload=WorkloadStatus(*winner.workload),
        bids=[_bid(swarm, bid, winner) for bid in bids],
        requantized_layers=len(winner.requantized),
        offloading=winner.offloading,
    )


def _bid(swarm: Swarm, bid: Layout, winner: Layout) -> BidStatus:
    speeds = _fastest(swarm, bid)
    status = BidStatus(
        bidder=bid.bidder,
        price_ns=bid.price_ns,
        decode_tokens_per_s=speeds and round(1e6 / max(1, speeds.token_us), 2),
        prefill_tokens_per_s=speeds and round(speeds.prefill_tokens_per_s, 2),
        stages=[ranks(stage) for stage in stages(bid.primary)],
        outcome="won",
    )
    if len(bid.participants) < len(winner.participants):
        status.outcome = "fewer_offers"
    elif bid is not winner:
        status.outcome = "tied" if bid.price_ns == winner.price_ns else "dearer"
    return status


def _fastest(swarm: Swarm, bid: Layout) -> Prediction | None:
    """Predict a bid's speeds at the best of its holders, since requests are forwarded."""
    if not swarm.records.keys() >= bid.holders:
        return None
    views = (replace(swarm, present=(swarm.records[n], *swarm.present)) for n in bid.holders)
    return min(filter(None, (predict(view, bid, stages(bid.primary)) for view in views)))
