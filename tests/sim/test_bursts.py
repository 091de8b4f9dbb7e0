"""Idle devices answer a burst of requests as replicas, and the layout stays."""

from dataclasses import replace

import pytest

from coeld.agent.forwarding.choice import RequestOutline, by_finish, candidates
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.swarm.deployment.bursts import BURST_S, LINGER_S
from coeld.swarm.events import AnswersRunning, ResourcesSampled, StoreChecked
from coeld.swarm.node import NodeConfig
from coeld.swarm.sim.device import Spec
from coeld.swarm.sim.world import MODEL
from lab.simulation.fleets import granite, settle, world_of
from lab.simulation.simulated import Device, World
from lab.simulation.users import Crowd, boards
from tests.harness.seeds import seeds

DEMAND = replace(
    MODEL, layers=12, top_k=2, lot_bytes=40_000_000, hidden=256, kv_bytes_per_token=10_000
).carrying()
WHOLE = DEMAND.trunk_bytes + DEMAND.bytes_of(DEMAND.all_lots)
PI = Spec(2 * WHOLE, 4000, 200)
CONFIG = NodeConfig(heartbeat_ms=10_000, silence_ms=50_000, requests_max=1)
MINUTE_S = 60


def swarm(others: list[Spec]) -> tuple[World, Device, list[Device]]:
    """Return the world, the coordinator of a fast group, and the devices without a share."""
    fast = [replace(PI, budget_bytes=WHOLE * 2 // 3)] * 8
    world = world_of(0, DEMAND, [*fast, *others], config=CONFIG)
    world.start_all(0)
    world.run(0.3)
    world.acquaint()
    for device in settle(world).up():
        world.feed(device, StoreChecked(is_complete=True))
    (coordinator,) = speeds(world)
    return world, world.devices[coordinator], world.up()[8:]


def speeds(world: World) -> dict:
    return candidates(world.device(0).node.slots[0].swarm, world.layout, (), ())


def replicas(world: World) -> list[Device]:
    found = [device for device in world.up() if device.table.is_burst_replica]
    assert all(device.warm == DEMAND.all_lots for device in found)
    assert speeds(world).keys() - world.layout.holders == {device.id for device in found}
    return found


def idle(count: int) -> list[Spec]:
    return [replace(PI, kernel_mb_per_s=3000 - number) for number in range(count)]


def test_the_fastest_idle_devices_take_a_burst_within_a_minute_and_leave_when_unused() -> None:
    world, coordinator, others = swarm(idle(9))
    layout = world.layout
    world.feed(coordinator, AnswersRunning(8))
    world.run(MINUTE_S)
    assert replicas(world) == others[:7]
    world.feed(coordinator, AnswersRunning(9))
    world.run(MINUTE_S)
    assert replicas(world) == others[:8]

    world.feed(coordinator, AnswersRunning(4))
    world.feed(others[5], AnswersRunning(1))
    world.run(LINGER_S - 10)
    assert replicas(world) == others[:8]
    world.run(MINUTE_S)
    assert replicas(world) == [*others[:3], others[5]], "three are spare, and one is answering"

    for device in coordinator, others[5]:
        world.feed(device, AnswersRunning(0))
    world.run(LINGER_S + MINUTE_S)
    assert (replicas(world), sum(device.warm for device in others)) == ([], 0)
    assert world.layout == layout


@pytest.mark.slow
def test_requests_that_move_to_replicas_call_no_further_ones_but_new_requests_do() -> None:
    world, coordinator, others = swarm(idle(8))
    world.feed(coordinator, AnswersRunning(4))
    world.run(MINUTE_S)
    for replica in replicas(world):
        world.feed(replica, AnswersRunning(1))
    world.run(1)
    world.feed(coordinator, AnswersRunning(1))
    world.run(MINUTE_S)
    assert replicas(world) == others[:3]

    world.feed(coordinator, AnswersRunning(2))
    world.feed(others[0], AnswersRunning(2))
    world.run(MINUTE_S)
    assert replicas(world) == others[:5]


@pytest.mark.slow
def test_a_lost_replica_is_replaced() -> None:
    world, coordinator, others = swarm(idle(5))
    world.feed(coordinator, AnswersRunning(4))
    world.run(MINUTE_S)
    world.crash(others[0])
    world.run(MINUTE_S)
    assert replicas(world) == others[1:4]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(range(8), quick=1, usual=1))
def test_replicas_follow_a_changing_crowd_without_a_herd_or_flapping(seed: int) -> None:
    config = NodeConfig(requests_max=4, requests_per_stage=True)  # with a daemon's heartbeats
    world = Crowd(boards("16xraspberry-pi-5"), granite(), seed=seed, config=config).begin(40)
    entries = range(world.rng.randint(1, 4))
    many, few = world.rng.randint(6, 10), world.rng.randint(3, 5)
    for users, for_s in (many, 2 * MINUTE_S), (few, LINGER_S + MINUTE_S):
        before = {device.id for device in world.burst_replicas()}
        world.keep_asking(users, entries=entries)
        seen = set()
        for _ in range(round(for_s)):
            world.serve(1)
            seen |= {device.id for device in world.burst_replicas()}
        assert len(seen - before) <= users - 1, f"{seed=}"
        assert users - 2 <= len(world.burst_replicas()) <= users - 1, f"{seed=}"


@pytest.mark.slow
def test_no_load_is_gossiped_while_no_device_could_help() -> None:
    world, coordinator, (paused,) = swarm(idle(1))
    world.resample(paused, sparing=True)
    world.feed(coordinator, AnswersRunning(8))
    world.run(MINUTE_S)
    assert coordinator.node.slots[0].record.burst_requests == 0
    world.resample(paused)
    world.run(MINUTE_S)
    assert replicas(world) == [paused]


@pytest.mark.slow
def test_requests_that_overlap_briefly_load_nothing() -> None:
    world, coordinator, others = swarm(idle(1))
    for _ in range(3):
        world.feed(coordinator, AnswersRunning(8))
        world.run(BURST_S - 1)
        world.feed(coordinator, AnswersRunning(1))
        world.run(1)
    world.run(MINUTE_S)
    assert others[0].lots_loaded == 0


@pytest.mark.slow
def test_only_a_device_that_gains_has_room_stores_the_weights_and_is_not_paused_helps() -> None:
    small, slow = replace(idle(1)[0], budget_bytes=WHOLE - 1), replace(PI, kernel_mb_per_s=100)
    world, coordinator, (paused, incomplete, able, *_) = swarm([*idle(3), small, slow])
    world.resample(paused, sparing=True)
    world.feed(incomplete, StoreChecked(is_complete=False))
    world.feed(coordinator, AnswersRunning(16))
    world.run(MINUTE_S)
    assert replicas(world) == [able]

    world.resample(able, budget_bytes=WHOLE // 2)  # as when another model opens
    world.run(MINUTE_S)
    assert (replicas(world), able.warm) == ([], 0)


@pytest.mark.slow
def test_a_request_that_may_exceed_a_replicas_cache_stays_with_the_layout() -> None:
    world, coordinator, (replica,) = swarm(idle(1))
    resources = replace(replica.spec.resources(), cache_bytes=80_000_000)
    world.feed(replica, ResourcesSampled(resources))
    world.feed(coordinator, AnswersRunning(16))
    world.run(MINUTE_S)
    loads = {coordinator.id: MemberLoad(16, 100_000), replica.id: MemberLoad()}
    short, long = (RequestOutline(tokens, 256) for tokens in (1000, 8000))
    assert by_finish(replica.id, speeds(world), loads, short)[0] == replica.id
    assert by_finish(replica.id, speeds(world), loads, long)[0] == coordinator.id
