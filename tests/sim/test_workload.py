"""The layout follows a lasting change of the workload, and nothing else."""

from dataclasses import dataclass, field
from itertools import cycle, pairwise
from random import Random

import pytest

from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import LAN, FleetLink, fleet_of
from coeld.swarm.deployment.planner import price_ns
from coeld.swarm.deployment.price import times
from coeld.swarm.deployment.triggers import GRACE_S
from coeld.swarm.events import Answered
from coeld.swarm.node import NodeConfig
from coeld.swarm.summary import route_of
from coeld.wire.layout import stages
from coeld.wire.workload import DEFAULT_WORKLOAD, WorkloadSummary
from lab.simulation.fleets import LINKS, WIFI, granite, qwen, settle, spec, world_of
from lab.simulation.simulated import World, unbroken
from tests.harness.seeds import seeds

MINUTE_S, HOUR_S = 60, 3600
VOICE, CHAT, AGENT = WorkloadSummary(50, 20), WorkloadSummary(100, 300), WorkloadSummary(8000, 50)
RARE_BEATS = NodeConfig(heartbeat_ms=60_000, silence_ms=300_000, forget_ms=3_000_000)
"""Heartbeats are most of the cost of a simulated day."""


@dataclass
class Household:
    """Asks a swarm, whose answers take the predicted time."""

    world: World
    rng: Random
    moves: int = field(default=0, init=False)

    def use(self, kinds: list[WorkloadSummary], for_s: float, pause_s: float) -> None:
        """Send requests of about these sizes, with random pauses of this mean."""
        world, end = self.world, self.world.now + for_s
        generation = self.layout.generation
        while world.now < end:
            self._ask(self.rng.choice(kinds))
            world.run(max(0, min(self.rng.expovariate(1 / pause_s), end - world.now)))
        self.moves += self.layout.generation - generation

    def rest(self, for_s: float) -> None:
        generation = self.layout.generation
        self.world.run(for_s)
        self.moves += self.layout.generation - generation

    @property
    def layout(self):
        return self.world.up()[0].table.layout

    @property
    def shape(self) -> tuple[list[int], int]:
        """Return the ranks of each stage, and the number of replicas."""
        return [*map(len, stages(self.layout.primary))], len(self.layout.replicas)

    def _ask(self, kind: WorkloadSummary) -> None:
        """Requests at once spread over the replicas, as forwarding spreads them."""
        world, layout = self.world, self.layout
        sizes = [round(tokens * 2 ** self.rng.uniform(-1, 1)) for tokens in kind[:2]]
        places = [layout.primary[0].device, *layout.replicas]
        chosen = [node for node, _ in zip(cycle(places), range(kind.users))]
        longest_s = 0.0
        for node in chosen:
            swarm = world.devices[node].node.slots[0].swarm
            model = CostModel(fleet_of(world.demand, swarm.present, WorkloadSummary(*sizes)))
            token = times(model, route_of(swarm, layout, ()), node, chosen.count(node))
            took_s = token.request_ns * sizes[1] / 1e9
            world.after(took_s, world.feed, world.devices[node], Answered(*sizes, took_s))
            longest_s = max(longest_s, took_s)
        world.run(longest_s)


def household(seed: int, link: FleetLink = WIFI) -> Household:
    """Four boards that can each hold Granite."""
    world = world_of(seed, granite(), [spec(granite(), 1.3)] * 4, link, config=RARE_BEATS)
    world.start_all()
    world.run(10 * MINUTE_S)
    unbroken(settle(world))
    return Household(world, Random(seed))


ALONE, PIPELINE, GROUP = ([1], 3), ([1, 1, 1, 1], 0), ([4], 0)


def test_long_prompts_bring_a_pipeline_within_an_hour_and_chats_undo_it() -> None:
    home = household(0)
    assert (home.shape, home.layout.workload) == (ALONE, DEFAULT_WORKLOAD)
    home.use([AGENT], HOUR_S, 30)
    assert (home.shape, home.moves) == (PIPELINE, 1)
    for device in home.world.up():
        tuned_for = device.node.status().routes.tuned_for
        assert tuned_for.prompt_tokens > 10 * tuned_for.answer_tokens
    home.use([CHAT], 2 * HOUR_S, 30)
    assert (home.shape, home.moves) == (ALONE, 2)


