"""Predicts the time of one message between devices, for the cost model (`cost`). Pure."""

from collections import Counter
from collections.abc import Sequence
from functools import cache
from itertools import permutations
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.sizing.facts import SUM_BITS, ModelDemand
from coeld.sizing.sections import sending_ns
from coeld.swarm.deployment.fleet import FAST_LINK_US, Fleet

CALL_NS: Final = 70_000
"""One more graph call takes the engine this long (from Python, measured on x86-64)."""
ALL_REDUCE_PERCENT: Final = 9
"""The work of an all-reduce takes this part of `Device.cut_us`, before any peer is counted."""
PACKET_BYTES: Final = 1448
LOSS_PERMILLE: Final = 2
"""Links that are too slow for a group are assumed to lose this share of their packets."""
RESEND_NS: Final = 23_000_000
"""A lost packet delays an all-reduce by this much. It is fitted to four ranks on the lab's `wifi`,
and so includes their jitter."""
RANK_REQUESTS_PER_CALL: Final = 3
"""This many requests from a leader to a rank take as much work as one call to a stage."""
ROW_VALUE_BYTES: Final = 4
"""Activations between stages travel as float32."""
PERMILLE: Final = 1000


class AllReduce(NamedTuple):
    """Divides the nanoseconds of one all-reduce of one row."""

    latency: int
    work: int
    wire: int


def sum_values(demand: ModelDemand) -> int:
    """Return a token's values in the mean all-reduce. With post-norms, the routed and the shared
    experts send a row each, so that a layer has three."""
    has_experts = demand.used < demand.experts
    return demand.hidden * (3 if demand.post_norms and has_experts else 2) // 2


def sum_bytes(demand: ModelDemand) -> int:
    return sum_values(demand) * SUM_BITS[demand.post_norms] // 8


def call_work_ns(caller_cut_us: int, callee_cut_us: int) -> int:
    """Return the processor time of one call, at both ends."""
    return (2 * caller_cut_us + callee_cut_us) * 1000 + CALL_NS


class NetworkCost:
    """Prices the messages of one fleet. A search repeats the same calls and groups many times, so
    their times are cached."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self.demand, self.devices = fleet, fleet.demand, fleet.devices
        self.call_ns = cache(self._call_ns)
        self.all_reduce = cache(self._all_reduce)

    def _call_ns(self, coordinator: NodeId, callee: NodeId, rows: int) -> int:
        if callee == coordinator:
            return 0
        link = self.fleet.link(coordinator, callee)
        work_ns = call_work_ns(self.devices[coordinator].cut_us, self.devices[callee].cut_us)
        both_ways_bytes = 2 * rows * self.demand.residual_width * ROW_VALUE_BYTES
        return link.rtt_us * 1000 + work_ns + link.carry_ns(both_ways_bytes)

    def _all_reduce(self, nodes: tuple[NodeId, ...]) -> AllReduce:
        """The worst link and the slowest processor of two or more devices set the time. All wait
        for a packet that any link loses."""
        links = Counter(self.fleet.link(*pair) for pair in permutations(nodes, 2))
        peers = len(nodes) - 1
        sent_bytes = peers * sum_bytes(self.demand)
        cut_us = max(self.devices[node].cut_us for node in nodes)
        slow_pairs = sum(count for link, count in links.items() if link.rtt_us > FAST_LINK_US)
        at_risk = slow_pairs * -(-sum_bytes(self.demand) // PACKET_BYTES)
        resending_ns = RESEND_NS * min(PERMILLE, at_risk * LOSS_PERMILLE) // PERMILLE
        return AllReduce(
            latency=max(link.rtt_us for link in links) * 1000 // 2 + resending_ns,
            work=cut_us * 1000 * ALL_REDUCE_PERCENT // 100 + sending_ns(cut_us, len(nodes)),
            wire=max(link.carry_ns(sent_bytes) for link in links),
        )

    def rank_requests_ns(self, nodes: Sequence[NodeId]) -> int:
        """The first rank sends a request to each other one, and waits for the slowest reply."""
        first, *others = nodes
        sending_ns = len(others) * 2 * self.devices[first].cut_us * 1000
        return max(
            self.fleet.link(first, node).rtt_us * 1000
            + (sending_ns + self.devices[node].cut_us * 1000) // RANK_REQUESTS_PER_CALL
            for node in others
        )
