"""The cost model: how long a token and a prompt take on a layout. Pure.

Bids, `coeld plan` and `coeld status` all use it. Times are whole nanoseconds. The percentages are
fitted to the benchmarks `scaling` and `all_reduce` (docs/benchmarks.md).

A *route* is the sequence of stages that a request passes through. A *stage* is a range of layers
on one device, or on several *ranks* that share each layer (a tensor-parallel group). A *pass* takes
some *rows* through a stage: one token in decode, a batch of the prompt in prefill. The
*coordinator* is the device that calls the stages and samples.

**Weights.** A pass reads each weight that it uses once; with several rows the arithmetic may take
longer (the roofline model: Williams, Waterman, Patterson, CACM 2009). Offloaded experts are read at
the disk's speed when they miss the pool, which keeps the most popular ones. For the KV cache, the
times of reading and of arithmetic add up.

**A stage on another device** costs one call: a round trip, work at both ends, and the activations
there and back. Such work is counted in `Device.cut_us`, the processor time to serve one call.

**A tensor-parallel layer** waits twice for its busiest rank, in attention and in the experts, and
each time for an all-reduce: half a round trip, some work, and one vector for every peer. In
prefill every rank also works on all sums of each token, and waits for the all-gather. Loading the
next weights meanwhile gets no credit: its gain depends on the caches, and was seen only on x86.

**The head** is divided among the ranks of the last stage if the coordinator leads it.

**An embedding table** is read from the coordinator's disk. A prompt waits for the rows of its first
batch; the others are read ahead.

**A drafted token** costs one more layer of the last stage, its input's projection, and a part of
the head. Its verification is one more row, which shares no expert with the others.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cache
from operator import add
from typing import Final, NamedTuple

from coeld.ids import NodeId
from coeld.sizing.facts import (
    BATCH_TOKENS_MAX,
    CHUNK_TOKENS,
    DRAFT_VOCABULARY_MIN,
    SCORE_PERCENT,
)
from coeld.sizing.sections import PIPELINE_PERCENT, SUM_VALUE_COST, Section, layer_work_ns, sections
from coeld.swarm.deployment.balance import ExpertChoice, balanced_ns, busiest_ns
from coeld.swarm.deployment.fleet import Fleet
from coeld.swarm.deployment.network_cost import (
    CALL_NS,
    PERMILLE,
    AllReduce,
    NetworkCost,
    sum_values,
)
from coeld.wire.layout import StageBlocks, leader, ranks

CANDIDATES_BYTES: Final = 40 * 8
"""With a top-k of 40, a rank sends this much for its largest logits and their indices."""
SCATTERED_ROWS_MIN: Final = 16
"""From this many rows on, the kernels treat a batch as a prompt (PROMPT_MIN in tiles.h)."""
HIDING_PERCENT: Final = 33
"""In prefill, a group already sends its sums during this part of its computing."""
RANDOM_READ_BYTES: Final = 52_000
"""Reading one page at random takes a disk as long as this many bytes in sequence: a microSD card of
80 MB/s and class A1 promises 1,500 reads a second."""
MISS_EXPONENTS: Final = 2, 5
"""Trained routers span this range (benchmarks/README.md). The first is assumed until measured."""

Nodes = tuple[NodeId, ...]


class Cost(NamedTuple):
    """Divides the nanoseconds of a pass by what it waits for. `sum(cost)` is the whole time."""

    trunk: int = 0
    """This covers norms, routers and the small operators of each layer."""
    attention: int = 0
    """This includes reading the KV cache."""
    experts: int = 0
    head: int = 0
    calls: int = 0
    all_reduces: int = 0
    replies: int = 0
    """This covers a leader's request to the other ranks, and their replies."""
    table: int = 0


class BatchTime(NamedTuple):
    latency_ns: int
    """One batch takes this long through all stages."""
    interval_ns: int
    """The next batch finishes this much later: the time of the busiest device or link."""


def miss_permille(fleet: Fleet, resident_permille: int, rows: int = 1) -> int:
    """Return the share of a pass's experts that is not in a pool of the most popular ones.

    With a share x of the experts on disk, a token misses xᵏ. The more experts a pass uses, the less
    popularity helps: a dense model or a long prompt misses x.
    """
    demand = fleet.demand
    exponent = fleet.miss_exponent or MISS_EXPONENTS[0]
    on_disk = PERMILLE - resident_permille
    by_popularity = int(on_disk**exponent / PERMILLE ** (exponent - 1))
    used = min(demand.experts, rows * demand.used)
    beyond_pool = PERMILLE - resident_permille * demand.experts // used
    return max(by_popularity, beyond_pool)


