"""The time left of a prompt follows the recent pace, and savings compare with an exact request."""

import pytest
from msgspec import structs

from coeld.engine.core.request_stats import PrefillPace, RequestStats
from coeld.engine.model.batch import RowCount, Segment, Usage
from coeld.sizing.sections import prefill_work
from coeld.store.store import Store

CHUNK, TOTAL = 128, 8192


@pytest.mark.parametrize("slowdown", [1, 4])
def test_the_estimate_follows_a_change_of_load(tiny_store: Store, slowdown: int) -> None:
    demand = tiny_store.manifest("tiny").demand()
    pace, now_s = PrefillPace(0, 0.0), 0.0
    for position in range(CHUNK, TOTAL // 2 + 1, CHUNK):
        unit_s = 1e-9 * (slowdown if position > TOTAL // 4 else 1)
        now_s += unit_s * prefill_work(demand, position - CHUNK, position)
        estimate_s = pace.remaining_s(demand, position, TOTAL, now_s)
    assert estimate_s == pytest.approx(unit_s * prefill_work(demand, position, TOTAL), rel=0.05)


def test_the_exact_request_is_the_baseline(tiny_store: Store) -> None:
    shape, stats = tiny_store.manifest("tiny").shape, RequestStats()
    for position, count in ((20, 70), (90, 12), (102, 1)):  # 20 are cached; a draft follows
        stats.count_tokens(Segment(0, position, [0] * count, 0), prompt_tokens=100)
    assert stats.exact_pairs(shape) == 0, "the model is dense"
    routed = structs.replace(shape, routing=object(), top_k=4, slices=2, layers=6, dense_layers=1)
    assert stats.exact_pairs(routed) == 80 * 4 * 2

    stats.decode_usage = Usage(sent_bytes=7, values=4)
    stats.prefill_usage = Usage(sent_bytes=500, received_bytes=400, values=800, cuts=1)
    assert stats.exact_bytes(shape) == 907, "nothing was lost, so nothing was saved"
    stats.prefill_usage.kl_sum = 0.1
    assert stats.exact_bytes(shape) == 800 * 13 / 8 + 7
    stats.exact_sums.add(Usage(sent_bytes=150, values=100, cuts=1))
    assert stats.exact_bytes(shape) == 800 * 1.5 + 7
    stats.rows[RowCount.UNSENT_ROWS] = 40 * (2 * shape.layers - 1)
    assert stats.exact_bytes(shape) == 2 * 800 * 1.5 + 7, "half of the rows were not sent"
    stats.prefill_usage.cuts = 0
    assert stats.exact_bytes(shape) == 800 * 4 + 7, "a pipeline sends float32"
