"""Predicts how a model would run on some devices: where it goes, how fast, and what limits it.

This runs the daemon's own planner and cost model on figures from profiles instead of measurements.
What a change would bring is worked out by making it and placing again.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Final

from coeld.ids import NodeId
from coeld.planning.account import DISK, NETWORK, Account, TimeRow
from coeld.planning.fleet import UNKNOWN_DISK_BYTES, Machine, as_benched, link_between
from coeld.planning.losses import Holder, LossCost, LossModel
from coeld.planning.memory import DeviceMemory, available_bytes, copied_tokens, device_memory
from coeld.planning.shape import WIDTHS, ShapeFile
from coeld.sizing.context import CACHE_SHARE, cache_share
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import LotSet
from coeld.swarm.deployment.chunks import chunk_gain
from coeld.swarm.deployment.cost import MISS_EXPONENTS, CostModel
from coeld.swarm.deployment.fleet import Fleet, FleetDevice, crowds_percent, leveled
from coeld.swarm.deployment.network_cost import PERMILLE
from coeld.swarm.deployment.planner import predicted_winner
from coeld.swarm.deployment.price import Pricing, times
from coeld.swarm.deployment.standby import takeover_s
from coeld.swarm.storage.table_parts import COPIES
from coeld.swarm.update.holdings import Goal, Holdings, Wish
from coeld.wire.layout import Layout, StageBlocks, Standing, alone, ranks, shares, stages
from coeld.wire.workload import DEFAULT_WORKLOAD, WorkloadSummary

SSD_MB_PER_S: Final = 800
"""An NVMe SSD reads this fast on one lane of PCIe 3, as on a Raspberry Pi 5."""
LONG_PROMPT_TOKENS: Final = 8000
"""Coding agents and voice assistants begin with prompts of about this length."""
ACCEPTANCES: Final = 0.6, 0.8
"""Plans assume that a draft head is right this often. Others report about 0.8 for Qwen3.6."""
DRAFT_LENGTHS: Final = range(1, 5)


@dataclass(frozen=True, slots=True)
class Workload:
    """Describes what is asked of the devices, and how they are configured."""

    prompt_tokens: int = 128
    """A token is timed after a prompt of this length."""
    context_tokens: int = 2048
    """The KV caches must have room for this many tokens, of all requests together."""
    split: bool = False
    """Use tensor parallelism over all layers wherever that decodes faster, however little."""
    spans: bool = True
    """Layouts may have several pipeline stages."""
    miss_exponent: float = 0
    """A running swarm may have measured this; see `Fleet`."""
    summary: WorkloadSummary = DEFAULT_WORKLOAD
    """The layout is chosen for this."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """Describes what a fleet would do with a model, timed at the device that answers fastest."""

    demand: ModelDemand
    machines: tuple[Machine, ...]
    usage: Workload
    missing_bytes: int = 0
    """This is 0 if all fits in memory. With a `layout` but no `resident`, only the KV cache is
    short."""
    resident: tuple[int, ...] = ()
    """If experts are offloaded, each machine has this share of its own in memory, in ‰."""
    layout: Layout | None = None
    owned: tuple[LotSet, ...] = ()
    """Each machine computes these lots."""
    held: tuple[LotSet, ...] = ()
    """Each machine has these lots in memory, with the standby lots that fit."""
    cold: tuple[LotSet, ...] = ()
    """Of these standby lots, each machine has all but the experts in memory."""
    draft_head_bytes: tuple[int, ...] = ()
    """Each machine has this much of the draft head in memory."""
    asker: int = 0
    route: tuple[StageBlocks, ...] = ()
    """The asker's requests take this route. Devices are named by `node_of`."""
    token_us: int = 0
    drafting_us: tuple[int, ...] = ()
    """A draft of each of DRAFT_LENGTHS takes this long, with its pass. It is empty unless there is
    a draft head, and memory for it."""
    best_tokens_per_s: float = 0.0
    """This assumes the lowest miss rate reported of any model, unless this one's was measured."""
    user_tokens_per_s: float = 0.0
    """While all the workload's users decode at once, the slowest gets this speed."""
    prefill_us: int = 0
    long_prompt_us: int | None = None
    """The first token takes this long after LONG_PROMPT_TOKENS, unless the context is shorter."""
    parts: tuple[TimeRow, ...] = ()
    slowest: str = ""
    """This names the device that a token waits for longest, and how long."""
    memories: tuple[DeviceMemory, ...] = ()

    @property
    def losses(self) -> tuple[LossCost, ...]:
        """Predict a failure at the workload's context, at the longest whose copies fit in memory,
        at the longest protected one, and at the longest request."""
        if not self.runs or (model := loss_model(self)) is None:
            return ()
        longest = self.request_tokens
        borders = copied_tokens(self.memories), self.protected_tokens, longest
        lengths = {self.usage.context_tokens, *(min(tokens, longest) for tokens in borders)}
        return tuple(map(model.worst, sorted(lengths - {0})))

    @property
    def request_tokens(self) -> int:
        return self.layout.context_tokens[self.demand.kv_bits == 8] if self.layout else 0

    @property
    def protected_tokens(self) -> int:
        """Count the tokens of all requests whose KV cache outlasts the loss of any one device."""
        has_standby = self.layout and all(self.layout.standby)
        return copied_tokens(self.memories, on_disk=True) if has_standby else 0

    @property
    def fits(self) -> bool:
        return self.missing_bytes == 0

    @property
    def runs(self) -> bool:
        """A model runs either from memory, or with experts on disk."""
        return self.token_us > 0

    @property
    def requantized(self) -> tuple[int, ...]:
        """Return the layers that are held in fewer bits than stored, so that the model fits."""
        return self.layout.requantized if self.layout else ()

    @property
    def whole(self) -> bool:
        """A layout is whole if every layer is on one device."""
        return self.layout is not None and all(len(s) == 1 for s in stages(self.layout.primary))

    def names(self, stage: StageBlocks) -> list[str]:
        """Return the names of a stage's ranks, the asker first."""
        indices = sorted((int(node, 16) for node in ranks(stage)), key=lambda i: i != self.asker)
        return [self.machines[index].name for index in indices]

    @property
    def replica_names(self) -> list[str]:
        replicas = self.layout.replicas if self.layout else ()
        return [self.machines[int(node, 16)].name for node in replicas]

    @property
    def tokens_per_s(self) -> float:
        return 1e6 / self.token_us if self.token_us else 0.0

    def drafted_tokens_per_s(self, acceptance: float) -> float:
        """Return a lone request's speed with the best length of drafts, which may be 0."""
        speeds = (
            1e6 * sum(acceptance**n for n in range(1 + count)) / us
            for count, us in zip(DRAFT_LENGTHS, self.drafting_us, strict=False)
        )
        return max((self.tokens_per_s, *speeds))

    @property
    def first_token_us(self) -> int:
        return self.prefill_us + self.token_us

    @property
    def installed_bytes(self) -> int:
        """Return the size of the whole model on disk, with its n-gram table."""
        demand = self.demand
        table_bytes = demand.table.disk_bytes if demand.table else 0
        return demand.trunk_bytes + demand.bytes_of(demand.all_lots) + table_bytes

    @property
    def disks_bytes(self) -> list[int]:
        """Return the least disk with which each machine takes part and any one may fail: all but
        the experts, its own experts and its standby's, and its part of two copies of the table."""
        demand, count = self.demand, len(self.machines)
        common = demand.trunk_bytes + demand.layers * demand.experts * demand.carried_bytes
        if demand.table:
            common += demand.table.disk_bytes * min(COPIES, count) // count
        kept = (
            owned | _standby(demand, self.layout, node_of(at)) if self.layout else 0
            for at, owned in enumerate(self.owned)
        )
        return [common + demand.bytes_of(k) - k.bit_count() * demand.carried_bytes for k in kept]

    @property
    def takeovers_s(self) -> list[float | None]:
        """Return how long each machine reads from its disk when another is lost."""
        if self.layout is None:
            return [0.0] * len(self.machines)
        return [
            takeover_s(self.demand, self.layout, node_of(at), self.held[at], machine.disk_mb_per_s)
            for at, machine in enumerate(self.machines)
        ]


