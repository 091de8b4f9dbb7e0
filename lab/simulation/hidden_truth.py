"""Simulated households whose devices and links differ from their calibration and probes.

The nodes and the choice of the coordinator are the daemon's code. Answers take the time that the
cost model gives for the true figures. The nodes learn of those only what real engines report: the
speed of a device's own passes, and the waits of its calls and all-reduces, each with noise.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from itertools import combinations, permutations
from random import Random
from typing import NamedTuple

from coeld.agent.forwarding.choice import RequestOutline, by_finish, candidates
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.engine.model.work_speed import REPORT_NS
from coeld.engine.parallel.transport.link_timer import PROMPT_ROWS, REPORT_S
from coeld.ids import ModelHash, NodeId
from coeld.planning.fleet import read_fleet
from coeld.sizing.facts import CHUNK_TOKENS, ModelDemand
from coeld.swarm.delivered import TRIAL_S
from coeld.swarm.deployment import drift
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import LAN, Fleet, FleetDevice, FleetLink
from coeld.swarm.deployment.network_cost import ALL_REDUCE_PERCENT, ROW_VALUE_BYTES, sum_bytes
from coeld.swarm.deployment.price import Pricing, Times, times
from coeld.swarm.events import Answered, Effect
from coeld.swarm.summary import route_of
from coeld.wire.ipc.node import LinkTimed, PassesTimed, SetRoutes
from coeld.wire.layout import Layout, StageBlocks, alone, leader, ranks, shares
from coeld.wire.workload import WorkloadSummary
from lab.simulation.crowds import CONFIG, ProfiledSpec
from lab.simulation.fleets import WIFI
from lab.simulation.market import layouts
from lab.simulation.simulated import Device, World

HOUR_S = 3600
NOISE = 0.4
"""Each sample is off by up to this share, in either direction."""
PROFILES = "raspberry-pi-5", "raspberry-pi-5", "raspberry-pi-4", "n100", "old-laptop"
SAMPLE_S = 8
"""In the random households, engines report at most this often, which saves processor time."""
MEASURED_S = 600
"""The speed after an hour is the mean of this much further use."""
PAUSE_S, DAY_PAUSE_S = 10, 45
"""The user pauses this long after each answer, at first and during the further day."""
Route = tuple[StageBlocks, ...]


class Phase(NamedTuple):
    """Describes the prefill or the decode of an answer, as the engines see it."""

    is_prompt: bool
    took_s: float
    computing: dict[NodeId, float]
    """Each device computes during this share of the time."""
    waits: list[tuple[NodeId, LinkTimed]]


class Household(World):
    """One user asks the first device again and again. Set the truth, then call `begin`."""

    def __init__(
        self, seed: int, specs: Sequence[ProfiledSpec], demand: ModelDemand, asks: WorkloadSummary
    ) -> None:
        super().__init__(seed, specs, demand, CONFIG, seeds=range(len(specs)))
        self.asks, self.noise, self.sample_s = asks, NOISE, REPORT_S
        self.corrects = True
        """Otherwise the engines report nothing."""
        self.true_links: dict[frozenset[NodeId], FleetLink] = {}
        """Any other link is as it is probed."""
        self.changes: list[tuple[float, Layout]] = []
        """The first device has begun to use these layouts at these times."""
        self.watchers.append(Household._note_layout)
        self._unreported_s = Counter[object]()
        self._chosen = lru_cache(1)(self._choose)
        self._phases = lru_cache(64)(self._phases_of)

    def begin(self) -> "Household":
        self.start_all()
        self.run(120)
        return self

    def slow_down(self, pair: Sequence[NodeId], link: FleetLink | None) -> None:
        """Set a link's true figures, or with None make it as it is probed."""
        self.true_links[frozenset(pair)] = link or self.link(*pair)
        self._phases.cache_clear()

    def truth(self) -> Fleet:
        def device(each: Device) -> FleetDevice:
            spec, speed = each.spec, each.true_speed
            speeds = round(spec.kernel_mb_per_s * speed), round(spec.row_mb_per_s * speed)
            room_bytes = spec.budget_bytes - self.demand.trunk_bytes
            return FleetDevice(room_bytes, *speeds, cut_us=round(spec.cut_us / speed))

        pairs = permutations(self.devices, 2)
        links = {pair: self.true_links.get(frozenset(pair)) or self.link(*pair) for pair in pairs}
        devices = {node: device(each) for node, each in self.devices.items()}
        return Fleet(self.demand, devices, links, workload=self.asks)

    def use(self, for_s: float, pause_s: float = 0) -> float:
        """Ask for at least this long. Return the tokens per second, with prompts and stalls."""
        end, tokens, waited_s = self.now + for_s, 0, 0.0
        while self.now < end:
            began = self.now
            self._answer()
            tokens, waited_s = tokens + self.asks.answer_tokens, waited_s + self.now - began
            self.run(pause_s)
        return tokens / waited_s

    def _answer(self) -> None:
        began = self.now
        while not (found := self._ready_route()):
            assert self.now < began + HOUR_S, "no route has its weights"
            self.run(1)
        speeds = tuple(each.true_speed for each in self.devices.values())
        for phase in self._phases(*found, speeds):
            left_s = phase.took_s
            while left_s > 0:
                self.run(step_s := min(left_s, self.sample_s))
                left_s -= step_s
                if self.corrects:
                    self._report(phase, step_s)
        self.feed(self.devices[found[0]], Answered(*self.asks[:2], self.now - began))

    def _ready_route(self) -> tuple[NodeId, Route] | None:
        entry = self.device(0)
        if not (entry.table and entry.table.layout):
            return None
        perception = entry.node.perception
        node = self._chosen(entry.table.layout, perception.market, perception.supply)
        if node is None or not ((table := self.devices[node].table) and table.layout):
            return None
        route = route_of(self.devices[node].node.slots[0].swarm, table.layout, table.absent)
        owned = shares([block for stage in route for block in stage], self.demand.experts)
        is_ready = route and not any(lots & ~self.devices[n].serving for n, lots in owned.items())
        return (node, route) if is_ready else None

    def _choose(self, layout: Layout, *_versions: int) -> NodeId | None:
        entry = self.device(0)
        speeds = candidates(entry.node.slots[0].swarm, layout, entry.table.absent, ())
        loads = dict.fromkeys(speeds, MemberLoad())
        return next(iter(by_finish(entry.id, speeds, loads, RequestOutline(*self.asks[:2]))), None)

    def _phases_of(self, coordinator: NodeId, route: Route, _speeds: object) -> list[Phase]:
        model, (prompt_tokens, answer_tokens, _) = CostModel(self.truth()), self.asks
        took, phases = times(model, route, coordinator), []
        for rows, ns in (min(prompt_tokens, CHUNK_TOKENS), took.prefill_ns), (1, took.decode_ns):
            costs = [(ranks(stage), model.stage(stage, rows)) for stage in route]
            pass_ns = ns if rows == 1 else ns * answer_tokens * rows / prompt_tokens
            is_timed = rows == 1 or rows >= PROMPT_ROWS
            computing = {n: sum(cost[:3]) / pass_ns for nodes, cost in costs for n in nodes}
            waits = [each for s in route for each in _waits(model, s, coordinator, rows)]
            reports = (computing, waits) if is_timed else ({}, [])
            phases.append(Phase(rows > 1, ns * answer_tokens / 1e9, *reports))
        return phases

    def _report(self, phase: Phase, for_s: float) -> None:
        """Send no more samples than real engines would."""

        def is_due(kind: object, more_s: float, interval_s: float) -> bool:
            total_s = self._unreported_s[kind, phase.is_prompt] + more_s
            self._unreported_s[kind, phase.is_prompt] = total_s if total_s < interval_s else 0
            return total_s >= interval_s

        def noisy(figure: float) -> int:
            return round(figure * self.rng.uniform(1 - self.noise, 1 + self.noise))

        for node, share in phase.computing.items():
            if is_due(node, share * for_s, REPORT_NS / 1e9):
                device = self.devices[node]
                spec = device.spec
                speeds = (0, spec.row_mb_per_s) if phase.is_prompt else (spec.kernel_mb_per_s, 0)
                self.feed(device, PassesTimed(*(noisy(n * device.true_speed) for n in speeds)))
        for node, timed in phase.waits if is_due("links", for_s, REPORT_S) else ():
            kind = timed.node, timed.is_all_reduce, timed.is_prompt
            sample = LinkTimed(*kind, noisy(timed.wait_us), timed.carried_bytes)
            self.feed(self.devices[node], sample)

    def _note_layout(self, device: Device, effect: Effect) -> None:
        layout = isinstance(effect, SetRoutes) and device is self.device(0) and effect.table.layout
        if layout and not (self.changes and self.changes[-1][1].primary == layout.primary):
            self.changes.append((self.now, layout))


