"""Explains where the time of one token goes, for the table "time per token" of `coeld plan`.

Every time comes from the cost model (coeld.swarm.deployment.cost). This module only puts two texts
beside each: the arithmetic that leads to it, and the source of the figures that went in.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from coeld.ids import NodeId
from coeld.planning.fleet import Machine
from coeld.sizing.sections import layer_work_ns
from coeld.swarm.deployment.cost import CANDIDATES_BYTES, CostModel, miss_permille
from coeld.swarm.deployment.network_cost import PERMILLE, sum_bytes
from coeld.units import size_text
from coeld.wire.layout import StageBlocks, leader, ranks

CALLS: Final = "calls to pipeline stages"
ALL_REDUCES: Final = "all-reduces"
RANK_REQUESTS: Final = "requests to ranks, logits"
NETWORK: Final = CALLS, ALL_REDUCES, RANK_REQUESTS
DISK: Final = "experts from disk"
MISSES_ASSUMED: Final = (
    "x² in this table, as measured with Granite's 32 experts, and x⁵ at the top of the range, as "
    "github.com/Helldez/BigMoeOnEdge reports of Qwen3-30B-A3B and Gemma-4-26B-A4B"
)


@dataclass(frozen=True, slots=True)
class TimeRow:
    """Holds one row of the table."""

    what: str
    us: int
    arithmetic: str
    source: str


class Account:
    """Explains a token that `asker` decodes on a route, after `context_tokens` other tokens."""

    def __init__(
        self,
        model: CostModel,
        route: Sequence[StageBlocks],
        asker: NodeId,
        machines: Mapping[NodeId, Machine],
        context_tokens: int,
    ) -> None:
        self.cost = model.token(route, asker)
        self._model = model
        self._demand = model.demand
        self._route = route
        self._asker = asker
        self._machines = machines
        self._context_tokens = context_tokens
        self._groups = [stage for stage in route if len(ranks(stage)) > 1]
        self._holders = sorted({node for stage in route for node in ranks(stage)})

    def parts(self) -> tuple[TimeRow, ...]:
        """Return the parts that take any time. They add up to the token's."""
        parts = (
            self._trunk(),
            self._attention(),
            self._experts(),
            self._head(),
            self._table(),
            self._calls(),
            self._all_reduces(),
            self._rank_requests(),
        )
        return tuple(part for part in parts if part.us)

    def slowest(self) -> str:
        """Describe the device that the token waits for longest."""
        if self._groups:
            return "every layer waits for its busiest rank"
        waits_ns = Counter({self._asker: self.cost.head})
        for stage in self._route:
            waits_ns[stage[0].device] += sum(self._model.stage(stage))
        device, ns = waits_ns.most_common(1)[0]
        return f"a token waits {ns / 1e6:.1f} ms for {self._machines[device].name}"

    # ---- computing -------------------------------------------------------------------------

    def _trunk(self) -> TimeRow:
        layers, size = self._demand.layers, self._demand.trunk_bytes
        fixed_us = _join_distinct(
            (str(layer_work_ns(self._machines[node].cut_us) // 1000) for node in self._holders),
            " or ",
        )
        terms = f"{layers} layers × {fixed_us} µs of fixed work + {size_text(size)}"
        what = "norms, routers and gates" if self._demand.gate_bytes else "norms and routers"
        return self._memory_part(
            what, self.cost.trunk, terms, size, self._holders, fixed_layers=layers
        )

    def _attention(self) -> TimeRow:
        layers, layer_bytes = self._demand.layers, self._demand.attention_bytes
        cache_bytes, _ = self._demand.attended(self._context_tokens)
        size = layers * layer_bytes + cache_bytes
        terms = f"{layers} × {size_text(layer_bytes)} + {size_text(cache_bytes)} of KV cache"
        terms += f" = {size_text(size)}"
        return self._memory_part("attention", self.cost.attention, terms, size, self._holders)

    def _experts(self) -> TimeRow:
        demand = self._demand
        size = demand.layers * demand.used * demand.expert_bytes
        terms = f"{demand.layers} × {demand.used} × {size_text(demand.expert_bytes)}"
        terms += f" = {size_text(size)}"
        resident = {
            block.device: self._model.resident_permille(block.device, block.size)
            for stage in self._route
            for block in stage
        }
        offloading = {node: share for node, share in resident.items() if share < PERMILLE}
        if offloading:
            return self._disk_part(terms, offloading)
        return self._memory_part("experts", self.cost.experts, terms, size, self._holders)

    def _head(self) -> TimeRow:
        size = self._demand.head_bytes
        last_ranks = ranks(self._route[-1])
        nodes = last_ranks if self._asker in last_ranks else [self._asker]
        return self._memory_part("head", self.cost.head, size_text(size), size, nodes)

    def _table(self) -> TimeRow:
        reads, us = self._demand.table.reads if self._demand.table else 1, self.cost.table // 1000
        source = "estimated from the disk's speed, with 1,500 random reads a second for 80 MB/s"
        return TimeRow("embedding table on disk", us, f"{reads} pages × {us // reads} µs", source)

    def _memory_part(
        self,
        what: str,
        ns: int,
        terms: str,
        size: int,
        nodes: Sequence[NodeId],
        fixed_layers: int = 0,
    ) -> TimeRow:
        """Explain a part in which `nodes` read `size` bytes from memory, as `terms` add them up.

        `ns` also contains the fixed work of `fixed_layers` layers. Where ranks share the part, it
        is compared with the time in which the quickest of them would do all of it.
        """
        machines = [self._machines[node] for node in nodes]
        speeds = _join_distinct(f"{machine.kernel_mb_per_s / 1000:.1f}" for machine in machines)
        arithmetic = f"{terms} at {speeds} GB/s"
        if self._groups and len(machines) > 1:
            alone_ns = min(
                max(1, size) * 1000 / each.kernel_mb_per_s
                + fixed_layers * layer_work_ns(each.cut_us)
                for each in machines
            )
            arithmetic += f"; the fastest device alone would take {alone_ns / 1e6:.1f} ms"
        source = _join_distinct((machine.source for machine in machines), "; ")
        return TimeRow(what, ns // 1000, arithmetic, source)

    def _disk_part(self, terms: str, resident_permille: Mapping[NodeId, int]) -> TimeRow:
        """Explain the experts, if these devices have only a share of theirs in memory."""
        fleet = self._model.fleet
        devices = _join_distinct(
            f"{share / PERMILLE:.0%} in memory, "
            f"{miss_permille(fleet, share) / PERMILLE:.0%} missed at "
            f"{self._machines[node].disk_mb_per_s} MB/s"
            for node, share in resident_permille.items()
        )
        if fleet.miss_exponent:
            misses = f"x^{fleet.miss_exponent:g}, as this swarm has measured"
        else:
            misses = MISSES_ASSUMED
        if all(self._machines[node].disk_measured for node in self._holders):
            speed = "as measured or given"
        else:
            speed = "estimated; set disk_mb_per_s in a fleet file"
        source = f"with a share x on disk, the miss rate is {misses}; the disk's speed is {speed}"
        return TimeRow(DISK, self.cost.experts // 1000, f"{terms}; {devices}", source)

    # ---- the network -----------------------------------------------------------------------

    def _calls(self) -> TimeRow:
        count = sum(leader(stage, self._asker) != self._asker for stage in self._route)
        each_us = self.cost.calls // max(1, count) // 1000
        arithmetic = f"{count} × {each_us} µs: round trip, work, activations"
        return self._network_part(CALLS, self.cost.calls, arithmetic)

    def _all_reduces(self) -> TimeRow:
        row_bytes = sum_bytes(self._demand)
        terms = []
        for stage in self._groups:
            nodes = ranks(stage)
            latency_us, work_us, wire_us = (
                round(ns / 1000) for ns in self._model.all_reduce(nodes)
            )
            terms.append(
                f"{2 * len(stage[0].layers)} × ({latency_us} µs one way + {work_us} of work + "
                f"{wire_us} for {len(nodes) - 1} × {row_bytes:,} bytes)"
            )
        return self._network_part(ALL_REDUCES, self.cost.all_reduces, " + ".join(terms))

    def _rank_requests(self) -> TimeRow:
        arithmetic = (
            f"a round trip, work and {CANDIDATES_BYTES} bytes for each other rank; sampling "
            "without top-k sends all logits and takes longer"
        )
        return self._network_part(RANK_REQUESTS, self.cost.replies, arithmetic)

    def _network_part(self, what: str, ns: int, arithmetic: str) -> TimeRow:
        sources = (_link_source(self._machines[node]) for node in (self._asker, *self._holders))
        return TimeRow(what, ns // 1000, arithmetic, _join_distinct(sources, "; "))


def _link_source(machine: Machine) -> str:
    """Describe where the figures for a device's links and its work on a call come from."""
    if machine.links:
        links = "links as measured"
    else:
        rtt_us, mb_per_s = machine.usual_link
        links = f"{machine.link} is assumed to have a round trip of {rtt_us} µs and {mb_per_s} MB/s"
        if machine.ethernet and machine.link == "ethernet":
            links += f" ({machine.ethernet.source})"
    return f"{links}, a call takes {machine.cut_us} µs of CPU time ({machine.cut_source})"


def _join_distinct(texts: Iterable[str], separator: str = ", ") -> str:
    return separator.join(dict.fromkeys(texts))
