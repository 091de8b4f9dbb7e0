"""Which target of an alias is the best, and how it shares the memory with its fallback."""

from dataclasses import replace
from random import Random

import pytest

from coeld.swarm.deployment.fleet import fleet_of
from coeld.swarm.deployment.target_speeds import SpeedPredictor, TargetSpeed, fleet_for
from coeld.swarm.events import StoreListed
from coeld.swarm.models.fallbacks import Fallbacks
from coeld.swarm.models.selection import fit_together, shares, sized, small_devices
from coeld.wire.health import Condition
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord
from lab.simulation.fleets import granite, qwen
from tests.harness.simulated_demand import model

LARGE, SMALL = replace(qwen(), name="large"), replace(granite(), name="small")


def device(number: int, gb: float, disk_mb_per_s: int = 80, **fields) -> DeviceRecord:
    usual = {"data_port": 1, "probed": True, "offload_bytes": 10**11, "kernel_mb_per_s": 10_000}
    sizes = {"memory_budget_bytes": int(gb * 1e9), "offload_mb_per_s": disk_mb_per_s}
    return DeviceRecord(f"{number:016x}", 1, 1, **usual | sizes | fields)


def ranking(records: list[DeviceRecord], installed=(LARGE, SMALL)) -> Fallbacks:
    found, models = Fallbacks(SpeedPredictor), {each.name: sized(each) for each in installed}
    found.step({"house": (LARGE.name, SMALL.name)}, StoreListed((), "house"), models, records, 0)
    return found


@pytest.mark.parametrize(
    ("records", "why_not"),
    [
        ([device(1, 6), device(2, 28)], ""),
        ([device(1, 14, disk_mb_per_s=3000)], ""),
        ([device(1, 14)], "would be read from disk"),
        ([device(1, 6, offload_bytes=0)], "does not fit"),
        ([device(1, 6), device(2, 28, sparing=True)], "would be read from disk"),
        ([device(1, 28, sparing=True)], ""),
        ([device(1, 6), device(2, 28, data_port=0)], "would be read from disk"),
        ([device(1, 6, findings=((f"{2:016x}", Condition.HUNG.value),)), device(2, 28)], "disk"),
    ],
)
def test_the_first_target_needs_half_of_its_speed(records: list, why_not: str) -> None:
    for found in ranking(records), ranking(records[::-1]):
        assert found.ranked("house")[0] == (SMALL if why_not else LARGE).name
        assert why_not in found.why_unusable(LARGE.name)


def test_without_a_usable_target_the_fastest_is_the_best() -> None:
    found = ranking([device(1, 1, disk_mb_per_s=10, requantize_off=True)])
    assert not found.is_usable(SMALL.name)
    assert found.ranked("house") == [SMALL.name, LARGE.name]
    assert ranking([device(1, 6)], [LARGE]).ranked("house") == [LARGE.name, SMALL.name]


@pytest.mark.parametrize("seed", range(5))
def test_the_gossiped_shape_predicts_what_the_manifest_does(seed: int) -> None:
    rng = Random(seed)
    records = [device(at, rng.uniform(3, 12), rng.randint(40, 900)) for at in range(1 + seed % 3)]
    exact = TargetSpeed(fleet_of(LARGE, [*map(Offer, records)])).tokens_per_s
    assert TargetSpeed(fleet_for(sized(LARGE), records)).tokens_per_s == pytest.approx(exact, 0.05)


def test_a_fallback_lies_on_the_small_devices_and_all_models_still_fit() -> None:
    checked = 0
    for rng in map(Random, range(300)):
        models = [sized(model(name, rng.randint(1, 60))) for name in "abc"[: rng.randint(2, 3)]]
        records = [device(at, rng.uniform(0.1, 4)) for at in range(rng.randint(1, 4))]
        if not fit_together(models, [each.memory_budget_bytes for each in records]):
            continue
        split = {
            me.origin: shares(models, sorted(records, key=lambda each: each != me), {"b"})
            for me in records
        }
        assert all(sum(split[each.origin]) <= each.memory_budget_bytes for each in records)
        for at, each in enumerate(models):
            assert sum(sizes[at] for sizes in split.values()) >= each.lots_bytes
        small = small_devices(records)
        if sum(each.memory_budget_bytes - 31e6 for each in small) >= models[1].lots_bytes:
            assert sum(split[each.origin][1] for each in small) >= models[1].lots_bytes
            checked += 1
    assert checked > 30
