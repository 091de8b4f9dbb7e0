"""When a swarm may go over to a newer version: the rule by itself."""

import dataclasses

from msgspec.structs import replace

from coeld.ids import Lot, ModelHash, NodeId
from coeld.sizing.facts import ModelDemand
from coeld.sizing.lot_sets import lot_set, to_bytes
from coeld.swarm.models.release import all_may_switch
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord, ModelRecord, Release
from coeld.wire.rollout import RolloutPhase, RolloutProgress, Versions

OLD = ModelDemand(ModelHash("0" * 64), "m", layers=3, experts=2, lot_bytes=10, trunk_bytes=100)
NEW = dataclasses.replace(OLD, model=ModelHash("1" * 64), version=2)


def device(number: int, serving: list[Lot], room: int = 3, **versions: object) -> Offer:
    reported = Versions("m", 1, RolloutPhase.SERVING, Release(2, NEW.model), RolloutProgress.READY)
    budget_bytes = OLD.trunk_bytes + room * OLD.lot_bytes
    return Offer(
        DeviceRecord(NodeId(f"{number:016x}"), 1, 1, memory_budget_bytes=budget_bytes),
        ModelRecord(
            OLD.model, reported._replace(**versions), serving=to_bytes(lot_set(serving, 2))
        ),
    )


def in_model(offer: Offer, **fields: object) -> Offer:
    return Offer(offer.device, replace(offer.model, **fields))


def may(*records: Offer) -> bool:
    return all_may_switch(OLD, NEW, records)


HALVES = OLD.lots()[:3], OLD.lots()[3:]


def test_all_go_when_all_have_it_and_room_for_it() -> None:
    assert may(device(1, HALVES[0]), device(2, HALVES[1]))
    assert not may(device(1, HALVES[0]), device(2, HALVES[1], room=2))


def test_who_fetches_is_waited_for_while_the_old_version_is_whole() -> None:
    ready, fetches = (
        device(1, HALVES[0], 6),
        device(2, HALVES[1], progress=RolloutProgress.FETCHING),
    )
    assert not may(ready, fetches)
    assert not may(ready, in_model(fetches, versions=Versions("m", 1)))
    assert may(ready, in_model(fetches, serving=b""))


def test_who_cannot_have_it_and_who_has_another_model_are_not_waited_for() -> None:
    ready = device(1, HALVES[0], 6)
    assert may(ready, device(2, HALVES[1], progress=RolloutProgress.FAILED))
    other = in_model(device(2, []), hash=ModelHash("2" * 64))
    assert may(ready, device(3, HALVES[1]), in_model(other, versions=Versions("other", 1)))


def test_who_has_gone_over_brings_its_room() -> None:
    gone = in_model(device(1, []), hash=NEW.model, versions=Versions("m", 2))
    assert may(gone, device(2, HALVES[1]))


def test_versions_are_ordered_by_number_and_then_by_hash() -> None:
    assert Release(1, NEW.model) < Release(2, OLD.model) < Release(2, NEW.model)
