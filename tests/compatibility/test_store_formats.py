"""Newer members do not count on a member whose release cannot read a model's store format."""

from coeld.swarm.deployment.target_speeds import SpeedPredictor
from coeld.swarm.models.selection import sized
from coeld.swarm.sim.world import MODEL
from coeld.wire.copying import updated
from coeld.wire.offer import offer_for
from coeld.wire.records import NO_MODEL, DeviceRecord, ModelRecord
from coeld.wire.rollout import Versions

READABLE, TOO_NEW = (updated(sized(MODEL), store_format=number) for number in (9, 10))
OLDER = DeviceRecord("a" * 16, 1, 1, memory_budget_bytes=90_000_000, kernel_mb_per_s=1000)
NEWER = updated(OLDER, origin="b" * 16, store_format_max=10)


def test_nobody_waits_for_a_member_that_will_never_open_the_model() -> None:
    opening = ModelRecord(opening=True, failing=True, versions=Versions(MODEL.name))
    older, newer = (updated(each, models=(opening,)) for each in (OLDER, NEWER))
    assert offer_for(MODEL.name, older, [TOO_NEW]).model == NO_MODEL
    assert offer_for(MODEL.name, older, [READABLE]).model == opening
    assert offer_for(MODEL.name, newer, [TOO_NEW]).model == opening


def test_it_keeps_its_share_of_an_earlier_version_that_it_has_open() -> None:
    serving = ModelRecord(MODEL.model, Versions(MODEL.name, 1))
    assert offer_for(MODEL.name, updated(OLDER, models=(serving,)), [TOO_NEW]).model == serving


def test_its_memory_does_not_make_the_target_of_an_alias_usable() -> None:
    def is_usable(model, *records: DeviceRecord) -> bool:
        return SpeedPredictor()({model.name: model}, records)[model.name].is_usable

    assert is_usable(READABLE, OLDER, NEWER)
    assert not is_usable(TOO_NEW, OLDER, NEWER)
    assert not is_usable(TOO_NEW, OLDER)
