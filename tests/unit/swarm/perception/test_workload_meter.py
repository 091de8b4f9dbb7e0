"""The workload's totals against a slow count, and the summary's pace."""

from math import log
from random import Random
from statistics import stdev

import pytest

from coeld.swarm.events import Answered
from coeld.swarm.perception.workload import HALF_LIFE_PERIODS, NEVER, WorkloadMeter
from coeld.swarm.snapshot import Swarm
from coeld.wire.offer import Offer
from coeld.wire.records import DeviceRecord, ModelRecord
from coeld.wire.workload import DEFAULT_WORKLOAD, PeriodTotals
from lab.simulation.fleets import granite
from lab.sizes import sized


def swarm_with(*periods: PeriodTotals) -> Swarm:
    models = (ModelRecord(granite().model, period=period) for period in (None, *periods))
    offers = (Offer(DeviceRecord(f"{n:016x}", 1, 1), model) for n, model in enumerate(models))
    return Swarm(granite(), tuple(offers))


@pytest.mark.parametrize("seed", range(sized(10, 30)))
def test_a_period_counts_each_busy_second_once(seed: int) -> None:
    rng, meter = Random(seed), WorkloadMeter()
    spans = [(end - rng.randint(1, 60), end) for end in sorted(rng.choices(range(300), k=12))]
    for begin, end in spans:
        meter.count(Answered(10, 20, end - begin), end)
    seconds = [second for span in spans for second in range(*span)]
    expected = PeriodTotals(12, 120, 240, 1000 * len(seconds), 1000 * len({*seconds}))
    meter.end_period(swarm_with(), 300)
    assert meter.period == expected, f"{seed=}"


def test_the_summary_goes_halfway_in_its_half_life_and_rests_without_answers() -> None:
    meter = WorkloadMeter()
    for _ in range(HALF_LIFE_PERIODS):
        meter.end_period(swarm_with(PeriodTotals(16, 16 * 65_536, 16 * 8, 16_000, 1000)), 0)
    summary = meter.summary
    for found, halfway in zip(summary, (8192, 64, 4), strict=True):
        assert halfway / 1.6 < found < halfway * 1.6
    meter.end_period(swarm_with(), 0)
    assert (meter.summary, meter.period, meter.due) == (summary, None, NEVER)


def test_demand_like_the_default_leaves_the_summary_as_it_is() -> None:
    meter = WorkloadMeter()
    for _ in range(50):
        meter.end_period(swarm_with(PeriodTotals(1, 1200, 450, 9000, 9000)), 0)
        assert meter.summary == DEFAULT_WORKLOAD


@pytest.mark.parametrize("seed", range(sized(3, 10)))
def test_a_steady_mix_of_very_different_requests_is_averaged_for_longer(seed: int) -> None:
    rng, meter, kept = Random(seed), WorkloadMeter(), 0.5 ** (1 / HALF_LIFE_PERIODS)
    found, plain = [], [log(DEFAULT_WORKLOAD.prompt_tokens)]
    for tokens in rng.choices([100, 10_000], k=1000):
        meter.end_period(swarm_with(PeriodTotals(1, tokens, 500, 1, 1)), 0)
        found.append(log(meter.summary.prompt_tokens))
        plain.append(kept * plain[-1] + (1 - kept) * log(tokens))
    assert stdev(found) < 0.7 * stdev(plain), f"{seed=}"
