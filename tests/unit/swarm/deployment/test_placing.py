"""Where everything should be: within the rooms, in any order, and close to what is served."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from coeld.common.facts import ModelDemand
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.records import Record
from coeld.swarm.deployment.cost import LAN, Device, Link
from coeld.swarm.deployment.fleet import CONSIDERED_MAX, facts_of
from coeld.swarm.deployment.placing import Facts, fresh, is_whole, kept, placement_ns
from coeld.swarm.snapshot import _wanted

WIFI = Link(4000, 30)


def facts(
    rooms: list[int],
    speeds: list[int],
    demand: ModelDemand,
    split: bool = True,
    link: Link = LAN,
    asker: int | None = None,
) -> Facts:
    devices = tuple(
        Device(
            NodeId(f"{i:016x}"),
            room * demand.lot_bytes,
            speed,
            weight=int(asker in (None, i)),
        )
        for i, (room, speed) in enumerate(zip(rooms, speeds, strict=True))
    )
    return Facts(demand, devices, ((link,) * len(rooms),) * len(rooms), split)


def model_of(layers: int, lots: int, used: int, lot_bytes: int = 1_000_000) -> ModelDemand:
    return ModelDemand(
        ModelHash("5e" * 32), "m", layers, lots, lot_bytes, 10**6, top_k=used, hidden=1024
    )


@pytest.mark.parametrize("seed", range(30))
def test_every_lot_is_placed_once_within_the_rooms(seed: int) -> None:
    rng = Random(seed)
    demand = model_of(rng.randint(1, 12), rng.choice([4, 8, 20]), 2)
    need = demand.layers * demand.experts
    rooms = [rng.randint(0, need) for _ in range(rng.randint(1, 6))]
    known = facts(rooms, rng.choices([1000, 8000], k=len(rooms)), demand, rng.random() < 0.5)
    found = fresh(known)
    assert (found is None) == (sum(rooms) < need), f"seed={seed}"
    if found is not None:
        assert set(found.owners) == set(demand.lots())
        for device, room in zip(known.devices, rooms, strict=True):
            assert sum(node == device.node for node in found.owners.values()) <= room


def test_layers_are_whole_unless_parts_gain_clearly() -> None:
    for lot_bytes, link, torn in (
        (100_000, LAN, False),  # parts would be faster, but not clearly
        (20_000_000, LAN, True),
        (20_000_000, Link(100_000, 30), False),
    ):
        known = facts([33, 33], [4000, 4000], model_of(6, 8, 8, lot_bytes), False, link)
        found, parts = fresh(known), fresh(replace(known, split=True))
        assert found is not None
        assert parts is not None
        assert is_whole(found.owners) != torn
        assert (found.price_ns * 100 <= parts.price_ns * 115) or torn
        assert found.price_ns <= parts.price_ns * 1.15


def test_devices_that_start_together_get_even_stages_but_nothing_moves_for_that() -> None:
    known = facts([88] * 3, [4000] * 3, model_of(24, 8, 2), False, WIFI)
    assert sorted(Counter(_wanted(known, {}).values()).values()) == [64] * 3
    uneven = {lot: known.devices[lot.layer // 11].node for lot in known.demand.lots()}
    assert _wanted(known, uneven) == uneven


def test_layers_are_whole_over_links_that_nobody_has_measured() -> None:
    known = facts([33, 33], [4000, 4000], model_of(6, 8, 8, 20_000_000), False)
    found, cautious = fresh(known), fresh(replace(known, measured=False))
    assert found is not None
    assert cautious is not None
    assert not is_whole(found.owners)
    assert is_whole(cautious.owners)
    tight = replace(facts([21, 31], [4000, 4000], model_of(6, 8, 8), False), measured=False)
    whole_fits_not = fresh(tight)
    assert whole_fits_not is not None
    assert not is_whole(whole_fits_not.owners)


def test_layers_are_whole_where_the_devices_are_on_the_same_cores() -> None:
    known = facts([33, 33], [4000, 4000], model_of(6, 8, 8, 20_000_000), False)
    crowded = tuple(replace(device, crowd_percent=200) for device in known.devices)
    found, shared = fresh(known), fresh(replace(known, devices=crowded))
    assert found is not None
    assert shared is not None
    assert (is_whole(found.owners), is_whole(shared.owners)) == (False, True)


def test_a_slow_link_gathers_layers_and_a_fast_one_spreads_them() -> None:
    demand = model_of(8, 16, 4, 3_000_000)
    rooms = [96, 96]
    for link, spread in ((Link(100, 110), True), (Link(20_000, 30), False)):
        found = fresh(facts(rooms, [4000, 4000], demand, link=link, asker=0))
        assert found is not None
        torn = sum(len({found.owners[Lot(layer, e)] for e in range(16)}) > 1 for layer in range(8))
        assert (torn >= 7) == spread
        assert (torn <= 1) != spread


def test_what_is_kept_covers_holes_and_prefers_who_serves() -> None:
    demand = model_of(4, 4, 4)
    known = facts([16, 16], [4000, 4000], demand, split=False, link=WIFI)
    a = known.devices[0].node
    best = fresh(known)
    assert best is not None
    served = {lot: a for lot in demand.lots() if lot.layer < 3}
    found = kept(known, served, best)
    assert found is not None
    assert all(found.owners[lot] == a for lot in served)
    assert {found.owners[Lot(3, e)] for e in range(4)} == {a}, "it saves a hop"


def test_a_torn_layer_is_not_kept_where_whole_ones_fit() -> None:
    demand = model_of(2, 4, 4)
    known = facts([8, 8], [4000, 4000], demand, split=False, link=WIFI)
    a, b = (device.node for device in known.devices)
    best = fresh(known)
    assert best is not None
    lots = demand.lots()
    torn = dict.fromkeys(lots[:2], a) | dict.fromkeys(lots[2:], b)  # layer 0 is shared
    found = kept(known, torn, best)
    assert found is not None
    assert is_whole(found.owners)
    assert all(found.owners[lot] == b for lot in lots if lot.layer == 1), "a whole one stays"


@pytest.mark.parametrize("seed", range(12))
def test_a_device_ten_times_slower_that_joins_slows_nobody_down(seed: int) -> None:
    rng = Random(seed)
    split = rng.random() < 0.5
    demand = model_of(rng.randint(4, 12), 8, rng.choice([2, 8]), rng.choice([300_000, 3_000_000]))
    need = demand.layers * demand.experts
    rooms, speeds = [need // 2 + 8] * 3, [4000, 4000, 6000]
    before = fresh(facts(rooms, speeds, demand, split))
    known = facts([*rooms, need], [*speeds, 400], demand, split)
    after = fresh(known)
    assert before is not None
    assert after is not None
    old_askers = replace(known, devices=(*known.devices[:3], replace(known.devices[3], weight=0)))
    assert placement_ns(old_askers, after.placed) <= before.price_ns * 1.001, f"seed={seed}"


def test_facts_come_from_records_and_are_the_same_in_any_order() -> None:
    demand = model_of(4, 4, 4)
    records = [
        Record(NodeId(f"{i:016x}"), 1, 1, memory_budget_bytes=10**7, kernel_mb_per_s=4000 + i % 3)
        for i in range(200)
    ]
    known = facts_of(demand, records)
    assert known == facts_of(demand, reversed(records))
    assert 2 <= len(known.devices) <= CONSIDERED_MAX
    assert sum(device.memory_bytes for device in known.devices) >= 2 * 16 * 10**6
    assert min(device.mb_per_s for device in known.devices) == 4002


@pytest.mark.parametrize("seed", range(30))
def test_while_a_proposal_is_carried_out_it_stays_the_same(seed: int) -> None:
    rng = Random(seed)
    rooms = [rng.randint(33, 60) for _ in range(3)]
    known = facts(rooms, [4000, 4000, 6000], model_of(6, 16, 8, 10**7))
    best, done = fresh(known), rng.random()
    assert not is_whole(best.owners)
    served = {lot: node for lot, node in best.owners.items() if rng.random() < done}
    assert kept(known, served, best) == best


@pytest.mark.parametrize("seed", range(30))
def test_after_a_loss_holes_are_filled_and_what_is_served_stays(seed: int) -> None:
    rng = Random(seed)
    rooms = [rng.randint(32, 50) for _ in range(4)]
    speeds, demand = rng.choices([4000, 6000], k=4), model_of(6, 16, 8, 10**7)
    before, left = facts(rooms, speeds, demand), facts(rooms[:3], speeds[:3], demand)
    served = {lot: n for lot, n in fresh(before).owners.items() if n != before.devices[3].node}
    found = kept(left, served, fresh(left))
    assert served.items() < found.owners.items()
    assert all(sum(row.count(d) for row in found.placed) <= rooms[d] for d in range(3))


@pytest.mark.parametrize("seed", range(30))
def test_on_slow_links_only_the_layers_are_torn_that_do_not_fit_whole(seed: int) -> None:
    rng = Random(seed)
    rooms = [rng.randint(10, 25) for _ in range(3)]
    rooms.append(96 - sum(rooms) + rng.randint(0, 6))
    found = fresh(facts(rooms, [4000] * 4, model_of(12, 8, 2), False, WIFI))
    assert sum(len({*row}) == 1 for row in found.placed) == sum(room // 8 for room in rooms)
