"""Rows of the real model over a slow link: what they lose, and what they weigh."""

import pytest

from lab.engines.row_codecs import TEXT, WAYS, measured, shared_out, undisturbed

pytestmark = [pytest.mark.model, pytest.mark.slow]
BUDGET = 0.02


@pytest.mark.parametrize("way", WAYS)
def test_what_is_lost_is_within_the_budget_and_about_what_was_estimated(real_store, way) -> None:
    (window,) = undisturbed(real_store, TEXT, 1)
    with shared_out(real_store, way) as model:
        found = measured(model, *window, BUDGET)
    share = found.bits / 16
    print(f"{way}: KL {found.kl:.4f}, estimated {found.kl_estimate:.4f}, {share:.1%} of fp16")
    assert 0.4 * found.kl_estimate < found.kl < 1.5 * found.kl_estimate
    assert max(found.kl, found.kl_estimate) <= BUDGET
    assert share <= 0.32
