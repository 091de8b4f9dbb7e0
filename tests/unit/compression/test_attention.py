"""What attention gets of a KL budget, against made-up models whose losses are known."""

import numpy as np
import pytest

from coeld.compression.attention import LENGTH_MARGIN, PAGE_PERCENTS, expert_loss, page_percent
from lab.sizes import sized


@pytest.mark.parametrize("seed", range(sized(5, 20)))
def test_a_threshold_stays_within_what_is_allowed_and_wastes_little(seed: int) -> None:
    rng = np.random.default_rng(seed)
    noise, losses = rng.uniform(0, 0.004), 0.03 * (np.arange(91) / 100) ** rng.uniform(1, 2)
    measured = {percent: noise + losses[percent] for percent in PAGE_PERCENTS}
    for budget, experts in rng.uniform(0, (0.1, 0.02), (20, 2)):
        best = max(np.flatnonzero(noise + experts + LENGTH_MARGIN * losses <= budget), default=0)
        found = page_percent(budget, noise + experts, measured)
        assert found <= best
        assert found >= 0.7 * best or best < PAGE_PERCENTS[1]


def test_the_threshold_grows_steadily_with_the_budget_also_below_the_first_measurement() -> None:
    granite = {10: 0.0068, 30: 0.0121, 90: 0.04}
    found = [page_percent(budget, budget / 2, granite) for budget in np.arange(0, 0.2, 0.002)]
    assert (found[0], found[-1] > 30) == (0, True)
    assert {*np.diff(found)} == {0, 1}


def test_a_lucky_measurement_does_not_hide_the_loss_of_a_smaller_threshold() -> None:
    assert page_percent(0.01, 0, {10: 0.02, 30: 0.001, 90: 0.05}) == 0


def test_experts_take_the_share_of_the_nearest_measured_budgets() -> None:
    kls = {0.01: 0.002, 0.03: 0.018}
    assert [expert_loss(b, kls) for b in (0.005, 0.02, 0.2)] == pytest.approx([0.001, 0.008, 0.12])
    assert expert_loss(0.03, {}) == 0
