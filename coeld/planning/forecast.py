"""How a model would run on these devices: where everything goes, how fast, and what limits it.

The market's own placement and price list, on figures from profiles instead of measurements. What a
change would bring is worked out by making it and placing again.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from coeld.common.facts import ModelDemand, NodeConfig, buffer_bytes
from coeld.common.ids import Lot, NodeId
from coeld.common.lot_sets import ranges
from coeld.common.routes import Span
from coeld.planning.account import DISK, NETWORK, Account, Part
from coeld.planning.fleet import UNKNOWN_DISK_BYTES, Machine, as_benched, link_between
from coeld.planning.memory import DeviceMemory, device_memories, token_bytes
from coeld.planning.shape import WIDTHS, Shape
from coeld.swarm.deployment.auction import replicas
from coeld.swarm.deployment.cost import CostModel, Device, crowds_percent
from coeld.swarm.deployment.offloading import with_offloading
from coeld.swarm.deployment.placing import Facts, fresh, is_whole, whole_layers
from coeld.swarm.deployment.routing import cheapest_route
from coeld.swarm.deployment.takeover import takeovers_s
from coeld.swarm.deployment.ways import Way, Ways, held_by
from coeld.swarm.deployment.widths import must_narrow, narrow_layers

COPIES: Final = NodeConfig().replicas_max
SSD_MB_PER_S: Final = 800
"""An NVMe SSD on one lane of PCIe 3, as on a Raspberry Pi 5."""


@dataclass(frozen=True, slots=True)
class Usage:
    """What is asked of the devices, and how they are configured."""

    prompt_tokens: int = 128
    """After which a token is timed."""
    context_tokens: int = 2048
    """That the KV caches must have room for, of all requests together."""
    split: bool = False
    """Layers in parts for any gain, however small."""
    spans: bool = True
    """Devices run consecutive whole layers for each other in one call."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """What a fleet would do with a model. Times are of the device that answers fastest."""

    demand: ModelDemand
    machines: tuple[Machine, ...]
    usage: Usage
    missing_bytes: int = 0
    """0: it fits in memory. With `owners` but no `resident`, only the KV cache does not."""
    resident: tuple[int, ...] = ()
    """If experts are offloaded: the share of its own that each machine has in memory, in ‰."""
    owners: Mapping[Lot, int] = field(default_factory=dict)
    """Index of the machine that owns each lot."""
    held: tuple[frozenset[Lot], ...] = ()
    """By each machine, with the replicas that fit."""
    whole: bool = False
    narrow: frozenset[int] = frozenset()
    """Layers that are held in fewer bits than stored, because the rest would not fit."""
    asker: int = 0
    route: tuple[Span[int], ...] = ()
    """Of a token: layers and the machine that is asked for them."""
    groups: tuple[tuple[int, ...], ...] = ()
    """Machines that compute each span together, their leader first; empty: that does not pay."""
    token_us: int = 0
    prefill_us: int = 0
    parts: tuple[Part, ...] = ()
    slowest: str = ""
    """The device that a token waits for longest, and how long."""
    memories: tuple[DeviceMemory, ...] = ()
    """Of each machine."""

    @property
    def fits(self) -> bool:
        return self.missing_bytes == 0

    @property
    def runs(self) -> bool:
        """From memory, or with experts on disk."""
        return self.token_us > 0

    @property
    def group(self) -> tuple[int, ...]:
        """Machines that work in step with others."""
        return tuple(dict.fromkeys(d for group in self.groups if group[1:] for d in group))

    @property
    def tokens_per_s(self) -> float:
        return 1e6 / self.token_us if self.token_us else 0.0

    @property
    def first_token_us(self) -> int:
        return self.prefill_us + self.token_us

    @property
    def takeovers_s(self) -> list[float | None]:
        """How long each machine reads when another is lost."""
        disks = [machine.disk_mb_per_s for machine in self.machines]
        return takeovers_s(self.held, disks, self.demand.lot_bytes)


def choose_width(
    shape: Shape, machines: Sequence[Machine], context_tokens: int, trunk_bits: int
) -> int:
    """The widest experts that fit; the narrowest width there is if none do."""
    for bits in WIDTHS:
        if lacking(shape.demand(bits, trunk_bits), machines, context_tokens) == 0:
            return bits
    return WIDTHS[-1]


def rooms_bytes(demand: ModelDemand, machines: Sequence[Machine]) -> list[int]:
    """For lots at each device. The KV cache is not taken off: it lies beside the budget."""
    return [max(0, machine.budget_bytes - demand.trunk_bytes) for machine in machines]


def lacking(demand: ModelDemand, machines: Sequence[Machine], context_tokens: int) -> int:
    """Bytes that are missing: in the budgets for all lots, or in memory with the KV cache."""
    short = _lots_short_bytes(demand, machines)
    if not all(machine.memory_known for machine in machines):
        return short
    each = demand.trunk_bytes + buffer_bytes(demand.hidden)
    spare = sum(max(0, machine.available_bytes - each) for machine in machines)
    cache = demand.kv_bytes_per_token * context_tokens
    return max(short, demand.layers * demand.experts * demand.lot_bytes + cache - spare)


def _lots_short_bytes(demand: ModelDemand, machines: Sequence[Machine]) -> int:
    short = demand.layers * demand.experts - sum(map(demand.lots_in, rooms_bytes(demand, machines)))
    return max(0, short) * demand.lot_bytes


def enough_each(found: Forecast) -> int:
    """Bytes that every device would have to give, were they to share the lots equally."""
    demand = found.demand
    lots = -(-demand.layers * demand.experts // len(found.machines))
    return demand.trunk_bytes + lots * demand.lot_bytes + demand.reserve_bytes


def forecast(demand: ModelDemand, machines: Sequence[Machine], usage: Usage) -> Forecast:
    """Place the model and say how it would run."""
    machines = [as_benched(machine, demand) for machine in machines]
    rooms = rooms_bytes(demand, machines)
    narrow = must_narrow(demand, rooms)
    plan = Forecast(demand, tuple(machines), usage, held=(frozenset(),) * len(machines))
    devices = _devices(machines, rooms)
    disks = [(machine.offload_bytes, machine.disk_mb_per_s) for machine in machines]
    if not narrow and _lots_short_bytes(demand, machines):
        plan = replace(plan, missing_bytes=lacking(demand, machines, usage.context_tokens))
    if offloading := with_offloading(demand, devices, disks, narrow):
        devices, narrow = offloading, False
        plan = replace(plan, resident=tuple(device.resident_permille for device in devices))
    elif plan.missing_bytes:
        weights = [demand.trunk_bytes] * len(machines)
        return replace(plan, memories=device_memories(demand, machines, weights))
    links = tuple(tuple(link_between(a, b) for b in machines) for a in machines)
    copies = 1 if narrow or offloading else COPIES
    found = fresh(Facts(demand, devices, links, usage.split, usage.spans, narrow, copies=copies))
    assert found is not None, "it fits"
    model = CostModel(demand, devices, links, usage.spans, usage.prompt_tokens)
    held = {device.node: set[Lot]() for device in devices} | replicas(model, found.owners, copies)
    for lot, node in found.owners.items():
        held[node].add(lot)
    plan = replace(plan, held=tuple(map(frozenset, held.values())))
    owners = {lot: int(node, 16) for lot, node in found.owners.items()}
    plan = replace(plan, owners=owners, whole=is_whole(found.owners))
    if narrow:
        plan = replace(plan, narrow=_narrow(demand, owners, rooms))
    return _routed(plan, model)


def _devices(machines: Sequence[Machine], rooms: Sequence[int]) -> tuple[Device, ...]:
    crowds = crowds_percent([machine.cores for machine in machines])
    return tuple(
        Device(
            NodeId(f"{index:016x}"), room, m.kernel_mb_per_s, m.row_mb_per_s, int(m.asks), m.cut_us,
            crowd,
        )
        for index, (m, room, crowd) in enumerate(zip(machines, rooms, crowds, strict=True))
    )  # fmt: skip


def _narrow(demand: ModelDemand, owners: Mapping[Lot, int], rooms: Sequence[int]) -> frozenset[int]:
    """What each device would narrow of its layers."""
    mine = ([lot for lot, owner in owners.items() if owner == i] for i in range(len(rooms)))
    chosen = (narrow_layers(demand, lots, room, ()) for lots, room in zip(mine, rooms, strict=True))
    return frozenset[int]().union(*chosen)


def _routed(plan: Forecast, model: CostModel) -> Forecast:
    """With the memory and the times of requests at the device that answers fastest."""
    ways = Ways(model, held_by(model, plan.held))
    owners = {*plan.owners.values()} if model.spans else set()
    groups = ways.groups(ways.holders, owners) if model.spans else []
    each = [ways.best(plain, groups, owners) for plain in _routes(plan, model)]
    way = min(each, key=lambda way: sum(ways.token(way)))
    plan = _with_memories(plan, token_bytes(ways, way))
    return _timed(plan, ways, way) if plan.fits or plan.resident else plan


def _with_memories(plan: Forecast, per_token: Sequence[tuple[int, ...]]) -> Forecast:
    demand, tokens = plan.demand, plan.usage.context_tokens
    sizes = ((demand.size(lot, lot.layer in plan.narrow) for lot in lots) for lots in plan.held)
    weights = [demand.trunk_bytes + sum(each) for each in sizes]
    if plan.resident:  # the pool gives way to the KV cache
        weights = [min(n, m.budget_bytes) for n, m in zip(weights, plan.machines, strict=True)]
        return replace(plan, memories=device_memories(demand, plan.machines, weights, per_token))
    memories = device_memories(demand, plan.machines, weights, per_token)
    both = zip(plan.machines, memories, strict=True)
    missing = sum(memory.missing(tokens) for machine, memory in both if machine.memory_known)
    return replace(plan, memories=memories, missing_bytes=missing)


def _timed(plan: Forecast, ways: Ways, way: Way) -> Forecast:
    account = Account(ways, way, plan.machines, plan.usage.prompt_tokens)
    return replace(
        plan,
        asker=way.asker,
        route=way.route,
        groups=way.groups,
        token_us=sum(ways.token(way)) // 1000,
        prefill_us=ways.prompt_ns(way, plan.usage.prompt_tokens) // 1000,
        parts=account.parts(),
        slowest=account.slowest(),
    )


def _routes(plan: Forecast, model: CostModel) -> Iterator[Way]:
    """Of every asker. Devices serve what they hold whole, in spans that end with an owner's."""
    whole = [whole_layers(plan.demand, lots) for lots in plan.held]
    owner = [plan.owners[Lot(layer, 0)] for layer in range(plan.demand.layers)]
    borders = {layer for layer, device in enumerate(owner) if device != owner[layer - 1]}
    spans = [Span(d, *run) for d, layers in enumerate(whole) for run in ranges(layers, borders)]
    for asker in model.askers:
        route = cheapest_route(model, asker, whole[asker], spans if model.spans else ())
        yield Way(asker, tuple(route))


def limit(found: Forecast) -> str:
    """What the time per token depends on most."""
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
    """What one more device, an SSD, a wired network, or splitting layers would bring."""
    machines, usage = found.machines, found.usage
    another = replace(machines[-1], name=f"another {machines[-1].profile}", node=None, links=())
    tried = [(f"one more {another.profile}", (*machines, another), usage)]
    short = found.resident or found.narrow or not found.owners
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
    if not usage.split and found.whole:
        split = replace(usage, split=True)
        tried.append(("tensor parallelism (--split)", machines, split))
    return [(what, forecast(found.demand, others, asked)) for what, others, asked in tried]