def node_of(index: int) -> NodeId:
    """Return the id that stands for a machine."""
    return NodeId(f"{index:016x}")


def choose_width(
    shape: ShapeFile, machines: Sequence[Machine], context_tokens: int, trunk_bits: int
) -> int:
    """Return the most bits with which the experts fit, or the fewest there are if none do."""
    for bits in WIDTHS:
        if lacking(shape.demand(bits, trunk_bits), machines, context_tokens) == 0:
            return bits
    return WIDTHS[-1]


def rooms_bytes(demand: ModelDemand, machines: Sequence[Machine]) -> list[int]:
    """Return each device's room for lots. The KV cache is not taken off: it lies beside the
    budget."""
    return [max(0, machine.budget_bytes - demand.trunk_bytes) for machine in machines]


def lacking(demand: ModelDemand, machines: Sequence[Machine], context_tokens: int) -> int:
    """Return the bytes that are missing: in the budgets for all lots, or in memory with the KV
    cache."""
    short = demand.missing_bytes(rooms_bytes(demand, machines))
    if not all(machine.memory_known for machine in machines):
        return short
    each = demand.trunk_bytes + demand.overhead_bytes()
    spare = sum(max(0, machine.available_bytes - each) for machine in machines)
    cache = cache_share(demand, demand.all_lots).bytes(context_tokens)
    return max(short, demand.layers * demand.experts * demand.lot_bytes + cache - spare)