def _waits(
    model: CostModel, stage: StageBlocks, coordinator: NodeId, rows: int
) -> Iterator[tuple[NodeId, LinkTimed]]:
    """Yield what each engine measures in a stage's passes. In decode, a rank times each peer's
    messages. In prefill, it sees only the wait of the whole group that computing does not hide."""
    demand, fleet, nodes = model.demand, model.fleet, ranks(stage)
    if (callee := leader(stage, coordinator)) != coordinator:
        carried = 2 * rows * demand.residual_width * ROW_VALUE_BYTES
        wait_us = model.call_ns(stage, coordinator, rows) // 1000
        yield coordinator, LinkTimed(callee, False, rows > 1, wait_us, carried)
    perfect = CostModel(replace(fleet, links=dict.fromkeys(fleet.links, FleetLink(0, 10**9))))
    exposed_ns = model.stage(stage, rows).all_reduces - perfect.stage(stage, rows).all_reduces
    for pair in permutations(nodes, 2):
        link, carried = fleet.link(*pair), (len(nodes) - 1) * sum_bytes(demand)
        wait_us = link.rtt_us / 2 + carried / link.mb_per_s
        if rows > 1:
            carried = carried * rows * 2 // len(nodes)
            wait_us = exposed_ns / 1000 / (2 * len(stage[0].layers))
        wait_us += max(fleet.devices[node].cut_us for node in pair) * ALL_REDUCE_PERCENT / 100
        yield pair[0], LinkTimed(pair[1], True, rows > 1, round(wait_us), carried)


