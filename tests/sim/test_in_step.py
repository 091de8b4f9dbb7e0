"""Whole swarms, in virtual time, come to work in step where that pays, and only there."""

from dataclasses import replace
from random import Random

import pytest

from coeld.common.facts import ModelDemand, Resources
from coeld.common.records import MeasuredLink
from coeld.swarm.events import LinksMeasured, ResourcesSampled
from coeld.swarm.sim import checkers
from coeld.swarm.sim.device import Device, Spec
from coeld.swarm.sim.world import MODEL
from tests.harness.seeds import seeds
from tests.harness.simulated import World, measure_links, unbroken

LAYERS = 4
ROUTED = replace(
    MODEL, layers=LAYERS, experts=32, top_k=8, hidden=1024, lot_bytes=1_620_000,
    trunk_bytes=560_000, attention_bytes=3_240_000, shards=8, head_bytes=8_650_000,
).carrying()  # fmt: skip
"""A sixth of a mixture of experts with 1.3 B parameters."""
DEEPER = replace(ROUTED, layers=LAYERS + 3)
DENSE = replace(
    MODEL, layers=LAYERS, hidden=576, trunk_bytes=20_000, attention_bytes=940_000, shards=3,
    head_bytes=4_250_000,
).carrying()  # fmt: skip
"""As many layers of SmolLM2."""
CORE, SLOW = 12_000, 3_600
"""MB/s of a core, and of 0.3 of one."""


