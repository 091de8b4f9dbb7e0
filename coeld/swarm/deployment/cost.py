"""What a token costs, given who holds what: the one price list of bids, plans and status. Pure.

Times are whole nanoseconds. A megabyte per second is a byte per microsecond.

**Weights.** A pass reads each weight that it uses once; with several rows the arithmetic may take
longer (the roofline model: Williams, Waterman, Patterson, CACM 2009).

**Offloaded experts** are read at the disk's speed when they miss the pool, which keeps the most
popular ones. Hits are computed meanwhile.

**A span**, whole layers at one device, costs its weights there, and for another asker one call: a
round trip, work at both ends, and the rows there and back.

**In step** a layer waits twice for its busiest device, in attention and in the experts, and each
time for an exchange: half a round trip, and for every peer some work and a row. Eight experts on
four devices are two each, yet the busiest has three or four unless replicas even that out. So
experts are drawn, the same ones on every device, and dealt as the kernels deal them: whole, or
each of their slices or stripes by itself.

**The head** is shared, too. Each rank answers with its largest logits only, as for greedy and top-k
sampling.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import permutations
from random import Random
from typing import Final, NamedTuple

from coeld.common.facts import CoreShare, GpuOffer, ModelDemand
from coeld.common.ids import NodeId
from coeld.common.shares import balanced, carriers, dealt

CALL_NS: Final = 70_000
"""One more graph call in the engine (ONNX Runtime from Python, measured on x86-64)."""
CUT_US: Final = 150
"""`Device.cut_us` where nobody has measured it."""
PEER_PERCENT: Final = 25
"""Of `Device.cut_us`: the work of an exchange for each peer. With that, two devices that measure
60 µs exchange 1,024 values over LAN in the 180 µs that were measured."""
SUM_VALUE_BITS: Final = 13
"""Of a value of a sum that is exchanged in step."""
ROW_VALUE_BYTES: Final = 4
"""Rows between spans travel as float32."""
CANDIDATES_BYTES: Final = 40 * 8
"""Of a rank's largest logits and their indices, with a top-k of 40."""
HIDING_PERCENT: Final = 33
"""Of a prompt's computing in step: meanwhile its first rows travel."""
ROW_SPEED: Final = 8
"""Rows that one reading of a weight has time to compute, where nobody has measured it."""
CHUNK_ROWS: Final = 128
"""Rows of a prompt that go through a layer together (request.PREFILL_CHUNK_TOKENS)."""
OFFLOADED_CHUNK_ROWS: Final = 512
"""The same where experts are offloaded, since each chunk reads them anew."""
PERMILLE: Final = 1000
DRAWS: Final = 256
"""Choices of experts, over all layers: their mean is off by about 1.5 %."""