def test_several_users_turn_a_group_into_replicas_which_stay() -> None:
    """Each replica then sees one request at a time. On the fastest cables, replicas would gain
    too little to be worth a move."""
    home = household(0, FleetLink(500, LAN.mb_per_s))
    assert home.shape == GROUP
    home.use([CHAT._replace(users=4)], 3 * HOUR_S, 60)
    assert (home.shape, home.moves) == (ALONE, 1)
    assert home.world.up()[0].node.status().routes.workload.users == 4
    home.use([CHAT], 2 * HOUR_S, 60)
    assert (home.shape, home.moves) == (GROUP, 2)


@pytest.mark.parametrize("seed", seeds(range(12), quick=1, usual=2))
def test_a_day_of_steady_demand_moves_nothing(seed: int) -> None:
    """The swarm may first follow that demand, which can be any mix."""
    rng = Random(seed)
    home = household(seed, rng.choice([*LINKS.values()]))
    kinds = rng.choices([VOICE, CHAT, AGENT, CHAT._replace(users=3)], k=3)
    pause_s = rng.choice([60, 300, 900])
    home.use(kinds, 6 * HOUR_S, pause_s)
    home.moves = 0
    home.use(kinds, 24 * HOUR_S, pause_s)
    assert home.moves == 0, f"{seed=}"


@pytest.mark.parametrize("seed", seeds(range(12), quick=1, usual=2))
def test_a_burst_of_a_few_minutes_moves_nothing(seed: int) -> None:
    home = household(seed, [WIFI, LAN][seed % 2])
    for burst in AGENT, CHAT._replace(users=8):
        home.use([burst], home.rng.uniform(2, 6) * MINUTE_S, 1)
        home.rest(HOUR_S)
        assert home.moves == 0, f"{seed=}"
        home.use([DEFAULT_WORKLOAD], HOUR_S, 120)


@pytest.mark.parametrize("seed", seeds(range(8), quick=1, usual=2))
def test_voice_by_day_and_an_agent_in_the_evening_cause_at_most_four_moves(seed: int) -> None:
    home = household(seed, [WIFI, LAN][seed % 2])
    for _day in range(2 if seed else 1):
        home.moves = 0
        home.use([VOICE], 11 * HOUR_S, 10 * MINUTE_S)
        by_day = home.shape
        home.use([AGENT], 4 * HOUR_S, 30)
        assert home.shape != by_day, f"{seed=}"
        home.rest(9 * HOUR_S)
        assert home.moves <= 4, f"{seed=}"


def test_an_idle_swarm_falls_silent_and_its_summary_outlasts_the_coordinator() -> None:
    home = household(0)
    home.use([AGENT], HOUR_S, 30)
    home.rest(20 * MINUTE_S)
    devices = home.world.up()
    before = [(each.node.perception.me.seq, each.node.slots[0].swarm.workload) for each in devices]
    home.rest(2 * HOUR_S)
    assert before == [(d.node.perception.me.seq, d.node.slots[0].swarm.workload) for d in devices]

    world = home.world
    coordinator = world.devices[home.layout.primary[0].device]
    world.crash(coordinator)
    world.start(coordinator)
    world.run(10 * MINUTE_S)
    home.rest(HOUR_S)
    assert home.shape == PIPELINE
    summary = coordinator.node.slots[0].swarm.workload
    assert summary.prompt_tokens > 10 * summary.answer_tokens


@pytest.mark.parametrize("seed", seeds(range(10), quick=1, usual=2))
def test_a_device_that_joins_never_makes_the_workload_slower(seed: int) -> None:
    rng = Random(seed)
    demand, link = rng.choice([granite(), qwen()]), rng.choice([*LINKS.values()])
    count = 12 if seed else 5
    specs = [spec(demand, rng.choice([0.6, 1.2]), rng.choice([4000, 11_400])) for _ in range(count)]
    world, prices_ns = world_of(seed, demand, [spec(demand, 1.2), *specs[1:]], link), []
    for device in world.devices.values():
        world.start(device)
        if link is WIFI and max(map(len, stages(settle(world).layout.primary))) > 1:
            world.run(2 * GRACE_S)  # a link that was not measured yet counted as a cable
        swarm = settle(world).device(0).node.slots[0].swarm
        prices_ns.append(price_ns(fleet_of(demand, swarm.present), world.layout))
    assert all(after <= before for before, after in pairwise(prices_ns)), f"{seed=}"
