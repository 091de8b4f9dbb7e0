"""The estimate of a link, from made-up samples."""

import math
from itertools import pairwise
from random import Random

import pytest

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
        assert meter.wants_burst(-math.inf, 100.0)
        meter.delivered(1e6, 100.0)
    assert not meter.wants_burst(-math.inf, 1e9)
    assert not meter.wants_burst(101.0, 1e9)
    assert meter.wants_burst(100 + SETTLED_S, 100 + SETTLED_S)


class ProbedLink:
    """Probes a link whenever its meter asks for it. A burst takes half a second."""

    def __init__(self) -> None:
        self.meter, self.now_s, self.worked_at_s = LinkMeter(), 0.0, -math.inf

    def run(self, for_s: float, bytes_per_s: float, works: bool) -> list[float]:
        """Return the times of the bursts."""
        meter, bursts_s, end_s = self.meter, [], self.now_s + for_s
        while (now_s := max(self.now_s, meter.due_s)) < end_s:
            self.worked_at_s = now_s - 1 if works else self.worked_at_s
            meter.connected(0.0003, now_s)
            if meter.wants_burst(self.worked_at_s, now_s):
                bursts_s.append(now_s)
                meter.delivered(bytes_per_s, now_s + 0.5)
        self.now_s = end_s
        return bursts_s

    @property
    def mb_per_s(self) -> int:
        return self.meter.estimate(A).mb_per_s


@pytest.mark.parametrize("sound_s", range(3600, 3720, 10))
def test_a_link_that_falls_to_two_megabits_is_slow_after_75_seconds_of_work(sound_s: int) -> None:
    link = ProbedLink()
    link.run(sound_s, 117e6, works=True)
    link.run(75, 250e3, works=True)
    assert link.mb_per_s == 1


def test_a_disturbance_of_a_few_seconds_does_not_change_the_bandwidth() -> None:
    link = ProbedLink()
    link.run(600, 117e6, works=True)
    for _ in range(100):
        link.run(7, 250e3, works=True)
        assert link.mb_per_s == 117
        link.run(30, 117e6, works=True)


def test_a_slow_link_without_work_is_tried_at_growing_intervals_until_it_recovers() -> None:
    link = ProbedLink()
    link.run(600, 117e6, works=True)
    link.run(75, 250e3, works=True)
    pauses_s = [b - a for a, b in pairwise(link.run(12 * 3600, 250e3, works=False))]
    assert len(pauses_s) > 5
    assert all(later > 1.5 * earlier for earlier, later in pairwise(pauses_s))
    assert link.mb_per_s == 1
    assert len(link.run(72 * 3600, 117e6, works=False)) == 1
    assert link.mb_per_s == 117
