"""The auction among simulated devices against the exact optimum, on a few fleets.

`benchmarks/run market` does the same on hundreds; the figures are in docs/benchmarks.md.
"""

from statistics import mean

import pytest

from lab.simulation.market import Prices, measure
from lab.sizes import sized

SEEDS = sized(range(86, 98), range(100))


@pytest.fixture(scope="module")
def fleets() -> dict[int, Prices]:
    return {seed: measure(seed) for seed in SEEDS}


def test_the_outcome_is_close_to_the_optimum(fleets) -> None:
    shares = {seed: prices.share(prices.auction) for seed, prices in fleets.items()}
    assert mean(shares.values()) >= 0.99, shares
    assert min(shares.values()) >= 0.9, shares


def test_the_cheapest_bid_wins_even_if_another_device_opens_the_round(fleets) -> None:
    assert any(each.bids[0] > min(each.bids) for each in fleets.values()), "choose other seeds"
    for seed, prices in fleets.items():
        assert prices.auction == min(prices.bids), f"{seed=}"