def enough_each(found: Forecast) -> int:
    """Return the bytes that every device would have to give if they shared the lots equally."""
    demand = found.demand
    lots = -(-demand.layers * demand.experts // len(found.machines))
    return demand.trunk_bytes + lots * demand.lot_bytes + demand.slack_bytes


def forecast(demand: ModelDemand, machines: Sequence[Machine], usage: Workload) -> Forecast:
    """Place the model and predict how it would run."""
    machines = [as_benched(machine, demand) for machine in machines]
    fleet = planned_fleet(demand, machines, usage)
    nothing = (0,) * len(machines)
    plan = Forecast(demand, tuple(machines), usage, owned=nothing, held=nothing)
    layout = predicted_winner(fleet)
    if layout is None or layout.offloading:
        plan = replace(plan, missing_bytes=max(1, lacking(demand, machines, usage.context_tokens)))
    if layout is None:
        memories = tuple(
            device_memory(demand, machine, demand.trunk_bytes, (), node_of(0), asked=False)
            for machine in machines
        )
        return replace(plan, memories=memories)
    found = _placed(plan, fleet, layout)
    if usage.split and fleet.can_group(fleet.devices) and not layout.offloading:
        grouped = predicted_winner(replace(fleet, pipelines=False))
        other = _placed(plan, fleet, grouped) if grouped else found
        return other if other.runs and other.token_us < found.token_us else found
    return found


def planned_fleet(demand: ModelDemand, machines: Sequence[Machine], usage: Workload) -> Fleet:
    crowds = crowds_percent([machine.cores for machine in machines])
    rooms = rooms_bytes(demand, machines)
    named = {node_of(index): machine for index, machine in enumerate(machines)}
    devices = {
        node: _device(machine, room, crowd)
        for (node, machine), room, crowd in zip(named.items(), rooms, crowds, strict=True)
    }
    links = {(a, b): link_between(named[a], named[b]) for a, b in permutations(named, 2)}
    fleet = Fleet(demand, leveled(devices), links, usage.spans)
    return replace(fleet, miss_exponent=usage.miss_exponent, workload=usage.summary)


def _device(machine: Machine, room_bytes: int, crowd_percent: int) -> FleetDevice:
    cache_bytes = machine.cache_bytes
    if not machine.node:
        cache_bytes = max(cache_bytes, int(available_bytes(machine) * CACHE_SHARE))
    return FleetDevice(
        memory_bytes=room_bytes,
        mb_per_s=machine.kernel_mb_per_s,
        row_mb_per_s=machine.row_mb_per_s,
        cut_us=machine.cut_us,
        crowd_percent=crowd_percent,
        disk_bytes=machine.offload_bytes if machine.disk_mb_per_s else 0,
        disk_mb_per_s=machine.disk_mb_per_s,
        standing=Standing.READY,
        asks=machine.asks,
        spare_bytes=available_bytes(machine) - machine.budget_bytes,
        cache_bytes=cache_bytes,
        pace=machine.pace,
        requests_max=machine.requests_max,
        requests_per_stage=machine.requests_per_stage,
    )


def _placed(plan: Forecast, fleet: Fleet, layout: Layout) -> Forecast:
    """Add the layout, the memory, and the times of requests at the device that answers fastest."""
    demand = plan.demand
    model = CostModel(fleet, layout.offloading, plan.usage.prompt_tokens)
    owned = dict.fromkeys(fleet.devices, 0) | shares(layout.primary, demand.experts)
    loaded = (_in_memory(demand, layout, node, d, owned[node]) for node, d in fleet.devices.items())
    goals, heads = zip(*loaded, strict=True)
    resident = tuple(model.resident_permille(n, lots.bit_count()) for n, lots in owned.items())
    routes = {
        node: alone(node, demand.layers, demand.experts)
        if node in layout.replicas
        else stages(layout.primary)
        for node, device in fleet.devices.items()
        if device.asks
    }
    asker = min(routes, key=lambda node: times(model, routes[node], node))
    plan = replace(plan, layout=layout, owned=tuple(owned.values()))
    plan = replace(plan, held=tuple(g.warm for g in goals), cold=tuple(g.cold for g in goals))
    plan = replace(plan, asker=int(asker, 16), route=routes[asker], draft_head_bytes=heads)
    plan = _with_memories(replace(plan, resident=resident if layout.offloading else ()), layout)
    return _timed(plan, layout, model) if plan.fits or plan.resident else plan


def _standby(demand: ModelDemand, layout: Layout, node: NodeId) -> LotSet:
    return demand.all_lots if node in layout.replicas else layout.standby_lots(node)


def _in_memory(
    demand: ModelDemand, layout: Layout, node: NodeId, device: FleetDevice, owned: LotSet
) -> tuple[Goal, int]:
    """Return what the device would load by the daemon's own rules: lots, and bytes of the draft
    head."""
    servable = 0
    if device.disk_bytes:
        servable = demand.servable_bytes(device.memory_bytes, device.disk_bytes)
    standby = _standby(demand, layout, node)
    wish = Wish(device.memory_bytes, servable, owned, layout.requantized_lots, standby=standby)
    computed = demand.all_lots if node in layout.replicas else owned
    wish = wish._replace(computed=computed, draft_head_bytes=demand.draft_share_bytes(computed))
    wish = wish._replace(cache_bytes=dict(layout.cache_bytes).get(node, 0))
    holdings = Holdings(demand)
    goal = holdings.allocate(holdings.beside_draft_head(wish))
    return goal, demand.draft_share_bytes(holdings.draft_head)


def _with_memories(plan: Forecast, layout: Layout) -> Forecast:
    demand = plan.demand
    memories = []
    missing = 0
    for at, (machine, lots) in enumerate(zip(plan.machines, plan.held, strict=True)):
        weights = demand.trunk_bytes + demand.bytes_of(lots, layout.requantized_lots)
        weights += plan.cold[at].bit_count() * demand.carried_bytes + plan.draft_head_bytes[at]
        weights = min(weights, machine.budget_bytes)  # the rest is offloaded
        node, asked = node_of(at), at == plan.asker
        assigned = plan.owned[at] | layout.standby_lots(node)
        memory = device_memory(demand, machine, weights, plan.route, node, asked, assigned)
        if plan.resident and plan.resident[at] < PERMILLE:
            pool = weights - demand.trunk_bytes - lots.bit_count() * demand.carried_bytes
            memory = memory._replace(pool=max(0, pool))
        memories.append(memory)
        if machine.memory_known:  # a draft head is optional
            needed = memory._replace(weights=weights - plan.draft_head_bytes[at])
            missing += needed.missing(plan.usage.context_tokens)
    if plan.resident:
        missing = plan.missing_bytes  # the pool of experts gives way to the KV cache
    return replace(plan, memories=tuple(memories), missing_bytes=missing)


def _timed(plan: Forecast, layout: Layout, model: CostModel) -> Forecast:
    asker = node_of(plan.asker)
    tokens = plan.usage.prompt_tokens
    machines = {node_of(index): machine for index, machine in enumerate(plan.machines)}
    account = Account(model, plan.route, asker, machines, tokens)
    best = replace(model.fleet, miss_exponent=plan.usage.miss_exponent or MISS_EXPONENTS[-1])
    best_cost = CostModel(best, bool(plan.resident), tokens).token(plan.route, asker)
    long_ns = model.prompt_ns(plan.route, asker, LONG_PROMPT_TOKENS) + sum(account.cost)
    gain = 1.0 if layout.offloading else chunk_gain(model.fleet, plan.route, asker, tokens)
    context_tokens = plan.request_tokens or plan.demand.context_max
    slowest = Pricing(model).slowest(layout.primary, layout.replicas)
    last = shares(plan.route[-1], plan.demand.experts).items()
    heads = (plan.draft_head_bytes[int(n, 16)] for n, lots in last if plan.demand.last_layer(lots))
    lengths = DRAFT_LENGTHS if all(heads) else ()
    return replace(
        plan,
        user_tokens_per_s=1e6 / _us(slowest.decode_ns),
        long_prompt_us=long_ns // 1000 if context_tokens > LONG_PROMPT_TOKENS else None,
        token_us=_us(sum(account.cost)),
        drafting_us=tuple(_us(model.drafting_ns(plan.route, asker, n)) for n in lengths),
        best_tokens_per_s=1e6 / _us(sum(best_cost)),
        prefill_us=int(model.prompt_ns(plan.route, asker, tokens) / gain) // 1000,
        parts=account.parts(),
        slowest=account.slowest(),
    )


def loss_model(plan: Forecast) -> LossModel | None:
    """Return None unless the asker's requests need another device, and each has a standby."""
    layout, asker = plan.layout, node_of(plan.asker)
    if layout is None or asker in layout.replicas or layout.holders == {asker}:
        return None
    rows = zip(plan.machines, plan.memories, plan.held, strict=True)
    holders = {node_of(at): Holder(*row) for at, row in enumerate(rows)}
    fleet = planned_fleet(plan.demand, plan.machines, plan.usage)
    return LossModel(fleet, layout, holders, asker) if all(layout.standby) else None


def _us(ns: int) -> int:
    return max(1, ns // 1000)


def limit(found: Forecast) -> str:
    """Describe what the time per token depends on most."""
    if not found.runs:
        return "memory"
    part = max(found.parts, key=lambda part: part.us)
    if part.what in NETWORK:
        kinds = sorted({m.link_kind for m in found.machines})
        return f"{part.what}: the network ({', '.join(kinds)}) and the work at its ends"
    if part.what == DISK:
        return "the disk"
    return f"memory speed, most of it for {part.what}: {found.slowest}"


def changes(found: Forecast) -> list[tuple[str, Forecast]]:
    """Predict what one more device, an SSD, a wired network, or splitting layers would bring."""
    machines, usage = found.machines, found.usage
    another = replace(machines[-1], name=f"another {machines[-1].profile}", node=None, links=())
    tried = [(f"one more {another.profile}", (*machines, another), usage)]
    short = found.resident or found.requantized or not found.layout
    if short and any(machine.disk_mb_per_s < SSD_MB_PER_S for machine in machines):
        ssds = (replace(m, disk_mb_per_s=max(m.disk_mb_per_s, SSD_MB_PER_S)) for m in machines)
        fitted = tuple(replace(machine, offload_bytes=UNKNOWN_DISK_BYTES) for machine in ssds)
        tried.append((f"an SSD of {SSD_MB_PER_S} MB/s in each device", fitted, usage))
    if any(machine.link == "wifi" for machine in machines):
        wired = tuple(replace(machine, link="ethernet") for machine in machines)
        tried.append(("cables instead of Wi-Fi", wired, usage))
    if any(machine.links for machine in machines):
        wired = tuple(replace(machine, links=()) for machine in machines)
        tried.append(("gigabit Ethernet instead of the measured links", wired, usage))
    if not usage.split and found.whole and len(machines) > 1:
        split = replace(usage, split=True)
        tried.append(
            ("tensor parallelism (--split), which the daemon would not choose", machines, split)
        )
    return [(what, forecast(found.demand, others, asked)) for what, others, asked in tried]
