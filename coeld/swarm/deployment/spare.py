"""Predicts how many times slower a model gets without some devices. Pure.

The result is infinite if the other devices cannot serve it at all.
"""

import math
from collections.abc import Collection

from coeld.ids import NodeId
from coeld.swarm.deployment.fleet import fleet_of, participants
from coeld.swarm.deployment.planner import plan, price_ns
from coeld.swarm.snapshot import Swarm
from coeld.wire.copying import updated
from coeld.wire.layout import Layout
from coeld.wire.offer import Offer


def slowdown_on_standbys(swarm: Swarm, layout: Layout, without: Collection[NodeId]) -> float:
    """The layout stays, so no weights move between devices."""
    if not swarm.can_run(layout, without):
        return math.inf
    lost = swarm.gone(layout).union(without)
    offers = [offer for node, offer in swarm.records.items() if node not in lost]
    reduced = updated(layout, offloading=not swarm.can_run(layout, lost, offloading=False))
    fleet = fleet_of(swarm.demand, offers, layout.workload)
    return price_ns(fleet, reduced, lost) / max(1, layout.price_ns)


def slowdown_when_replanned(swarm: Swarm, without: Collection[NodeId]) -> float:
    def best_ns(nodes: Collection[NodeId]) -> float:
        offers = (offer for node, offer in swarm.records.items() if node in nodes)
        sound = (Offer(updated(each.device, relapse_record=None), each.model) for each in offers)
        bidders = participants(swarm.demand, sound, (), swarm.workload.users)
        fleet = fleet_of(swarm.demand, bidders, swarm.workload)
        return max(1, found.price_ns) if nodes and (found := plan(fleet, None)) else math.inf

    rest_ns = best_ns(swarm.records.keys() - without)
    return rest_ns if rest_ns == math.inf else rest_ns / best_ns(swarm.records)