@dataclass(frozen=True, slots=True)
class Device:
    """What the market knows of one device: measured by itself, told in its record."""

    node: NodeId
    memory_bytes: int
    """For lots; trunk and KV cache are taken off by whoever builds it."""
    mb_per_s: int
    """Weight bytes read per microsecond in decode, by the real kernels."""
    row_mb_per_s: int = 0
    """Weight bytes × rows per microsecond when arithmetic is the limit; 0: ROW_SPEED × mb_per_s."""
    weight: int = 1
    """How many of the swarm's tokens it is asked for, relative to others; 0: none."""
    cut_us: int = CUT_US
    """What the work of a call takes there if both ends are there."""
    crowd_percent: int = 100
    """How long it computes, beside the others on the cores of its machine, of what it takes alone:
    more than 100 where they have fewer cores than they use."""
    disk_mb_per_s: int = 0
    """0: it does not offload."""
    resident_permille: int = PERMILLE
    """Of the experts that it owns, the share in memory."""

    def read_ns(self, weight_bytes: int, rows: float = 1) -> int:
        """Nanoseconds for `rows` rows on these weights, each of which is read once."""
        reading = weight_bytes * 1000 // max(1, self.mb_per_s)
        return max(reading, int(rows * weight_bytes) * 1000 // max(1, self.row_speed))

    @property
    def row_speed(self) -> int:
        return self.row_mb_per_s or ROW_SPEED * self.mb_per_s

    @property
    def work(self) -> int:
        """Its speed while the others compute, too."""
        return max(1, self.mb_per_s * 100 // self.crowd_percent)


def miss_permille(demand: ModelDemand, resident_permille: int, rows: int = 1) -> int:
    """Of the experts that a pass uses, the share that is not in a pool of the most popular ones.

    With x of them on disk, a token of Granite's chat answers misses about x². The more experts a
    pass uses, the less popularity helps: a dense model or a long prompt misses x.
    """
    x, used = PERMILLE - resident_permille, min(demand.experts, rows * demand.used)
    return max(x * x // PERMILLE, PERMILLE - resident_permille * demand.experts // used)


def experts_ns(
    demand: ModelDemand, device: Device, weight_bytes: int, rows: int = 1, rows_each: float = 1
) -> int:
    """Computing experts of that size, and waiting for those that the disk has to read."""
    computing_ns = device.read_ns(weight_bytes, rows_each)
    if not device.disk_mb_per_s:
        return computing_ns
    missed = miss_permille(demand, device.resident_permille, rows)
    reading_ns = weight_bytes * missed // device.disk_mb_per_s
    return max(computing_ns, reading_ns + (computing_ns * missed // PERMILLE if rows == 1 else 0))


class Link(NamedTuple):
    """Between two devices, as measured by the one that asks."""

    rtt_us: int
    mb_per_s: int

    def carry_ns(self, sent_bytes: int) -> int:
        return sent_bytes * 1000 // max(1, self.mb_per_s)


LAN: Final = Link(300, 110)
"""Gigabit Ethernet: what is assumed of a link that nobody has measured."""
Links = Sequence[Sequence[Link]]
"""From each device (row) to each other."""
Held = Sequence[Sequence[int]]
"""By layer and expert, a bit for each device that holds the lot."""
Deal = Callable[[Sequence[int], Sequence[int]], list[int]]
"""Of coeld.common.shares."""


class Cost(NamedTuple):
    """Of a pass, by what it waits for."""

    trunk: int = 0
    attention: int = 0
    """With reading the KV cache."""
    experts: int = 0
    head: int = 0
    calls: int = 0
    exchanges: int = 0
    replies: int = 0
    """A leader's request to the other ranks, and their replies: after the head, with logits."""


def added(costs: Iterable[Cost]) -> Cost:
    return Cost(*map(sum, zip(*costs, strict=True)))


class Exchange(NamedTuple):
    """Until every device of a group has one row of each other."""

    latency: int
    work: int
    wire: int


class CostModel:
    """Prices of one model on one set of devices, which are named by their index."""

    def __init__(
        self,
        demand: ModelDemand,
        devices: Sequence[Device],
        links: Links,
        spans: bool = True,
        context_tokens: int = 0,
    ) -> None:
        """`spans`: devices run layers for each other. A token reads the KV cache of
        `context_tokens`."""
        self.demand, self.devices, self.links, self.spans = demand, tuple(devices), links, spans
        self.askers = {d: device.weight for d, device in enumerate(devices) if device.weight > 0}
        """With their weights."""
        self.rooms = [demand.lots_in(device.memory_bytes) for device in devices]
        """Lots that fit at each device."""
        self.works = tuple(device.work for device in devices)
        offloading = any(device.disk_mb_per_s for device in devices)
        self.chunk_rows = OFFLOADED_CHUNK_ROWS if offloading else CHUNK_ROWS
        cache_bytes = demand.kv_bytes_per_token * context_tokens // demand.layers
        self._attention_bytes = demand.attention_bytes + cache_bytes

    # ---- a span ----------------------------------------------------------------------------

    def whole(self, device: int, layers: int, rows: int = 1) -> Cost:
        """So many layers at a device that holds them."""
        demand, read_ns = self.demand, self.devices[device].read_ns
        chosen, rows_each = self._chosen(rows)
        size = chosen * demand.expert_bytes
        return Cost(
            trunk=layers * read_ns(demand.trunk_bytes // demand.layers, rows),
            attention=layers * read_ns(self._attention_bytes, rows),
            experts=layers * experts_ns(demand, self.devices[device], size, rows, rows_each),
        )

    def reach_ns(self, asker: int, device: int, rows: int = 1) -> int:
        """A call, without the computing. Two thirds of its work are the asker's."""
        if device == asker:
            return 0
        link, one, other = self.links[asker][device], self.devices[asker], self.devices[device]
        waited_us = link.rtt_us + (2 * one.cut_us + other.cut_us) // 3
        sent_bytes = 2 * rows * self.demand.hidden * ROW_VALUE_BYTES
        return waited_us * 1000 + CALL_NS + link.carry_ns(sent_bytes)

    # ---- in step ---------------------------------------------------------------------------

    def shared(self, held: Held, layers: Sequence[int], members: int, rows: int) -> Cost:
        """Attention and experts of some layers, which `members`, a bit for each, hold together."""
        demand, (chosen, rows_each) = self.demand, self._chosen(rows)
        shard_ns = self._beside_ns(self._attention_bytes // demand.shards, rows)
        size = demand.expert_bytes // demand.stripes
        expert_ns = [
            experts_ns(demand, d, size, rows, rows_each) * d.crowd_percent // 100
            for d in self.devices
        ]

        def busiest_ns(layer: int, lots: Sequence[int], each_ns: Sequence[int], deal: Deal) -> int:
            loads = _loads(tuple([held[layer][lot] & members for lot in lots]), self.works, deal)
            return max([each_ns[device] * count for device, count in loads])

        all_draws = _draws(demand.layers, demand.experts, chosen, demand.slices, demand.stripes)
        attention = experts = 0
        for layer in layers:
            draws, shards = all_draws[layer], carriers(layer, demand.experts, demand.shards)
            attention += busiest_ns(layer, shards, shard_ns, dealt)
            experts += sum(busiest_ns(layer, d, expert_ns, balanced) for d in draws) // len(draws)
        return Cost(attention=attention, experts=experts)

    def in_step(self, group: Sequence[int], layers: int, shared: Cost, rows: int) -> Cost:
        """So many layers in a group: what is `shared`, what all read, the exchanges, and the
        request of its leader, which comes first."""
        trunk_ns = self._beside_ns(self.demand.trunk_bytes // self.demand.layers, rows)
        one, count = self.exchange(group), 2 * layers
        wire = count * (rows - 1) * one.wire * 2 // len(group)  # reduce-scatter and all-gather
        unhidden = max(0, wire - sum(shared) * HIDING_PERCENT // 100)
        trunk = layers * max(trunk_ns[device] for device in group)
        exchanges = count * sum(one) + unhidden
        return shared._replace(trunk=trunk, exchanges=exchanges, replies=self._ask_ns(*group))

    def even_layer_ns(self, group: Sequence[int]) -> int:
        """A layer at one device, or in step at several if none waited for another."""
        size = self._attention_bytes + self.demand.used * self.demand.expert_bytes
        talking_ns = 2 * sum(self.exchange(group)) if len(group) > 1 else 0
        return size * 1000 // sum(self.works[device] for device in group) + talking_ns

    def exchange(self, group: Sequence[int]) -> Exchange:
        """By the worst link and the slowest processor of at least two devices."""
        links, peers = {self.links[a][b] for a, b in permutations(group, 2)}, len(group) - 1
        sent_bytes = peers * self.demand.hidden * SUM_VALUE_BITS // 8
        return Exchange(
            latency=max(link.rtt_us for link in links) * 1000 // 2,
            work=peers * max(self.devices[d].cut_us for d in group) * 1000 * PEER_PERCENT // 100,
            wire=max(link.carry_ns(sent_bytes) for link in links),
        )

    # ---- the head --------------------------------------------------------------------------

    def head(self, asker: int, sharing: Sequence[int] = ()) -> Cost:
        """At the asker alone, or in proportion at those `sharing` it."""
        demand = self.demand
        if not sharing:
            return Cost(head=self.devices[asker].read_ns(demand.head_bytes))
        work = sum(self.works[device] for device in sharing)
        replies = sum(
            self.links[asker][d].carry_ns(CANDIDATES_BYTES) for d in sharing if d != asker
        )
        return Cost(head=demand.head_bytes * 1000 // work, replies=replies)

    def _ask_ns(self, leader: int, *others: int) -> int:
        """Calls side by side, except for the leader's two thirds of their work."""
        links, devices = self.links[leader], self.devices
        waits = (3 * links[device].rtt_us + devices[device].cut_us for device in others)
        return (max(waits, default=0) + 2 * len(others) * devices[leader].cut_us) * 1000 // 3

    def _chosen(self, rows: int) -> tuple[int, float]:
        """How many experts of a layer so many rows use, and how many rows each then has."""
        count = min(self.demand.experts, rows * self.demand.used)
        return count, rows * self.demand.used / count

    def _beside_ns(self, weight_bytes: int, rows: float) -> list[int]:
        """At each device, while the others compute, too."""
        return [d.read_ns(weight_bytes, rows) * d.crowd_percent // 100 for d in self.devices]


def gpu_speeds(
    demand: ModelDemand, gpu: GpuOffer, budget_bytes: int, cpu_mb_per_s: int
) -> tuple[int, int]:
    """`Device.mb_per_s` and `row_mb_per_s` of a device with a GPU, if it holds all that it can.

    The GPU keeps copies, so its memory adds speed and no room. Where it shares the CPU's memory,
    they have what the weights leave of the budget. Other weights are decoded by the CPU.
    """
    held = max(1, min(budget_bytes, demand.layers * demand.experts * demand.lot_bytes))
    kept = max(0, min(held, gpu.memory_bytes or budget_bytes - held))

    def mean(fast: int, slow: int) -> int:
        return held * fast * slow // (kept * slow + (held - kept) * fast)

    slow = max(1, min(cpu_mb_per_s, gpu.mb_per_s))
    return mean(gpu.mb_per_s, slow), mean(gpu.row_mb_per_s, gpu.streamed_row_mb_per_s)


def crowds_percent(cores: Sequence[CoreShare]) -> list[int]:
    """`Device.crowd_percent` of devices, given which cores each computes with: all on a machine
    that compute at once take at least as long as its cores need for the sum (McNaughton, 1959)."""
    wanted = Counter[int]()
    for machine, percent in cores:
        wanted[machine] += percent
    return [max(100, wanted[machine]) if machine else 100 for machine, _ in cores]


@lru_cache(maxsize=1024)
def _loads(
    holders: tuple[int, ...], works: tuple[int, ...], deal: Deal
) -> tuple[tuple[int, int], ...]:
    """Devices, and how many of some things each is dealt."""
    return tuple(Counter(deal(holders, works)).items())


@lru_cache(maxsize=16)
def _draws(
    layers: int, experts: int, chosen: int, slices: int, stripes: int
) -> list[list[list[int]]]:
    """By layer, some choices of experts, as the lot of each slice or stripe. Only `random` is the
    same in all versions of Python."""
    rng, count = Random(0), -(-DRAWS // layers) if chosen < experts else 1

    def draw() -> list[int]:
        routed = experts // slices
        some = sorted(range(routed), key=lambda _: rng.random())[: chosen // slices]
        parts = (part for first in some for part in range(first, experts * stripes, routed))
        return sorted(part // stripes for part in parts)

    return [[draw() for _ in range(count)] for _ in range(layers)]
