"""Which links are told of, and when again."""

from collections.abc import Collection
from random import Random

import pytest
from msgspec.structs import replace

from coeld.ids import NodeId
from coeld.swarm.perception.thresholds import RTT_US_MIN, STEP, with_links
from coeld.wire.records import LINKS_MAX, MB_PER_S_MAX, RTT_US_MAX, DeviceRecord, MeasuredLink

A, B = NodeId("a" * 16), NodeId("b" * 16)


class LinkNews:
    """What a device says of its links, from measurement to measurement."""

    def __init__(self, rtt_us: int, mb_per_s: int) -> None:
        self.record, self.assumed = DeviceRecord(NodeId("f" * 16), 1, 1), (rtt_us, mb_per_s)

    def measured(self, links: Collection[MeasuredLink], present: Collection[NodeId]) -> bool:
        """Is there news to tell?"""
        before = self.record
        self.record = with_links(before, links, present, self.assumed)
        return self.record != before


def link(rtt_us: int, mb_per_s: int = 0, node: NodeId = A) -> MeasuredLink:
    return MeasuredLink(node, rtt_us, 2 * rtt_us, mb_per_s)


@pytest.fixture
def news() -> LinkNews:
    return LinkNews(300, 110)


def test_a_link_like_the_one_that_is_assumed_is_never_told(news) -> None:
    news.record = replace(news.record, probed=True)
    assert not news.measured([link(300), link(420, 90, B)], [A, B])
    assert news.record.links == ()


def test_that_all_links_have_been_measured_is_told_once() -> None:
    me, news = NodeId("e" * 16), LinkNews(300, 110)
    assert not news.measured([link(300)], [A, B, me])
    assert not news.record.probed
    assert news.measured([link(300), link(420, 90, B)], [A, B, me])
    assert news.record.probed
    assert news.record.links == ()
    late = NodeId("f" * 16)
    assert not news.measured([link(300), link(420, 90, B)], [A, B, me, late])
    assert news.record.probed, "who comes later measures its own"
    alone = LinkNews(300, 110)
    assert not alone.measured([], [me])
    assert not alone.record.probed


def test_a_link_that_gets_twenty_times_worse_is_told_and_told_again_when_it_recovers(news) -> None:
    assert news.measured([link(6000, 5)], [A])
    (reported,) = news.record.links
    assert 6000 / STEP < reported.rtt_us < 6000 * STEP
    assert 5 / STEP < reported.mb_per_s < 5 * STEP
    assert reported.rtt_p99_us >= reported.rtt_us
    assert news.measured([link(300, 110)], [A])
    assert 200 < news.record.links[0].rtt_us < 450


@pytest.mark.parametrize("seed", range(20))
def test_noise_of_ten_percent_is_told_once(seed: int) -> None:
    rng = Random(seed)
    rtt_us, mb_per_s = rng.choice([80, 2000, 7000, 40_000]), rng.choice([2, 12, 30, 400])
    news = LinkNews(300, 110)
    advertisements = 0
    for _ in range(500):
        noisy_us = int(rtt_us * rng.uniform(0.9, 1.1))
        noisy_mb_per_s = max(1, round(mb_per_s * rng.uniform(0.9, 1.1)))
        advertisements += news.measured([link(noisy_us, noisy_mb_per_s)], [A])
    assert advertisements <= 1, f"seed={seed}"


def test_a_slower_99th_percentile_alone_is_no_news(news) -> None:
    assert news.measured([MeasuredLink(A, 6000, 7000, 110)], [A])
    assert not news.measured([MeasuredLink(A, 6000, 70_000, 110)], [A])


def test_very_short_round_trips_are_all_alike(news) -> None:
    assert not news.measured([link(60)], [A])
    assert news.measured([link(2000)], [A])
    assert news.measured([link(RTT_US_MIN)], [A])
    assert not news.measured([link(5)], [A])


def test_a_link_stays_told_while_its_other_end_is_there_and_no_longer(news) -> None:
    assert news.measured([link(6000), link(9000, node=B)], [A, B])
    assert [reported.node for reported in news.record.links] == [A, B]
    assert not news.measured([], [A, B])
    assert news.measured([link(6000)], [A])
    assert [reported.node for reported in news.record.links] == [A]
    assert not news.measured([link(9000, node=B)], [A]), "nobody knows it"


def test_what_is_told_fits_a_record_whatever_is_measured() -> None:
    nodes = [NodeId(f"{i:016x}") for i in range(LINKS_MAX + 10)]
    news = LinkNews(300, 110)
    assert news.measured([MeasuredLink(node, 10**12, 10**15, 10**9) for node in nodes], nodes)
    assert len(news.record.links) == LINKS_MAX
    for reported in news.record.links:
        assert reported.rtt_us <= reported.rtt_p99_us <= RTT_US_MAX
        assert reported.mb_per_s <= MB_PER_S_MAX