def household(seed: int) -> Household:
    """Return a random household, with a model that is small enough to try all its layouts."""
    rng = Random(f"hidden truth/{seed}")
    count, lots, layers = rng.randint(2, 4), 8, rng.choice([12, 14, 16])
    expert_bytes = rng.choice([5_000_000, 10_000_000, 20_000_000])
    demand = ModelDemand(
        ModelHash("5e" * 32), "random", layers, lots, expert_bytes, 0,
        top_k=rng.choice([2, 4, lots]), hidden=rng.choice([1024, 2048]),
        head_bytes=5 * expert_bytes, attention_bytes=expert_bytes, shards=8,
    ).carrying()  # fmt: skip
    weights, plenty = [rng.uniform(0.3, 1) for _ in range(count)], rng.choice([1.2, 2, 4, 8])
    rooms = [(int(layers * plenty * each / sum(weights)) + 1) * lots for each in weights]
    profiles = rng.choice([PROFILES[:1], PROFILES])
    specs = [ProfiledSpec.of(read_fleet(rng.choice(profiles))[0]) for _ in rooms]
    budgets = (demand.trunk_bytes + room * demand.lot_bytes for room in rooms)
    specs = [replace(spec, budget_bytes=size) for spec, size in zip(specs, budgets, strict=True)]
    asks = WorkloadSummary(rng.choice([100, 500, 2000]), rng.choice([100, 500]))
    home = Household(seed, specs, demand, asks)
    home.sample_s = SAMPLE_S
    wireless = {node for node in home.devices if rng.random() < 0.25}
    home.link = lambda *pair: WIFI if wireless & {*pair} else LAN
    for device in home.devices.values():
        device.true_speed = rng.uniform(0.5, 1.1)
    for pair in combinations(home.devices, 2):
        factor, (rtt_us, mb_per_s) = 5 ** rng.random(), home.link(*pair)
        home.slow_down(pair, FleetLink(round(rtt_us * factor), round(mb_per_s / factor)))
    return home


def _tokens_per_s(found: Times) -> float:
    return 1e9 / found.request_ns


def best_speeds(fleet: Fleet) -> tuple[float, float]:
    """Return the tokens per second of the best layout, and of the best single device that holds the
    model, or 0 if none does."""
    model, demand = CostModel(fleet), fleet.demand
    pricing = Pricing(model)
    singles = (
        times(model, alone(node, demand.layers, demand.experts), node)
        for node, device in fleet.devices.items()
        if not demand.missing_bytes([device.memory_bytes])
    )
    best = min(pricing.on_blocks(blocks, 1) for blocks in layouts(fleet))
    return _tokens_per_s(best), max(map(_tokens_per_s, singles), default=0)


class Day(NamedTuple):
    """Counts the new layouts of a further day. A retry includes the layout that ends it."""

    tokens_per_s: float
    layouts: int
    device_retries: int
    link_retries: int


class Outcome(NamedTuple):
    """Holds speeds in tokens per second."""

    best: float
    best_single: float
    corrected: float
    uncorrected: float
    day: Day | None = None


def after_an_hour(home: Household) -> float:
    home.begin().use(HOUR_S, PAUSE_S)
    return home.use(MEASURED_S, PAUSE_S)


def further_day(home: Household) -> Day:
    began, counts, retry, retried_at = home.now, Counter[str](), "", 0.0
    tokens_per_s = home.use(24 * HOUR_S, DAY_PAUSE_S)
    for at, layout in home.changes:
        kind = retry if at < retried_at + 2 * TRIAL_S else ""
        retry = ""
        if "another chance" in layout.event:
            kind = retry = "link" if "links" in layout.event else "device"
            retried_at = at
        counts[kind] += at >= began
    return Day(tokens_per_s, counts.total(), counts["device"], counts["link"])


@contextmanager
def shared_searches() -> Iterator[None]:
    """All devices search the same fleets for a better layout, and the search is pure."""
    plan, found = drift.plan, {}

    def shared(fleet: Fleet, bidder: NodeId | None) -> Layout | None:
        key = frozenset(fleet.devices.items()), frozenset(fleet.links.items()), fleet.workload
        if key not in found:
            found[key] = plan(fleet, bidder)
        return found[key]

    drift.plan = shared
    try:
        yield
    finally:
        drift.plan = plan


def measure(seed: int, for_a_day: bool = False) -> Outcome:
    home, uncorrected = household(seed), household(seed)
    uncorrected.corrects = False
    with shared_searches():
        speeds = *best_speeds(home.truth()), after_an_hour(home), after_an_hour(uncorrected)
        return Outcome(*speeds, further_day(home) if for_a_day else None)
