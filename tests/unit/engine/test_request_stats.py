"""The time left of a prompt follows the recent pace, and the growing cost of attention."""

import pytest

from coeld.engine.request_stats import PrefillPace
from coeld.store.store import Store

CHUNK, TOTAL = 128, 8192


@pytest.mark.parametrize("slowdown", [1, 4])
def test_the_estimate_follows_a_change_of_load(tiny_store: Store, slowdown: int) -> None:
    demand = tiny_store.manifest("tiny").demand()
    pace, now_s = PrefillPace(0, 0.0), 0.0
    for position in range(CHUNK, TOTAL // 2 + 1, CHUNK):
        unit_s = 1e-9 * (slowdown if position > TOTAL // 4 else 1)
        now_s += unit_s * demand.prefill_work(position - CHUNK, position)
        estimate_s = pace.remaining_s(demand, position, TOTAL, now_s)
    assert estimate_s == pytest.approx(unit_s * demand.prefill_work(position, TOTAL), rel=0.05)
