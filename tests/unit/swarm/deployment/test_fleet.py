"""What the planner makes of what devices say of themselves."""

from random import Random

import pytest
from msgspec.structs import replace

from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import UNSHARED, CoreShare, ModelDemand
from coeld.swarm.deployment.fleet import LAN, FleetLink, fleet_of, participants
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord, MeasuredLink

DEMAND = ModelDemand(ModelHash("5e" * 32), "m", 4, 2, 1000, 500)
A, B = NodeId("a" * 16), NodeId("b" * 16)


C = NodeId("c" * 16)


def record(node: NodeId, speed: int = 4000, **fields) -> Offer:
    device = DeviceRecord(node, 1, 1, memory_budget_bytes=8500, kernel_mb_per_s=speed)
    return Offer(replace(device, **fields))


def test_a_prefill_speed_that_is_not_measured_is_assumed() -> None:
    first, second = fleet_of(DEMAND, [record(A, row_mb_per_s=12_000), record(B)]).devices.values()
    assert (first.row_speed, second.row_speed) == (12_000, 8 * 4000)


@pytest.mark.parametrize("seed", range(20))
def test_noise_leaves_equal_devices_equal_and_unequal_ones_in_proportion(seed: int) -> None:
    rng = Random(seed)
    slow = rng.uniform(1000, 20_000)
    speeds = [round(slow * times * rng.uniform(0.9, 1.1)) for times in (2, 1, 1, 1)]
    records = [record(NodeId(f"{n:016x}"), speed) for n, speed in enumerate(speeds)]
    works = [device.work for device in fleet_of(DEMAND, records).devices.values()]
    assert works == [speeds[0], *[sorted(speeds[1:])[1]] * 3]


def test_devices_that_share_cores_are_slower_together_than_alone() -> None:
    def crowds(*cores: CoreShare) -> list[int]:
        reported = [record(NodeId(f"{n:016x}"), cores=c) for n, c in enumerate(cores)]
        return [device.crowd_percent for device in fleet_of(DEMAND, reported).devices.values()]

    half, elsewhere = CoreShare(1, 50), CoreShare(2, 100)
    assert crowds(half, half, half, elsewhere, UNSHARED) == [150, 150, 150, 100, 100]
    assert crowds(half, half, elsewhere) == [100, 100, 100]
    assert crowds(*[CoreShare(0, 0)] * 3) == [100] * 3


def test_links_are_as_their_ends_measured_them_and_assumed_where_nobody_did() -> None:
    a = record(A, links=(MeasuredLink(B, 2000, 9000, 10), MeasuredLink(C, 50, 60, 400)))
    b = record(B, links=(MeasuredLink(A, 4000, 9000, 40),))
    link = fleet_of(DEMAND, [record(C), b, a]).link
    assert (link(A, B), link(B, A)) == (FleetLink(2000, 16), FleetLink(4000, 16))
    assert link(A, C) == link(C, A) == FleetLink(50, 400), "one end knows it"
    assert link(B, C) == link(C, B) == LAN


def test_a_group_needs_links_that_are_measured_and_fast() -> None:
    far = record(C, probed=True, links=(MeasuredLink(A, 4000, 9000, 30),))
    fleet = fleet_of(DEMAND, [record(A, probed=True), record(B, probed=True), far])
    assert [fleet.can_group(nodes) for nodes in ((A, B), (B, C), (A, C))] == [True, True, False]
    assert not fleet_of(DEMAND, [record(A, probed=True), record(B)]).can_group((A, B))


def test_the_fastest_take_part_until_they_have_room_and_noise_displaces_no_incumbent() -> None:
    def chosen(budget_bytes: int, incumbents=()) -> list[int]:
        some = [
            record(f"{i:016x}", 4000 + 100 * i, memory_budget_bytes=budget_bytes) for i in range(20)
        ]
        return sorted(int(each.origin, 16) for each in participants(DEMAND, some, incumbents))

    assert chosen(8500) == [*range(12, 20)]
    assert chosen(1500) == [*range(4, 20)]
    assert chosen(8500, [f"{i:016x}" for i in range(8)]) == [*range(8)]


@pytest.mark.parametrize("seed", range(20))
def test_users_add_devices_to_the_core(seed: int) -> None:
    rng = Random(seed)
    users = rng.choice([2, 5, 64])
    offers = [record(f"{i:016x}", rng.randint(1000, 9000)) for i in range(rng.randint(9, 80))]
    core, wide = (participants(DEMAND, offers, (), count) for count in (1, users))
    expected = min(8 * users, 64, len(offers))
    assert (wide[:8], len(wide)) == (core, expected)
    chosen = {each.origin for each in wide}
    assert {each.origin for each in participants(DEMAND, offers, chosen, users)} == chosen
