"""The planner of pruning schedules, against made-up models whose losses are known."""

from itertools import pairwise, product

import numpy as np
import pytest

from coeld.compression.depth import GROWTH, SchedulePlanner


def planned(layers: range, top_k: int, kl_of, texts=(1,)) -> SchedulePlanner:
    planner, trials = SchedulePlanner(layers, top_k), 0
    while (experts := planner.next_trial()) is not None:
        planner.record([kl_of(experts) * factor for factor in texts])
        trials += 1
    assert trials == planner.trials <= 14
    return planner


def losses(sensitivities: np.ndarray, top_k: int, curve):
    return lambda experts: float(sensitivities @ curve(1 - np.array(experts) / top_k))


@pytest.mark.parametrize("seed", range(10))
def test_no_schedule_with_as_few_experts_loses_less(seed: int) -> None:
    sensitivities = np.random.default_rng(seed).lognormal(-3, 1, 5)
    kl_of = losses(sensitivities, 4, lambda share: (GROWTH**share - 1) / (GROWTH - 1))
    found = planned(range(5), 4, kl_of).within(0.03)
    others = (each for each in product(range(5), repeat=5) if sum(each) == sum(found))
    assert sum(found) < 20, f"{seed=}"
    assert kl_of(found) == pytest.approx(min(map(kl_of, others))), f"{seed=}"


@pytest.mark.parametrize("seed", range(20))
def test_budgets_hold_even_if_the_model_is_not_as_assumed(seed: int) -> None:
    rng = np.random.default_rng(seed)
    dense, layers, top_k = rng.integers(3), rng.integers(12, 60), int(rng.choice([2, 4, 8, 10]))
    sensitivities = np.geomspace(0.2, 0.001, layers) * rng.lognormal(0, 0.3, layers)
    steepness = rng.uniform(1.5, 4)
    kl_of = losses(sensitivities, top_k, lambda share: share**steepness)
    planner = planned(range(dense, layers), top_k, kl_of, texts=(0.8, 1.2))
    budgets = 1e-7, 0.01, 0.03, 0.2
    schedules = [*map(planner.within, budgets)]
    assert schedules[0] == (top_k,) * layers != schedules[-1], f"{seed=}"
    assert all(map(float.__le__, map(kl_of, schedules), budgets)), f"{seed=}"
    assert all((np.array(less) >= more).all() for less, more in pairwise(schedules)), f"{seed=}"
    assert schedules[-1][:dense] == (top_k,) * dense, f"{seed=}"


def test_the_text_that_loses_most_decides_what_is_within_a_budget() -> None:
    kl_of = losses(np.geomspace(0.2, 0.001, 23), 8, lambda share: share**2.5)
    mixed = planned(range(23), 8, kl_of, texts=(0.1, 0.5, 1, 0.3, 0.5, 0.4))
    assert mixed.within(0.03) == planned(range(23), 8, kl_of).within(0.03) != (8,) * 23


def test_a_model_that_loses_too_much_at_once_is_not_pruned() -> None:
    assert planned(range(23), 8, lambda _experts: 0.5).within(0.2) == (8,) * 23
