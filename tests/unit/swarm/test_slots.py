"""A device with several open models: its record on the wire, and its offer for each model."""

from random import Random

import pytest
from msgspec.structs import replace

from coeld.ids import NodeId
from coeld.sizing.facts import NodeConfig
from coeld.swarm.perception.gossiping import Perception
from coeld.swarm.slot import Slot
from coeld.wire.demand import SLOTS_MAX, Installed, Priority, Release, Want
from coeld.wire.offer import Offer, offer_for
from coeld.wire.records import NO_MODEL, DeviceRecord, ModelRecord, read_record
from coeld.wire.rollout import Versions

FIRST = ModelRecord("0a" * 32, Versions("a", 1), serving=b"1", reserved_bytes=300)
SECOND = ModelRecord("0b" * 32, Versions("b", 1), serving=b"2", reserved_bytes=700, bids=(b"bid",))
RECORD = DeviceRecord(
    NodeId("a" * 16),
    1,
    1,
    memory_budget_bytes=1000,
    models=(FIRST, SECOND),
    installed=(Installed("b", Release(1, "0b" * 32), lots_bytes=5),),
    wants=(Want("b", Priority.QUEUED, 9),),
    in_use=("a", "b"),
)


def test_it_arrives_as_it_was_sent() -> None:
    assert read_record(RECORD.data) == RECORD


@pytest.mark.parametrize("models", [(FIRST, SECOND), (NO_MODEL, SECOND, FIRST)])
def test_an_offer_has_the_named_model_and_its_share_in_whichever_slot(models) -> None:
    offers = [offer_for(name, replace(RECORD, models=models)) for name in "ab"]
    assert [(offer.model, offer.budget_bytes) for offer in offers] == [(FIRST, 700), (SECOND, 300)]


def test_a_device_without_the_model_is_shown_with_another_or_with_none() -> None:
    assert offer_for("c", RECORD).model == FIRST
    assert offer_for("c", replace(RECORD, models=())).model == NO_MODEL


def test_a_share_is_never_negative() -> None:
    assert Offer(replace(RECORD, memory_budget_bytes=500), SECOND).budget_bytes == 0


def test_slots_are_bounded() -> None:
    with pytest.raises(ValueError, match="length"):
        read_record(replace(RECORD, models=(SECOND,) * (SLOTS_MAX + 1)).data)


def test_a_model_that_is_still_opening_is_advertised_by_name() -> None:
    config = NodeConfig()
    slot = Slot(Perception(RECORD.origin, 1, config, Random(0)), 0, "b")
    slot.decide(0.0)
    assert (slot.record.opening, slot.record.versions.name) == (True, "b")
