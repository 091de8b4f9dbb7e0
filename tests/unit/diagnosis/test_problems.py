"""What is wrong between devices is named, with the device and with what to do."""

import pytest
from msgspec.structs import replace

from coeld.diagnosis.problems import lost_table, lost_weights, problems, table_at_risk
from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import ModelDemand
from coeld.wire.demand import Installed
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord, ModelRecord, Release, TableHolding
from coeld.wire.rollout import Versions

DEMAND = ModelDemand(ModelHash("5e" * 32), "small", 2, 4, 1000, 50_000_000)
ONE, TWO, THREE = (
    Offer(
        DeviceRecord(NodeId(letter * 16), 1, 1, f"pi-{letter}", memory_budget_bytes=10**8),
        ModelRecord(DEMAND.model, Versions("small", 1)),
    )
    for letter in "abc"
)
OTHER_MODEL = ModelRecord(ModelHash("0b" * 32), Versions("large", 1))


def on_device(offer: Offer, **fields: object) -> Offer:
    return Offer(replace(offer.device, **fields), offer.model)


def in_model(offer: Offer, **fields: object) -> Offer:
    return Offer(offer.device, replace(offer.model, **fields))


def test_a_swarm_in_which_all_is_well_says_nothing() -> None:
    assert problems(DEMAND, [ONE, TWO, THREE]) == []
    assert problems(DEMAND, [ONE, Offer(TWO.device)]) == []
    assert problems(DEMAND, [on_device(one, spans_off=True) for one in (ONE, TWO)]) == []
    assert problems(None, [ONE, Offer(TWO.device, OTHER_MODEL)]) == []


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"spans_off": True}, ["swarm.spans"]),
        ({"memory_budget_bytes": 40_000_000}, ["40 MB", "50 MB", "Free memory there"]),
    ],
    ids=["spans", "budget"],
)
def test_a_device_that_is_set_up_otherwise_is_named_with_the_remedy(change, words) -> None:
    (problem,) = problems(DEMAND, [ONE, on_device(TWO, **change), THREE])
    for word in ["pi-b", *words]:
        assert word in problem
    assert "pi-c" not in problem


def test_of_many_devices_some_are_named() -> None:
    many = [on_device(TWO, name=f"pi-{n:02}", spans_off=True) for n in range(30)]
    (problem,) = problems(DEMAND, [ONE, *many])
    assert "pi-07 and 22 more" in problem


def test_another_version_of_the_model_is_no_problem() -> None:
    newer = in_model(TWO, hash=ModelHash("22" * 32), versions=Versions("small", 2))
    assert problems(DEMAND, [ONE, newer]) == []


def test_who_left_with_weights_that_nobody_can_load_is_named() -> None:
    has = {"installed": (Installed("small", Release(1, DEMAND.model)),)}
    stuck = in_model(ONE, serving=b"\x0f", failing=True)
    owner = in_model(on_device(TWO, **has), serving=b"\xf0")
    other = in_model(on_device(THREE, **has), serving=b"\x01")
    assert "left with pi-b." in lost_weights(DEMAND, [stuck], [owner, other])
    assert "left with pi-c." in lost_weights(DEMAND, [stuck], [TWO, other])
    assert not lost_weights(
        DEMAND, [in_model(stuck, failing=False)], [owner]
    )  # it is still loading
    assert not lost_weights(DEMAND, [stuck, owner], [other])


def holding(offer: Offer, parts: int, full: bool = False) -> Offer:
    return in_model(offer, table=TableHolding(4, 64_000_000, bytes([parts]), full))


def test_parts_of_the_table_that_no_device_has_are_named_with_who_had_them() -> None:
    present, gone = [holding(ONE, 0b0001), holding(TWO, 0b0011)], holding(THREE, 0b1111)
    assert "128 MB of the embedding table of small. Bring back pi-c," in lost_table(
        DEMAND, present, [gone]
    )
    assert "Start a device that has it" in lost_table(DEMAND, present, [])
    assert not lost_table(DEMAND, [*present, gone], [])
    assert not lost_table(DEMAND, [*present, THREE], []), "it has not checked its store yet"
    assert not lost_table(DEMAND, [ONE, TWO], [gone])


def test_a_single_copy_of_the_table_is_a_problem_once_no_disk_has_room_for_another() -> None:
    whole, full = holding(ONE, 0b1111), holding(TWO, 0b0011, full=True)
    found = table_at_risk(DEMAND, [whole, full, holding(THREE, 0b0100, full=True)])
    assert found.startswith("64 MB of the embedding table is on one device only")
    assert "Free disk space on pi-b, pi-c, or" in found
    assert not table_at_risk(DEMAND, [whole, full, holding(THREE, 0b0100)])
    assert not table_at_risk(DEMAND, [whole, full, holding(THREE, 0b1100, full=True)])
    assert not table_at_risk(DEMAND, [holding(ONE, 0b1111, full=True)])
