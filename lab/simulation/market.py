"""The price of the auction's outcome against the exact optimum, on small random fleets.

A fleet has 2 to 4 devices of unlike speed and memory on wired and wireless links, and a dense or
routed model for which it has from just enough memory to three times as much. Its workload ranges
from short chats to long prompts, with one to four users. Real nodes start on the simulated network,
discover each other, measure their links and bid. All prices are for the links as they are then
advertised, which is in coarse steps.

The optimum is found by trying every arrangement of some devices in stages, every division of the
layers among the stages, and every division of a stage's experts among its ranks. A bid can be
cheaper still, since it divides lots more finely; that counts as 100 %.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, combinations, pairwise, product
from random import Random
from typing import NamedTuple

from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import ModelDemand
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, FleetLink, fleet_of, participants
from coeld.swarm.deployment.planner import plan, price_ns
from coeld.swarm.deployment.price import Pricing
from coeld.swarm.sim.device import Spec
from coeld.wire.layout import Block
from coeld.wire.workload import WorkloadSummary
from lab.simulation.simulated import World

SETTLE_S = 10.0
"""The devices have this long to bid and to load their weights."""


class Prices(NamedTuple):
    """Holds one fleet's prices, in nanoseconds per token."""

    optimum: int
    auction: int
    bids: list[int]
    """Lists what each device finds by itself. The first opens the round."""

    def share(self, price: int) -> float:
        return min(self.optimum, self.auction, *self.bids) / price


def instance(seed: int) -> World:
    """Start a random fleet and model, small enough to try all layouts."""
    rng = Random(f"market/{seed}")
    count, lots, layers = rng.randint(2, 4), rng.choice([4, 8, 12]), rng.randint(6, 16)
    used = rng.choice([k for k in (1, 2, 4, 8) if k < lots] + [lots])
    expert_bytes = rng.choice([300_000, 1_000_000, 2_600_000, 5_000_000])
    demand = ModelDemand(
        ModelHash("5e" * 32), "random", layers, lots, expert_bytes, 0,
        top_k=used, hidden=rng.choice([576, 1024, 2048]), head_bytes=10 * expert_bytes,
        attention_bytes=rng.choice([1, 4]) * expert_bytes, shards=rng.choice([1, 4, 8]),
    ).carrying()  # fmt: skip
    weights = [rng.uniform(0.3, 1) for _ in range(count)]
    plenty = rng.choice([1.0, 1.05, 1.2, 1.5, 3.0])
    rooms = [(int(layers * plenty * w / sum(weights)) + 1) * lots for w in weights]
    speeds = 2000, 4000, 6000, 10000, 20000
    specs = [Spec(demand.trunk_bytes + n * demand.lot_bytes, rng.choice(speeds)) for n in rooms]
    world = World(seed, specs, demand, seeds=range(count))
    wireless = {node for node in world.devices if rng.random() < 0.3}
    wire = FleetLink(rng.choice([200, 300, 500]), 110)
    air = FleetLink(rng.choice([2000, 4000, 8000]), 30)
    world.link = lambda *pair: air if wireless & {*pair} else wire
    workload = WorkloadSummary(*map(rng.choice, ([50, 1000, 8000], [50, 500], [1, 1, 2, 4])))
    for device in world.devices.values():
        world.start(device)
        device.node.slots[0].workload_meter.summary = workload
    return world


def arrangements(nodes: Sequence[NodeId]) -> Iterator[list[list[NodeId]]]:
    """All sets of disjoint groups of some of the devices."""
    if not nodes:
        yield []
        return
    for groups in arrangements(nodes[1:]):
        yield groups
        yield [[nodes[0]], *groups]
        for at, group in enumerate(groups):
            yield [*groups[:at], [nodes[0], *group], *groups[at + 1 :]]


def divisions(count: int, parts: int) -> Iterator[list[tuple[int, int]]]:
    """All ways to cut so many things into non-empty ranges."""
    for inner in combinations(range(1, count), parts - 1):
        yield [*pairwise([0, *inner, count])]


def layouts(fleet: Fleet) -> Iterator[tuple[Block, ...]]:
    """All that fit, with stages in the order of their ids."""
    demand = fleet.demand

    def stages(group: list[NodeId], first: int, stop: int) -> Iterator[list[Block]]:
        for ranges in divisions(demand.experts, len(group)):
            lots = [(a * (stop - first), b * (stop - first)) for a, b in ranges]
            stage = [Block(n, first, stop, *some) for n, some in zip(group, lots, strict=True)]
            rooms = (fleet.devices[block.device].memory_bytes for block in stage)
            if all(b.size * demand.lot_bytes <= n for b, n in zip(stage, rooms, strict=True)):
                yield stage

    for groups in filter(None, arrangements(sorted(fleet.devices))):
        for spans in divisions(demand.layers, len(groups)):
            if all(map(fleet.can_group, groups)):
                each = (stages(g, *span) for g, span in zip(sorted(groups), spans, strict=True))
                yield from (tuple(chain(*route)) for route in product(*each))


def measure(seed: int) -> Prices:
    world = instance(seed)
    world.run(SETTLE_S)
    swarm = world.nodes()[0].slots[0].swarm
    offers = participants(world.demand, swarm.present, incumbents=())
    fleet = fleet_of(world.demand, offers, swarm.workload)
    pricing = Pricing(CostModel(fleet))
    every = (pricing.slowest(blocks, pricing.replicas(blocks)) for blocks in layouts(fleet))
    return Prices(
        optimum=min(map(pricing.price_ns, every)),
        auction=price_ns(fleet, world.layout),
        bids=[plan(fleet, node).price_ns for node in fleet.devices],
    )
