"""Which member gets a request: the candidates of simulated swarms, and their order."""

from dataclasses import replace
from itertools import product

from coeld.agent.forwarding import choice
from coeld.agent.forwarding.choice import Candidate, by_finish, candidates, outline_of
from coeld.agent.forwarding.protocol import MemberLoad, can_carry
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import fleet_of
from coeld.swarm.deployment.price import Pricing
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from coeld.wire.layout import Block, Layout
from coeld.wire.requests import GenerationRequest, Message, Tool
from lab.simulation.simulated import World

DEMAND = replace(MODEL, layers=12, top_k=2, lot_bytes=4_000_000, hidden=256).carrying()
WHOLE = DEMAND.bytes_of(DEMAND.all_lots)
EQUAL = dict.fromkeys("abc", Candidate(50_000, 100.0, lambda others: 30_000 * others))
IDLE = MemberLoad()


def settled(*specs: Spec) -> World:
    world = World(0, specs, DEMAND, NodeConfig(requests_max=4))
    world.start_all()
    world.run(20)
    return world


def chosen(world: World, left_out=()) -> list[set[str]]:
    """Return the candidates as each device sees them."""
    swarms = (node.slots[0].swarm for node in world.nodes())
    return [{*candidates(swarm, world.layout, (), left_out)} for swarm in swarms]


def chat(*texts: str, **fields) -> GenerationRequest:
    roles = ("system", *("user", "assistant") * len(texts))
    messages = (Message(role=role, content=text) for role, text in zip(roles, texts, strict=False))
    return GenerationRequest(messages=tuple(messages), **fields)


def test_the_members_of_one_route_agree_on_one_coordinator_and_on_the_next() -> None:
    world = settled(*[Spec(DEMAND.trunk_bytes + WHOLE // 2)] * 4)
    for left_out in (), chosen(world)[0]:
        first, *others = chosen(world, left_out)
        assert len(first) == 1
        assert first <= world.layout.holders - {*left_out}
        assert others == [first] * 3


def coordinator_of_two_groups(users: int) -> int:
    """Return the place of the coordinator among four equal devices, in the order of the route."""
    world = World(0, [Spec(2 * WHOLE)] * 4, replace(DEMAND, head_bytes=WHOLE // 24))
    world.start_all()
    world.run(20)
    nodes, lots = sorted(world.devices), 3 * DEMAND.experts
    places = product([(0, 6), (6, 12)], [(0, lots), (lots, 2 * lots)])
    blocks = (
        Block(node, *layers, *part) for node, (layers, part) in zip(nodes, places, strict=True)
    )
    workload = world.layout.workload._replace(users=users)
    layout = Layout(DEMAND.experts, (), tuple(blocks), ((),) * 4, workload=workload)
    (node,) = candidates(world.device(0).node.slots[0].swarm, layout, (), ())
    return nodes.index(node)


def test_many_requests_meet_where_the_head_is_divided_even_if_one_gains_little() -> None:
    assert [*map(coordinator_of_two_groups, (1, 2))] == [0, 2]


def test_the_ranks_that_divide_the_head_are_compared_however_long_the_route_is(monkeypatch) -> None:
    monkeypatch.setattr(choice, "MEMBERS_MAX", 2)
    assert coordinator_of_two_groups(users=2) == 2


def test_a_slow_device_leaves_its_requests_to_a_fast_one() -> None:
    world = settled(Spec(2 * WHOLE, 1000), Spec(2 * WHOLE, 16_000))
    slow, fast = world.devices
    speeds = candidates(world.device(0).node.slots[0].swarm, world.layout, (), ())
    assert (
        by_finish(slow, speeds, dict.fromkeys(speeds, IDLE), outline_of(chat("", "Hi")))[0] == fast
    )


def test_further_requests_cost_what_the_auction_has_priced() -> None:
    world = settled(*[Spec(DEMAND.trunk_bytes + WHOLE // 2)] * 4)
    swarm, layout = world.device(0).node.slots[0].swarm, world.layout
    (candidate,) = candidates(swarm, layout, (), ()).values()
    pricing = Pricing(CostModel(fleet_of(DEMAND, swarm.present, layout.workload)))
    priced_ns = [pricing.on_blocks(layout.primary, count).request_ns for count in range(1, 10)]
    delays_us = [(each - priced_ns[0]) // 1000 for each in priced_ns]
    assert ([*map(candidate.delay_us, range(9))], candidate.places) == (delays_us, 4)


def test_a_tie_stays_and_a_busy_device_passes_it_on() -> None:
    outline, loads = outline_of(chat("Be brief.", "Hi")), dict.fromkeys("abc", IDLE)
    assert by_finish("c", EQUAL, loads, outline) == [*"cab"]
    loads |= {"c": MemberLoad(1), "a": MemberLoad(1, prompt_tokens=500)}
    assert by_finish("c", EQUAL, loads, outline) == [*"bca"]


def test_a_conversation_returns_to_its_cache_unless_the_queue_there_costs_more() -> None:
    texts = "Be brief.", "word " * 800
    cached, outline = outline_of(chat(*texts)).kept, outline_of(chat(*texts, "Yes.", "Why?"))
    assert {*cached} <= {*outline.searched}
    for requests, first in (0, "b"), (1, "a"):
        loads = {"a": IDLE, "b": MemberLoad(requests, cached=cached)}
        assert by_finish("a", EQUAL, loads, outline)[0] == first


def test_only_the_same_tenant_finds_a_conversation() -> None:
    assert not {*outline_of(chat("A", "B")).kept} & {*outline_of(chat("A", "B", tenant=1)).searched}
    assert not outline_of(chat("A", "B", cache_prompt=False)).searched


def test_a_request_that_messagepack_cannot_hold_is_not_forwarded() -> None:
    assert can_carry(chat("A", "B", seed=2**64 - 1))
    assert not can_carry(chat("A", "B", tools=(Tool(name="f", parameters={"maximum": 2**64}),)))
