"""What the market makes of what devices say of themselves."""

from collections import Counter
from dataclasses import replace

from msgspec.structs import replace as renewed

from coeld.common.facts import UNSHARED, CoreShare, ModelDemand
from coeld.common.ids import ModelHash, NodeId
from coeld.common.records import NOTHING, Asked, MeasuredLink, Rates, Record
from coeld.swarm.deployment.cost import CUT_US, LAN, Link
from coeld.swarm.deployment.fleet import (
    SPARING,
    STRANGER,
    UNNEEDED,
    WEIGHT_MAX,
    considered,
    facts_among,
    facts_of,
)
from coeld.swarm.deployment.placing import fresh, is_whole

DEMAND = ModelDemand(ModelHash("5e" * 32), "m", 4, 2, 1000, 500)
A, B = NodeId("a" * 16), NodeId("b" * 16)


def record(
    node: NodeId, speed: int, rows: int = 0, sparing: bool = False, asked: Asked = NOTHING
) -> Record:
    return Record(
        node,
        1,
        1,
        memory_budget_bytes=8500,
        kernel_mb_per_s=speed,
        row_mb_per_s=rows,
        sparing=sparing,
        asked=asked,
    )


def test_measured_speeds_become_the_tier_and_unknown_ones_are_assumed() -> None:
    first, second = facts_of(DEMAND, [record(A, 4000, 12_000), record(B, 4000)]).devices
    assert (first.mb_per_s, first.row_speed) == (4000, 12_000)
    assert second.row_speed == 8 * 4000


def test_work_of_a_call_counts_twice_where_rows_are_sent_and_once_where_they_arrive() -> None:
    told = [renewed(record(A, 4000), cut_us=900), renewed(record(B, 4000), cut_us=300)]
    model = facts_of(DEMAND, told).model()
    unknown = facts_of(DEMAND, [record(A, 4000), record(B, 4000)]).model()
    assert model.reach_ns(0, 1) - unknown.reach_ns(0, 1) == (700 - CUT_US) * 1000
    assert model.reach_ns(1, 0) - unknown.reach_ns(1, 0) == (500 - CUT_US) * 1000


def test_devices_that_share_cores_are_slower_together_than_alone() -> None:
    def crowds(*cores: CoreShare) -> list[int]:
        told = [renewed(record(NodeId(f"{n:016x}"), 4000), cores=c) for n, c in enumerate(cores)]
        return [device.crowd_percent for device in facts_among(DEMAND, told).devices]

    half, elsewhere = CoreShare(1, 50), CoreShare(2, 100)
    assert crowds(half, half, half, elsewhere, UNSHARED) == [150, 150, 150, 100, 100]
    assert crowds(half, half, elsewhere) == [100, 100, 100]
    assert crowds(*[CoreShare(0, 0)] * 3) == [100] * 3


