"""Where a token's time goes: the cost model's figures, each with its arithmetic and source."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from coeld.planning.fleet import Machine
from coeld.swarm.deployment.cost import (
    CANDIDATES_BYTES,
    PEER_PERCENT,
    PERMILLE,
    SUM_VALUE_BITS,
    miss_permille,
)
from coeld.swarm.deployment.ways import Way, Ways

NETWORK: Final = "calls to pipeline stages", "all-reduces", "requests to ranks, logits"
DISK: Final = "experts from disk"


@dataclass(frozen=True, slots=True)
class Part:
    """Of a token's time."""

    what: str
    us: int
    arithmetic: str
    source: str


class Account:
    """Of a token that takes a way after so many tokens of context."""

    def __init__(self, ways: Ways, way: Way, machines: Sequence[Machine], context: int) -> None:
        self.ways, self.way, self.machines, self.context = ways, way, machines, context
        self.demand, self.cost = ways.model.demand, ways.token(way)
        self.devices = sorted({device for group, _ in ways.stepping(way) for device in group})
        """That compute layers."""

    def parts(self) -> tuple[Part, ...]:
        """Those that take any time. They add up to the token."""
        demand, cost, layers = self.demand, self.cost, self.demand.layers
        cache = demand.kv_bytes_per_token * self.context
        weights = f"{layers} × {_mb(demand.attention_bytes)} + {_mb(cache)} of KV cache = "
        experts = f"{layers} × {demand.used} × {_mb(demand.expert_bytes)} = "
        heads = self.ways.sharing(self.way) or [self.way.asker]
        found = (
            self._read("norms and routers", cost.trunk, "", demand.trunk_bytes),
            self._read(
                "attention", cost.attention, weights, layers * demand.attention_bytes + cache
            ),
            self._experts(experts, layers * demand.used * demand.expert_bytes),
            self._read("head", cost.head, "", demand.head_bytes, heads),
            *self._network(),
        )
        return tuple(part for part in found if part.us)

    def slowest(self) -> str:
        """Whom the token waits for longest."""
        if self.way.groups:
            return "every layer waits for its busiest rank"
        waits = Counter({self.way.asker: self.cost.head})
        for span, cost in zip(self.way.route, self.ways.stages(self.way, 1), strict=True):
            waits[span.device] += sum(cost) - cost.calls
        ((device, ns),) = waits.most_common(1)
        return f"a token waits {ns / 1e6:.1f} ms for {self.machines[device].name}"

    def _read(self, what: str, ns: int, terms: str, size: int, at: Sequence[int] = ()) -> Part:
        machines = [self.machines[device] for device in at or self.devices]
        speeds = _each(f"{machine.kernel_mb_per_s / 1000:.1f}" for machine in machines)
        how = f"{terms}{_mb(size)} at {speeds} GB/s"
        if self.way.groups and len(machines) > 1:
            alone_ns = max(1, size) * 1000 / max(machine.kernel_mb_per_s for machine in machines)
            how += f"; the busiest takes {ns / alone_ns:.0%} of the quickest alone"
        return Part(what, ns // 1000, how, _each((m.source for m in machines), "; "))

    def _experts(self, terms: str, size: int) -> Part:
        devices = [self.ways.model.devices[at] for at in self.devices]
        if not (offloading := [device for device in devices if device.disk_mb_per_s]):
            return self._read("experts", self.cost.experts, terms, size)
        each = _each(
            f"{device.resident_permille / PERMILLE:.0%} in memory, "
            f"{miss_permille(self.demand, device.resident_permille) / PERMILLE:.0%} missed at "
            f"{device.disk_mb_per_s} MB/s"
            for device in offloading
        )
        measured = all(self.machines[at].disk_measured for at in self.devices)
        speed = (
            "as measured or given" if measured else "estimated; set disk_mb_per_s in a fleet file"
        )
        source = f"misses as with Granite's router on real text; the disk's speed is {speed}"
        return Part(DISK, self.cost.experts // 1000, f"{terms}{_mb(size)}; {each}", source)

    def _network(self) -> list[Part]:
        way, cost = self.way, self.cost
        calls = sum(span.device != way.asker for span in way.route)
        told = (
            f"{calls} × {cost.calls // max(1, calls) // 1000} µs: round trip, work, activations",
            " + ".join(self._exchanges()),
            f"a round trip, work and {CANDIDATES_BYTES} bytes for each other rank; sampling "
            "without top-k sends all logits and takes longer",
        )
        machines = [self.machines[device] for device in (way.asker, *self.devices)]
        source = _each(map(_link_source, machines), "; ")
        found = zip(NETWORK, (cost.calls, cost.exchanges, cost.replies), told, strict=True)
        return [Part(what, ns // 1000, how, source) for what, ns, how in found]

    def _exchanges(self) -> Iterable[str]:
        row_bytes = self.demand.hidden * SUM_VALUE_BITS // 8
        for group, layers in self.ways.stepping(self.way):
            if layers:
                latency, work, wire = (round(ns / 1000) for ns in self.ways.model.exchange(group))
                yield (
                    f"{2 * len(layers)} × ({latency} µs one way + {work} of work + {wire} for "
                    f"{len(group) - 1} × {row_bytes:,} bytes)"
                )


def _link_source(machine: Machine) -> str:
    rtt_us, mb_per_s = machine.usual_link
    assumed = f"{machine.link} is assumed to have a round trip of {rtt_us} µs and {mb_per_s} MB/s"
    if machine.ethernet and machine.link == "ethernet":
        assumed += f" ({machine.ethernet.source})"
    work = f"work for a peer is {PEER_PERCENT} % of cut_us = {machine.cut_us}"
    return f"{'links as measured' if machine.links else assumed}, {work} ({machine.cut_source})"


def _each(texts: Iterable[str], between: str = ", ") -> str:
    return between.join(dict.fromkeys(texts))


def _mb(size: int) -> str:
    return f"{size / 1e6:,.{2 if size < 10**8 else 0}f} MB"
