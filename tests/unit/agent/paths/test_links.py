"""The estimate of a link, from made-up samples."""

import math
from random import Random

from coeld.agent.paths.links import KEPT, RECENT, SETTLED_S, SURE, UNSETTLED_S, LinkMeter
from coeld.ids import NodeId

A = NodeId("a" * 16)


def rtt_us_after(meter: LinkMeter, rtt_s: float, probes: int = RECENT) -> int:
    for _ in range(probes):
        meter.connected(rtt_s, 0.0)
    return meter.estimate(A).rtt_us


def test_the_estimate_has_the_lower_quartile_and_the_99th_percentile() -> None:
    meter = LinkMeter()
    for count in range(1, SURE + 1):
        meter.connected(0.0005, 0.0)
        assert meter.known == (count >= SURE)
    late = set(Random(1).sample(range(KEPT - RECENT), 3))
    for number in range(KEPT):
        meter.connected(0.004 if number in late else 0.0005, 0.0)
    assert meter.estimate(A) == (A, 500, 4000, 0)


def test_only_a_lasting_delay_changes_the_estimate() -> None:
    meter = LinkMeter()
    assert rtt_us_after(meter, 0.0005) == 500
    for _ in range(20):
        assert rtt_us_after(meter, 0.01, 1) == 500
        assert rtt_us_after(meter, 0.0005, 1) == 500
    assert rtt_us_after(meter, 0.01, RECENT) == 10_000
    assert rtt_us_after(meter, 0.0005, RECENT // 3) == 500


def test_bandwidth_is_the_highest_recent_rate() -> None:
    meter = LinkMeter()
    meter.connected(0.001, 0.0)
    for rate in (100e6, 101e6, 3e6, 102e6, 0.0):
        meter.delivered(rate, 0.0)
    assert meter.estimate(A).mb_per_s == 102


def test_a_link_is_probed_at_once_then_often_then_rarely_until_it_changes() -> None:
    meter, pauses_s = LinkMeter(), []
    for rtt_s in [0.001] * RECENT + [0.01]:
        meter.connected(rtt_s, 100.0)
        pauses_s.append(meter.due_s - 100)
    assert pauses_s == [0] * (SURE - 1) + [UNSETTLED_S] * (RECENT - SURE) + [SETTLED_S, UNSETTLED_S]


def test_after_the_first_bursts_only_a_working_device_sends_more() -> None:
    meter = LinkMeter()
    for _ in range(SURE):
        assert meter.wants_burst(-math.inf)
        meter.delivered(1e6, 100.0)
    assert not meter.wants_burst(-math.inf)
    assert not meter.wants_burst(101.0)
    assert meter.wants_burst(100 + SETTLED_S)
