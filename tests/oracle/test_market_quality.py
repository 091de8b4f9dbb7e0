"""The auction's outcome against the best of all regular placements, on a few instances.

`scripts/market` does the same on hundreds; the figures are in docs/benchmarks.md.
"""

from statistics import mean

import market
import pytest

SEEDS = range(12)


@pytest.fixture(scope="module")
def rows() -> list[dict]:
    return [market.measure(seed) for seed in SEEDS]


def test_the_outcome_is_close_to_the_optimum(rows) -> None:
    assert mean(row["auction"] for row in rows) >= 0.97
    assert min(row["auction"] for row in rows) >= 0.85


def test_blocks_of_whole_layers_are_never_faster(rows) -> None:
    assert all(row["auction"] >= row["blocks"] for row in rows)


def test_the_auction_settles_in_few_rounds_whatever_the_order_of_messages(rows) -> None:
    assert max(row["rounds"] for row in rows) <= 12
    for seed in SEEDS[:3]:
        facts = market.instance(seed)
        outcomes = [market.auction(facts, order)[0] for order in range(3)]
        assert outcomes[0] == outcomes[1] == outcomes[2]
