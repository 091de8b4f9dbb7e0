"""What a request may lose: shared out over its transfers, never more than its budget."""

import pytest

from coeld.compression.rows import ERROR_MAX, losses_in_step
from coeld.datapath.spent import Quality, Traffic


def test_transfers_that_err_as_they_may_spend_the_budget() -> None:
    quality, rows, layers, hops = Quality(0.02), 10, 17, 2
    quality.begin(rows, 2 * (layers + hops))
    error = quality.error()
    _step, pruning, fusion = losses_in_step(error, 8)
    for _ in range(layers):
        quality.count_sums(error, 2 * rows)
        quality.count_thinned(3, rows * pruning, 1, rows * fusion)
        quality.count_bytes(2, 160)
    for _ in range(hops):
        quality.count_hop(Traffic(1, 1, (error, error)), rows, 160)
    assert quality.kl_estimate == pytest.approx(0.02)
    assert (quality.pruned_pairs, quality.fused_rows) == (3 * layers, layers)
    assert quality.rows_bytes == 2 * (layers + hops)
    assert quality.float32_bytes == 4 * 160 * (layers + hops)


def test_exact_requests_and_those_wholly_here_may_lose_nothing() -> None:
    for quality, transfers in ((Quality(0.0), 60), (Quality(0.02), 0)):
        assert quality.error() == 0
        quality.begin(1, transfers)
        assert quality.error() == 0
    assert losses_in_step(0.0, 8) == (0, 0, 0)


def test_a_large_budget_stays_within_what_a_frame_may_say_and_leaves_some_experts() -> None:
    quality = Quality(100.0)
    quality.begin(1, 2)
    assert quality.error() == ERROR_MAX
    assert max(losses_in_step(ERROR_MAX, 8)[1:]) < 1