def test_a_device_on_a_low_battery_counts_as_slow_and_takes_what_is_left() -> None:
    records = [record(A, 4000, 12_000, sparing=True), record(B, 1000, 3000)]
    first, second = facts_of(DEMAND, records).devices
    assert (first.node, first.mb_per_s) == (A, 4000 // SPARING)
    assert first.row_mb_per_s == 12_000 // SPARING
    assert second.mb_per_s == 1000


def test_a_far_slower_device_is_left_out_once_the_others_have_room_for_all_lots_as_stored() -> None:
    fast = [record(node, 16_000) for node in (A, B)]
    slow, slower = (record(NodeId("c" * 16), 16_000 // n) for n in (UNNEEDED, UNNEEDED + 1))
    enough = [renewed(each, memory_budget_bytes=4500) for each in fast]
    assert considered(DEMAND, [*enough, slower]) == considered(DEMAND, enough)
    assert slow in considered(DEMAND, [*enough, slow])
    short = [renewed(each, memory_budget_bytes=3500) for each in fast]
    assert slower in considered(DEMAND, [*short, slower])


def test_all_memory_is_used_however_slow_its_device_before_a_layer_loses_bits() -> None:
    """SmolLM2 on two devices of 120 MB: the fast one could hold it alone, in fewer bits."""
    smollm2 = ModelDemand(
        ModelHash("5e" * 32), "smollm2", 30, 8, 352_512, 60_192_000,
        hidden=576, head_bytes=31_852_800, kv_bytes_per_token=23_040, narrow_lot_bytes=186_624,
    )  # fmt: skip
    quick, slow = (
        renewed(record(node, speed), memory_budget_bytes=120_000_000)
        for node, speed in ((A, 9000), (B, 200))
    )
    assert facts_of(smollm2, [quick]).narrow
    facts = facts_of(smollm2, [quick, slow])
    assert not facts.narrow
    found = fresh(facts)
    assert found is not None
    assert is_whole(found.owners)
    shares = Counter(node for lot, node in found.owners.items() if lot.expert == 0)
    assert sum(shares.values()) == 30
    assert shares[A] > shares[B] > 0


def test_askers_weigh_as_much_as_they_ask_for_and_all_alike_while_nobody_asks() -> None:
    idle = facts_of(DEMAND, [record(A, 4000), record(B, 4000)])
    assert [device.weight for device in idle.devices] == [1, 1]
    little = Asked(Rates(4, 512, STRANGER // 2))
    assert facts_of(DEMAND, [record(A, 4000, asked=little), record(B, 4000)]) == idle
    much = Asked(Rates(64, 8 * STRANGER, 3 * STRANGER))
    facts = facts_of(DEMAND, [record(A, 4000, asked=much), record(B, 4000)])
    assert [device.weight for device in facts.devices] == [5, 1]
    absurd = Asked(Rates(64, 0, 2**40))
    facts = facts_of(DEMAND, [record(A, 4000, asked=absurd), record(B, 4000)])
    assert facts.devices[0].weight == WEIGHT_MAX


def test_a_slow_device_that_is_asked_much_counts_as_asker_without_room() -> None:
    slow = 4000 // (UNNEEDED + 1)
    assert len(facts_of(DEMAND, [record(A, slow), record(B, 4000)]).devices) == 1
    asked = Asked(Rates(64, 0, 3 * STRANGER))
    first, second = facts_of(DEMAND, [record(A, slow, asked=asked), record(B, 4000)]).devices
    assert (first.node, first.weight, first.memory_bytes) == (A, 4, 0)
    assert (second.node, second.weight) == (B, 1)
    assert second.memory_bytes > 0


def test_links_are_as_their_ends_measured_them_and_assumed_where_nobody_did() -> None:
    c = NodeId("c" * 16)
    a = renewed(
        record(A, 4000), links=(MeasuredLink(B, 2000, 9000, 10), MeasuredLink(c, 50, 60, 400))
    )
    b = renewed(record(B, 4000), links=(MeasuredLink(A, 4000, 9000, 40),))
    found = facts_among(DEMAND, [record(c, 4000), b, a]).links
    assert found[0][1] == Link(2000, 16), "the asker's round trip, both directions' bandwidth"
    assert found[1][0] == Link(4000, 16)
    assert found[0][2] == found[2][0] == Link(50, 400), "one end knows it"
    assert found[1][2] == found[2][1] == LAN
    gone = facts_of(DEMAND, [a, record(c, 4000)]).links
    assert gone[0][1] == Link(50, 400)


def test_prices_follow_the_links() -> None:
    near = facts_of(DEMAND, [record(A, 4000), record(B, 4000)]).model()
    a = renewed(record(A, 4000), links=(MeasuredLink(B, 6000, 9000, 5),))
    far = facts_of(DEMAND, [a, record(B, 4000)]).model()
    assert far.reach_ns(0, 1) - near.reach_ns(0, 1) == (6000 - 300) * 1000
    assert far.reach_ns(1, 0) == far.reach_ns(0, 1)


def test_links_count_as_measured_when_everybody_has_measured_its_own() -> None:
    a, b = (renewed(record(node, 4000), joins_groups=True, probed=True) for node in (A, B))
    assert facts_among(DEMAND, [a, b]).measured
    assert not facts_among(DEMAND, [a, b, record(NodeId("c" * 16), 4000)]).measured


def test_what_is_measured_of_the_same_devices_is_told_from_what_changes_who_is_there() -> None:
    before = facts_among(DEMAND, [record(A, 4000), record(B, 4000)])
    slower = facts_among(DEMAND, [record(A, 400), record(B, 4000)])
    linked = renewed(record(A, 4000), links=(MeasuredLink(B, 9000, 9000, 5),))
    assert slower.measured_anew(before)
    assert facts_among(DEMAND, [linked, record(B, 4000)]).measured_anew(before)
    assert not facts_among(DEMAND, [record(A, 4000)]).measured_anew(before)
    smaller = renewed(record(A, 4000), memory_budget_bytes=5000)
    assert not facts_among(DEMAND, [smaller, record(B, 4000)]).measured_anew(before)
    other = replace(DEMAND, model=ModelHash("6e" * 32))
    assert not facts_among(other, [record(A, 4000), record(B, 4000)]).measured_anew(before)


def test_devices_whose_room_is_not_needed_are_considered_once_their_links_are_known() -> None:
    records = [record(NodeId(f"{i:016x}"), 4000) for i in range(20)]
    assert len(considered(DEMAND, records)) == 2
    assert (
        len(considered(DEMAND, [renewed(each, joins_groups=True, probed=True) for each in records]))
        == 8
    )