class CostModel:
    """Predicts the times of one model on one fleet."""

    def __init__(
        self,
        fleet: Fleet,
        offloading: bool = False,
        context_tokens: int = 0,
        roofline: bool = True,
    ) -> None:
        """With `offloading`, experts beyond a device's memory are read from its disk. A token reads
        the KV cache of `context_tokens`. Without `roofline`, reading weights and multiplying them
        take the sum of their times, instead of the longer."""
        self._roofline = roofline
        self.fleet = fleet
        self.demand = fleet.demand
        self.devices = fleet.devices
        self._network = NetworkCost(fleet)
        self._offloading = offloading
        self._context_tokens = context_tokens
        self._sections = sections(self.demand)
        self._heads = cache(self._head_on)
        self._calls = cache(self._calls_ns)
        self._coordinating = cache(self._coordinating_ns)
        self._narrow_part = cache(self._narrow_weights_part)
        self._attended = cache(self.demand.attended)
        full = (each for each in self.demand.caches if each.token_bytes and not each.window)
        self._full_attention = next(full, None)
        self._stage_costs: dict[object, Cost] = {}

    # ---- a whole route ---------------------------------------------------------------------

    def token(self, route: Sequence[StageBlocks], coordinator: NodeId) -> Cost:
        """Return the cost of decoding one token."""
        calls_ns = sum(self.call_ns(stage, coordinator) for stage in route)
        own = Cost(calls=calls_ns, table=self._table_ns(coordinator))
        return _total([*map(self.stage, route), own, self._head(route[-1], coordinator)])

    def best_coordinator(self, route: Sequence[StageBlocks], nodes: Sequence[NodeId]) -> NodeId:
        """Return the first of these devices at which a token takes least."""
        last, callers = tuple(ranks(route[-1])), tuple(nodes)
        callees = ((tuple(ranks(s)), max(s, key=lambda b: b.size).device) for s in route)
        calls_ns = map(sum, zip(*(self._calls(*each, callers) for each in callees), strict=True))
        times_ns = [*map(add, calls_ns, self._coordinating(last, callers))]
        return nodes[times_ns.index(min(times_ns))]

    def _calls_ns(self, own: Nodes, callee: NodeId, callers: Nodes) -> list[int]:
        """Return each caller's time to call the stage of these ranks."""
        return [0 if node in own else self._network.call_ns(node, callee, 1) for node in callers]

    def _coordinating_ns(self, last: Nodes, nodes: Nodes) -> list[int]:
        """Return each device's own work on a token, if the last stage has these ranks."""
        return [sum(self._heads(last if n in last else (), n)) + self._table_ns(n) for n in nodes]

    def step_ns(self, route: Sequence[StageBlocks], coordinator: NodeId, requests: int) -> int:
        """Return the time in which each of several requests decodes one token. The engine divides
        them into as many batches as there are stages."""
        batches = min(requests, len(route))
        rows = -(-requests // batches)
        head_ns = sum(self._head(route[-1], coordinator))
        stages_ns = [sum(self.stage(stage, rows)) for stage in route]
        calls_ns = sum(self.call_ns(stage, coordinator, rows) for stage in route)
        latency_ns = sum(stages_ns) + calls_ns + head_ns + rows * self._table_ns(coordinator)
        if batches == 1:
            return latency_ns
        return max(latency_ns, batches * (self._busiest_device_ns(route, stages_ns) + head_ns))

    def drafting_ns(self, route: Sequence[StageBlocks], coordinator: NodeId, count: int) -> int:
        """Return the time to draft `count` tokens with a draft head, and of the pass with them."""
        demand, last, rows = self.demand, route[-1], 1 + count
        head_ns, layer = sum(self._head(last, coordinator)), self.stage(last)
        step_ns = (sum(layer) - layer.replies) // len(last[0].layers) + layer.replies
        step_ns += self.devices[coordinator].read_ns(2 * demand.hidden**2) + 3 * CALL_NS
        step_ns += head_ns * DRAFT_VOCABULARY_MIN // max(DRAFT_VOCABULARY_MIN, demand.vocab)
        stages = (sum(self.stage(s, rows)) + self.call_ns(s, coordinator, rows) for s in route)
        pass_ns = sum(stages) + head_ns + rows * self._table_ns(coordinator)
        return count * (step_ns + self.call_ns(last, coordinator)) + pass_ns

    def prompt_ns(
        self,
        route: Sequence[StageBlocks],
        coordinator: NodeId,
        tokens: int,
        cached: int = 0,
        chunk: int = CHUNK_TOKENS,
    ) -> int:
        """Return the time of a prefill, in which the stages work on different batches at once. In
        a pipeline, a batch has `chunk` tokens."""
        if not tokens:
            return 0
        rows = min(tokens, self._batch_rows(route, chunk))
        full_batches, last_rows = divmod(tokens, rows)
        mean_context = cached + tokens // 2
        full = self._batch(route, coordinator, rows, mean_context)
        total_ns = full.latency_ns + (full_batches - 1) * full.interval_ns
        if last_rows:
            total_ns += self._batch(route, coordinator, last_rows, mean_context).interval_ns
        return total_ns

    def _batch_rows(self, route: Sequence[StageBlocks], chunk: int) -> int:
        """Return how many tokens of a prompt the engine puts in one batch."""
        if self._offloading:
            return BATCH_TOKENS_MAX
        return min(self.demand.chunk_tokens if len(route) == 1 else chunk, BATCH_TOKENS_MAX)

    def _batch(
        self, route: Sequence[StageBlocks], coordinator: NodeId, rows: int, context_tokens: int
    ) -> BatchTime:
        calls_ns = [self.call_ns(stage, coordinator, rows) for stage in route]
        stages_ns = [sum(self.stage(stage, rows, context_tokens, tail=False)) for stage in route]
        if len(route) > 1:
            stages_ns = [ns * PIPELINE_PERCENT // 100 for ns in stages_ns]
        latency_ns = sum(stages_ns) + sum(calls_ns)
        busiest_ns = self._busiest_device_ns(route, stages_ns)
        table_ns = rows * self._table_ns(coordinator)
        return BatchTime(latency_ns + table_ns, max(busiest_ns, table_ns, *calls_ns))

    def _table_ns(self, coordinator: NodeId) -> int:
        table, mb_per_s = self.demand.table, self.devices[coordinator].disk_mb_per_s
        return table.reads * RANDOM_READ_BYTES * 1000 // mb_per_s if table and mb_per_s else 0

    def _busiest_device_ns(self, route: Sequence[StageBlocks], stages_ns: Sequence[int]) -> int:
        """Return the most that one device computes for a batch, in all its stages."""
        busy_ns: dict[NodeId, int] = {}
        for stage, ns in zip(route, stages_ns, strict=True):
            nodes = ranks(stage)
            # Stages on one machine slow each other. A group's time includes that already.
            alone_in_pipeline = len(nodes) == 1 and len(route) > 1
            percent = self.devices[nodes[0]].crowd_percent if alone_in_pipeline else 100
            for node in nodes:
                busy_ns[node] = busy_ns.get(node, 0) + ns * percent // 100
        return max(busy_ns.values())

    def _head(self, last: StageBlocks, coordinator: NodeId) -> Cost:
        return self._heads(tuple(ranks(last)), coordinator)

    def _head_on(self, nodes: tuple[NodeId, ...], coordinator: NodeId) -> Cost:
        if len(nodes) == 1 or coordinator not in nodes:
            return Cost(head=self.devices[coordinator].read_ns(self.demand.head_bytes))
        joint_mb_per_s = sum(self.devices[node].work for node in nodes)
        links = (self.fleet.link(coordinator, node) for node in nodes if node != coordinator)
        return Cost(
            head=self.demand.head_bytes * 1000 // joint_mb_per_s,
            replies=sum(link.carry_ns(CANDIDATES_BYTES) for link in links),
        )

    # ---- one stage -------------------------------------------------------------------------

    def stage(
        self,
        stage: StageBlocks,
        rows: int = 1,
        context_tokens: int | None = None,
        tail: bool = True,
    ) -> Cost:
        """Return the cost of one pass, without the call and the head. Prompts skip the `tail`."""
        context = self._context_tokens if context_tokens is None else context_tokens
        passed = self._sections if tail else self._sections[:1]
        counts = tuple(section.common_layers(stage[0].layers) for section in passed)
        key = counts, rows, context, *((block.device, block.size) for block in stage)
        if key not in self._stage_costs:
            self._stage_costs[key] = self._stage(stage, counts, rows, context)
        return self._stage_costs[key]

    def _stage(self, stage: StageBlocks, counts: Sequence[int], rows: int, context: int) -> Cost:
        """Price one layer of each section, and multiply by the `counts` of such layers.

        `lots` counts the lots of each rank, and `fractions` has each rank's part of all. Every list
        of the methods below has one item per rank, in the order of `lots`.
        """
        layers = sum(counts)
        lots = Counter[NodeId]()
        for block in stage:
            lots[block.device] += block.size
        fractions = [count / lots.total() for count in lots.values()]
        trunk_ns = layers * self._trunk_ns(lots, rows)
        attention_ns = experts_ns = 0
        for section, count in zip(self._sections, counts, strict=False):
            attention_ns += count * self._attention_ns(section, lots, fractions, rows, context)
            experts_ns += count * self._experts_ns(section, lots, fractions, rows)
        computing = Cost(trunk_ns, attention_ns, experts_ns)
        if len(lots) == 1:
            return computing
        nodes = list(lots)
        all_reduces_ns = self._all_reduces_ns(nodes, layers, rows, attention_ns + experts_ns)
        return computing._replace(
            all_reduces=all_reduces_ns + self._preempted_ns(nodes, sum(computing)),
            replies=self._network.rank_requests_ns(nodes),
        )

    # ---- the computing of one layer --------------------------------------------------------

    def resident_permille(self, node: NodeId, lots: int) -> int:
        """Return the share of its experts that a device has in memory, if it serves `lots` lots."""
        demand = self.demand
        memory_bytes = self.devices[node].memory_bytes
        if not self._offloading or lots * demand.lot_bytes <= memory_bytes:
            return PERMILLE
        pool_bytes = max(0, memory_bytes - lots * demand.carried_bytes)
        return PERMILLE * pool_bytes // (lots * demand.expert_bytes)

    def _trunk_ns(self, nodes: Collection[NodeId], rows: int) -> int:
        """Every rank computes the norms and the router, so the slowest counts. The gates of
        several streams are divided by row."""
        demand = self.demand
        size = demand.trunk_bytes // demand.layers
        work = rows * (size - demand.gate_bytes) + -(-rows // len(nodes)) * demand.gate_weights
        fixed_ns = layer_work_ns(max(self.devices[node].cut_us for node in nodes))
        return max(self._compute_ns(nodes, size, work)) + fixed_ns

    def _attention_ns(
        self,
        section: Section,
        nodes: Collection[NodeId],
        fractions: Sequence[float],
        rows: int,
        context_tokens: int,
    ) -> int:
        """The ranks divide attention into shards: some heads, with their weights and KV cache."""
        demand, layers = self.demand, section.layers
        cache_bytes, scores = (n // len(layers) for n in self._attended(context_tokens, layers))
        work = rows * scores * SCORE_PERCENT[demand.kv_bits] // 100
        reading_ns = self._compute_ns(nodes, cache_bytes, 0)
        caches_ns = map(add, reading_ns, self._compute_ns(nodes, 0, work))

        def divided_ns(count: int, whole_ns: Iterable[int]) -> int:
            return busiest_ns(ExpertChoice(count), fractions, [ns // count for ns in whole_ns])

        # A hybrid's full attention has fewer shards than its other layers. Carriers divide rows,
        # but each of them reads all the weights of its shard.
        full = self._full_attention
        pieces = full.shards * min(rows, full.carriers) if full else demand.shards
        size, work = section.attention_bytes, rows * section.attention_weights
        if full is None or pieces == full.shards == demand.shards:
            return divided_ns(pieces, map(add, self._compute_ns(nodes, size, work), caches_ns))
        part = self._narrow_part(section)
        wide_ns = self._compute_ns(nodes, round(size * (1 - part)), work * (1 - part))
        narrow_size = round(size * part) * pieces // full.shards
        narrow_ns = map(add, self._compute_ns(nodes, narrow_size, work * part), caches_ns)
        return divided_ns(demand.shards, wide_ns) + divided_ns(pieces, narrow_ns)

    def _narrow_weights_part(self, section: Section) -> float:
        """Return the part of a section's attention weights in layers with fewer shards."""
        demand, layers = self.demand, section.layers
        caches = demand.caches[layers.start : layers.stop]
        width = sum(each.matrix_width for each in caches if each.shards < demand.shards)
        return min(1.0, width * demand.hidden / max(1, len(layers) * section.attention_weights))

    def _experts_ns(
        self, section: Section, lots: Mapping[NodeId, int], fractions: Sequence[float], rows: int
    ) -> int:
        """The ranks divide the chosen experts into pieces, each one stripe of one slice."""
        demand = self.demand
        per_row = demand.used // demand.slices
        chosen = min(demand.routed, rows * per_row)
        choice = ExpertChoice(
            pieces=demand.slices * demand.stripes, among=demand.routed, chosen=chosen
        )
        piece_bytes = section.expert_bytes // demand.stripes
        piece_weights = section.expert_weights / demand.stripes

        compute_ns = self._compute_ns(lots, piece_bytes, piece_weights * rows * per_row / chosen)
        disk_ns = [piece_bytes * 1000 // max(1, self.devices[node].disk_mb_per_s) for node in lots]
        miss_rates = [
            miss_permille(self.fleet, self.resident_permille(node, count), rows) / PERMILLE
            for node, count in lots.items()
        ]
        # A rank computes its hits while it reads its misses, so the slower of the two counts.
        piece_ns = [
            max(compute, int(disk * rate))
            for compute, disk, rate in zip(compute_ns, disk_ns, miss_rates, strict=True)
        ]
        slowest_ns = busiest_ns(choice, fractions, piece_ns)

        if rows == 1 and any(miss_rates):
            # One token has too few misses to average out. It waits for the rank with the most,
            # which reads and then computes each of them.
            pieces = ExpertChoice(
                1, among=choice.pieces * choice.among, chosen=choice.pieces * chosen
            )
            missed = [part * rate for part, rate in zip(fractions, miss_rates, strict=True)]
            miss_ns = [disk + compute for disk, compute in zip(disk_ns, compute_ns, strict=True)]
            return max(slowest_ns, busiest_ns(pieces, missed, miss_ns))

        # A piece with a replica goes to the rank that is done first, which evens out the load.
        full_gain_ns = max(0, slowest_ns - balanced_ns(choice, piece_ns))
        return slowest_ns - full_gain_ns * self._replicated_lots(lots) // sum(lots.values())

    def _replicated_lots(self, lots: Mapping[NodeId, int]) -> int:
        """Count the lots with a replica: spare memory holds standby blocks, which serve as such."""
        replicated = 0
        for node, owned in lots.items():
            spare = self.devices[node].memory_bytes // self.demand.lot_bytes - owned
            replicated += min(owned, max(0, spare))
        return replicated

    def _compute_ns(self, nodes: Collection[NodeId], size: int, multiply_adds: float) -> list[int]:
        """Return each rank's time to read `size` bytes and to do the arithmetic with them."""
        if size and multiply_adds and not self._roofline:
            parts = self._compute_ns(nodes, size, 0), self._compute_ns(nodes, 0, multiply_adds)
            return [*map(add, *parts)]
        devices = [self.devices[node] for node in nodes]
        if len(devices) == 1:
            return [devices[0].read_ns(size, multiply_adds)]
        # Ranks compute at the same time, so those on one machine slow each other.
        return [each.read_ns(size, multiply_adds) * each.crowd_percent // 100 for each in devices]

    # ---- the network -----------------------------------------------------------------------

    def call_ns(self, stage: StageBlocks, coordinator: NodeId, rows: int = 1) -> int:
        """Return what it costs to call a stage, which is nothing if the coordinator leads it."""
        return self._network.call_ns(coordinator, leader(stage, coordinator), rows)

    def all_reduce(self, nodes: Sequence[NodeId]) -> AllReduce:
        return self._network.all_reduce(tuple(nodes))

    def _all_reduces_ns(
        self, nodes: Sequence[NodeId], layers: int, rows: int, computing_ns: int
    ) -> int:
        """Return how long a group waits for the all-reduces of a pass, two in each layer.

        The first row costs whole all-reduces. The further rows of a prefill go as a reduce-scatter
        and an all-gather, partly while the ranks still compute. Those of a smaller batch, such as
        drafts or several answers, go whole to every peer once they are computed.
        """
        one = self.all_reduce(nodes)
        count = 2 * layers
        further_sums = count * (rows - 1)
        exposed_ns = further_sums * one.wire
        if rows >= SCATTERED_ROWS_MIN:
            wire_ns = exposed_ns * 2 // len(nodes)
            all_gather_ns = wire_ns // 2 if len(nodes) > 2 else 0
            exposed_ns = max(all_gather_ns, wire_ns - computing_ns * HIDING_PERCENT // 100)
        multiply_adds = further_sums * sum_values(self.demand) * SUM_VALUE_COST
        return count * sum(one) + exposed_ns + max(self._compute_ns(nodes, 0, multiply_adds))

    def _preempted_ns(self, nodes: Sequence[NodeId], computing_ns: int) -> int:
        """Return how long a group stands still while other programs have a rank's CPU. Their time
        slices outlast a layer, so the other ranks cannot work ahead."""
        paces = (self.devices[node].pace for node in nodes)
        return computing_ns * sum(100 - pace.percent for pace in paces if pace.busy) // 100


def _total(costs: Iterable[Cost]) -> Cost:
    """Add costs field by field."""
    return Cost(*map(sum, zip(*costs, strict=True)))
