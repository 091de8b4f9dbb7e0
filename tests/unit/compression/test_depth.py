"""The planner of pruning schedules, against made-up models whose losses are known."""

from itertools import pairwise, product

import numpy as np
import pytest

from coeld.compression.depth import GROWTH, Levels, SchedulePlanner, Way
from coeld.compression.rows import ROUNDING_MAX
from lab.sizes import sized


def planned(layers: range, top_k: int, kl_of, texts=(1,), ways=(Way.EXPERTS,)) -> SchedulePlanner:
    allowed = {way: layers if way in ways else () for way in Way}
    planner, trials = SchedulePlanner(layers.stop, top_k, allowed), 0
    while (levels := planner.next_trial()) is not None:
        planner.record([kl_of(levels) * factor for factor in texts])
        trials += 1
    assert trials == planner.trials <= 10 + 4 * len(ways)
    return planner


def losses(sensitivities: np.ndarray, top_k: int, curve, factors=(1, 1, 1, 1)):
    def kl_of(levels: Levels) -> float:
        tables = top_k - np.array(levels.experts), *map(np.array, levels[1:])
        ways = zip(tables, (top_k, 100, 100, ROUNDING_MAX), factors, strict=True)
        return float(sum(f * sensitivities @ curve(t / most) for t, most, f in ways if len(t)))

    return kl_of


@pytest.mark.parametrize("seed", range(sized(3, 10)))
def test_no_schedule_with_as_few_experts_loses_less(seed: int) -> None:
    sensitivities = np.random.default_rng(seed).lognormal(-3, 1, 5)
    kl_of = losses(sensitivities, 4, lambda share: (GROWTH**share - 1) / (GROWTH - 1))
    found = planned(range(5), 4, kl_of).within(0.03)
    others = (Levels(e) for e in product(range(5), repeat=5) if sum(e) == sum(found.experts))
    assert sum(found.experts) < 20, f"{seed=}"
    assert kl_of(found) == pytest.approx(min(map(kl_of, others))), f"{seed=}"


@pytest.mark.parametrize("seed", range(sized(6, 20)))
def test_budgets_hold_even_if_the_model_is_not_as_assumed(seed: int) -> None:
    rng = np.random.default_rng(seed)
    dense, layers, top_k = rng.integers(3), rng.integers(12, 60), int(rng.choice([2, 4, 8, 10]))
    sensitivities = np.geomspace(0.2, 0.001, layers) * rng.lognormal(0, 0.3, layers)
    steepness = rng.uniform(1.5, 4)
    kl_of = losses(sensitivities, top_k, lambda share: share**steepness)
    planner = planned(range(dense, layers), top_k, kl_of, texts=(0.8, 1.2), ways=[*Way])
    budgets = 1e-7, 0.01, 0.03, 0.2
    schedules = [*map(planner.within, budgets)]
    kls = [*map(kl_of, schedules)]
    assert kls[0] == 0 < kls[-1], f"{seed=}"
    assert all(map(float.__le__, kls, budgets)), f"{seed=}"
    assert all(less <= more for less, more in pairwise(kls)), f"{seed=}"
    assert schedules[-1].experts[:dense] == (top_k,) * dense, f"{seed=}"
    assert not any(schedules[-1].mixer_percents[:dense]), f"{seed=}"
    only_experts = planned(range(dense, layers), top_k, kl_of, texts=(0.8, 1.2))
    experts = [np.array(only_experts.within(budget).experts) for budget in budgets]
    assert all((less >= more).all() for less, more in pairwise(experts)), f"{seed=}"


@pytest.mark.parametrize("way", [Way.MIXER_ROWS, Way.EXPERT_ROWS, Way.ROUNDING])
def test_the_budget_goes_to_the_ways_and_layers_that_lose_least(way: Way) -> None:
    def found(factor: float) -> Levels:
        factors = [factor if each is way else 1 for each in Way]
        kl_of = losses(np.geomspace(0.2, 0.001, 23), 8, np.square, factors)
        return planned(range(23), 8, kl_of, ways=[*Way]).within(0.03)

    cheap, costly = found(1)[way], found(10)[way]
    assert sum(cheap) > 1.5 * sum(costly)
    assert cheap[-1] > 4 * cheap[0]


def test_the_text_that_loses_most_decides_what_is_within_a_budget() -> None:
    kl_of = losses(np.geomspace(0.2, 0.001, 23), 8, lambda share: share**2.5)
    mixed = planned(range(23), 8, kl_of, texts=(0.1, 0.5, 1, 0.3, 0.5, 0.4))
    assert kl_of(mixed.within(0.03)) == pytest.approx(0.03, rel=0.1)


def test_a_model_that_loses_too_much_at_once_is_not_pruned() -> None:
    found = planned(range(23), 8, lambda _levels: 0.5, ways=[*Way]).within(0.2)
    assert found == Levels((8,) * 23, rounding=(0,) * 23)
