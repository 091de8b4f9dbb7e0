"""One count of relapses sets every exclusion, and good service lowers it."""

from random import Random

import pytest

from coeld.swarm.perception.relapses import GOOD_SERVICE_S, TESTED, Relapses
from coeld.wire.health import NO_RELAPSES, RelapseCause
from tests.harness.seeds import seeds


def test_each_relapse_of_any_kind_lengthens_the_exclusion() -> None:
    relapses, now, lengths = Relapses(), 0.0, []
    for cause in [*RelapseCause] * 2:
        lengths.append(relapses.add(cause, now))
        relapses.tick(now := now + lengths[-1], serves_well=False)
        relapses.tested(True, now)
    assert lengths == [0, 60, 240, 960, 3840, 15360, *[61440] * 4]


def test_each_hour_of_good_service_forgives_one_relapse() -> None:
    relapses, counts = Relapses(), []
    for _ in range(2):
        relapses.add(RelapseCause.SLOW, 0)
    for hour, serves_well in enumerate((False, False, True, True, True)):
        relapses.tick(hour * GOOD_SERVICE_S, serves_well)
        counts.append(relapses.record.count)
    assert (counts, relapses.record) == ([2, 2, 2, 1, 0], NO_RELAPSES)


@pytest.mark.parametrize("seed", seeds(range(200), quick=20))
def test_a_device_returns_only_by_a_test_after_its_exclusion(seed: int) -> None:
    """The oracle knows only the times of the relapses, and of the test that was passed last."""
    rng, relapses, now = Random(seed), Relapses(), 0.0
    needs_test, earliest_s = False, 0.0
    for _ in range(300):
        relapses.tick(now := now + rng.expovariate(1 / 200), serves_well=True)
        assert relapses.record.untested == needs_test, seed
        assert relapses.record.barred == (needs_test and now < earliest_s), seed
        outcome = rng.choice((True, True, False, None))
        if rng.random() < 0.2:
            length_s = relapses.add(cause := rng.choice([*RelapseCause]), now)
            if cause in TESTED and now >= earliest_s:
                needs_test, earliest_s = True, now + length_s
        elif relapses.wants_test(now):
            assert now >= earliest_s, seed
            relapses.tested(outcome, now)
            needs_test = not outcome
            earliest_s = now + relapses.exclusion_s if outcome is False else earliest_s