def measure(world: World, device: Device, speed: int) -> None:
    sample = Resources(device.spec.budget_bytes, 1, 5, speed, 6 * speed, 60 * CORE // speed)
    world.feed(device, ResourcesSampled(sample))


def swarm(
    count: int, speed: int, layers: int, demand: ModelDemand = ROUTED, rtt_us: int = 300
) -> World:
    """At rest, of devices with room for so many layers each."""
    spec = Spec(demand.trunk_bytes + layers * demand.experts * demand.lot_bytes, speed)
    world = World(1, [spec] * count, demand)
    checkers.watch(world)
    world.start_all()
    world.run(4)
    unbroken(world)
    for device in world.up():
        measure(world, device, speed)
    measure_links(world, None, 0, others_us=rtt_us)
    rest(world)
    return world


def rest(world: World) -> None:
    world.run(15)
    checkers.at_rest(world)


def group_sizes(world: World) -> list[int]:
    return [len(device.node.status()["routes"]["group"]) for device in world.up()]


@pytest.mark.parametrize(
    ("count", "speed", "layers"), [(2, CORE, 3), (2, CORE, 9), (4, SLOW, 2), (4, SLOW, 9)]
)
def test_all_work_on_every_token_with_little_room_or_much(count, speed, layers) -> None:
    assert group_sizes(swarm(count, speed, layers)) == [count] * count


def test_a_small_model_or_a_slow_network_keeps_its_spans() -> None:
    assert group_sizes(swarm(2, CORE, 3, DENSE)) == [0, 0]
    assert group_sizes(swarm(3, SLOW, 2, rtt_us=4000)) == [0, 0, 0]


def test_full_devices_claim_nothing_that_they_could_not_swap() -> None:
    for device in swarm(4, SLOW, 1).up():
        assert device.node.slots[0].swarm.won.keys() == device.serving


def test_a_device_on_a_slow_link_calls_the_group_of_the_others() -> None:
    world = swarm(4, SLOW, 2)
    measure_links(world, world.device(0), 4000)
    rest(world)
    assert group_sizes(world) == [0, 3, 3, 3]
    assert len(world.device(0).table.route) == 1


def in_rooms(world: World, rooms: str) -> None:
    """Devices with the same letter share a switch; between rooms is Wi-Fi."""
    room = {world.device(at).id: letter for at, letter in enumerate(rooms)}
    for device in world.up():
        others = sorted(other.id for other in world.up() if other is not device)
        us = {node: 300 if room[node] == room[device.id] else 4000 for node in others}
        links = (MeasuredLink(node, us[node], 3 * us[node], 110) for node in others)
        world.feed(device, LinksMeasured(tuple(links)))


@pytest.mark.parametrize(("rooms", "sizes"), [("aabb", [2, 2, 2, 2]), ("aab", [2, 2, 0])])
def test_islands_that_cannot_hold_the_model_alone_are_joined_by_spans(rooms, sizes) -> None:
    world = swarm(len(rooms), SLOW, 3, DEEPER, rtt_us=4000)
    in_rooms(world, rooms)
    rest(world)
    assert group_sizes(world) == sizes
    for device in world.up():
        assert len(device.table.route) == 2
        assert device.id in [span.device for span in device.table.route]


def test_an_island_that_loses_a_device_goes_on_and_takes_it_back() -> None:
    world = swarm(4, SLOW, 3, DEEPER, rtt_us=4000)
    in_rooms(world, "aabb")
    rest(world)
    world.watchers.pop()  # `unbroken` is for swarms without faults
    world.crash(world.device(3))
    rest(world)
    assert checkers.covered(world)
    world.start(world.device(3))
    world.run(4)
    measure(world, world.device(3), SLOW)
    in_rooms(world, "aabb")
    rest(world)
    assert group_sizes(world) == [2, 2, 2, 2]


def test_who_slows_down_gets_less_and_then_nothing() -> None:
    world = swarm(3, SLOW, 3)
    measure(world, world.device(2), 2100)
    rest(world)
    works = sorted(world.device(0).table.group.works)
    assert works[0] < works[1] == works[2]
    measure(world, world.device(2), SLOW // 20)
    rest(world)
    assert group_sizes(world)[:2] == [2, 2]


def test_with_replicas_a_loss_costs_no_reading() -> None:
    world = swarm(4, SLOW, 2)
    assert {member["takeover_s"] for member in world.device(0).node.status()["members"]} == {0}
    world.crash(world.device(1))
    assert checkers.covered(world)
    rest(world)
    assert group_sizes(world) == [3, 3, 3]


@pytest.mark.parametrize("seed", seeds(dict.fromkeys([0, 15, *range(80)])))
def test_whatever_changes_in_the_middle_of_a_move_all_come_to_serve_what_they_won(seed) -> None:
    rng = Random(seed)
    rooms = [rng.randint(35, 110) for _ in range(4)]
    world = World(
        seed, [Spec(ROUTED.trunk_bytes + n * ROUTED.lot_bytes, SLOW) for n in rooms], ROUTED
    )
    checkers.watch(world)
    world.start_all()
    world.run(4)
    for _ in range(8):
        device = world.device(rng.randrange(4))
        if device.node is None:
            world.start(device)
        elif rng.random() < 0.4 and len(world.up()) == 4:
            world.crash(device)
        else:
            measure(world, device, rng.choice([SLOW // 2, SLOW, 2 * SLOW]))
        world.run(rng.uniform(0.2, 4))
        measure_links(world, rng.choice([None, None, device]), 4000)
        if seed % 2:
            in_rooms(world, rng.choice(["aabb", "abab", "aabc"]))
    world.run(20)
    rest(world)
    assert all(device.node.slots[0].swarm.won.keys() == device.serving for device in world.up())


@pytest.mark.parametrize("rtt_us", [300, 4000], ids=["tensor parallel", "pipeline"])
def test_the_others_keep_their_lots_while_an_indispensable_device_restarts(rtt_us: int) -> None:
    demand = replace(ROUTED, layers=8)
    spec = Spec(demand.trunk_bytes + 68 * demand.lot_bytes, SLOW)
    world = World(1, [spec] * 4, demand)

    def measure_and_rest() -> None:
        world.run(2)
        measure_links(world, None, 0, others_us=rtt_us)
        world.run(60)
        assert checkers.covered(world)

    world.start_all()
    measure_and_rest()
    world.crash(world.device(3))
    before = [(device, device.lots_loaded) for device in world.up()]
    world.run(20)
    world.start(world.device(3))
    measure_and_rest()
    assert max(device.lots_loaded - loaded for device, loaded in before) <= 8  # spare room, twice


def test_links_measured_during_the_first_load_change_the_placement_at_once() -> None:
    demand = replace(ROUTED, layers=16, lot_bytes=8_000_000)
    world = World(1, [Spec(demand.trunk_bytes + 132 * demand.lot_bytes, SLOW, 50)] * 4, demand)
    world.start_all()
    world.run(3)
    measure_links(world, None, 0, others_us=300)
    world.run(60)
    assert group_sizes(world) == [4] * 4
    assert max(device.lots_loaded for device in world.up()) < 1.5 * 132
