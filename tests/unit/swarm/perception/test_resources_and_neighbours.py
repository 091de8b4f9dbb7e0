"""What is worth telling, and whom to listen to."""

from dataclasses import replace
from random import Random

import pytest

from coeld.ids import NodeId
from coeld.sizing.facts import Resources
from coeld.sizing.readings import Readings
from coeld.swarm.events import Connect
from coeld.swarm.perception.neighbours import REDIAL_S, Links, neighbours_of, positions
from coeld.swarm.perception.thresholds import Squeeze, with_resources
from coeld.wire.records import DeviceRecord
from lab.sizes import sized


class Advertiser:
    """What a device says of itself, from measurement to measurement."""

    def __init__(self) -> None:
        self.record = DeviceRecord(NodeId("a" * 16), 1, 1)
        self.squeeze = Squeeze()

    def sample(self, fresh: Resources, now: float) -> bool:
        """Is there news to tell?"""
        before, budget_bytes = self.record, self.squeeze.budget(fresh, now)
        self.record = with_resources(before, fresh, budget_bytes)
        return self.record != before


def pressure(percent: int | None) -> Readings:
    return Readings(memory_pressure_percent=percent)


@pytest.mark.parametrize("seed", range(sized(4, 10)))
def test_noise_of_ten_percent_is_soon_told_no_more(seed: int) -> None:
    rng, advertised = Random(seed), Advertiser()
    samples = [
        Resources(
            int(1e9 * rng.uniform(0.9, 1.1)),
            10**9,
            rng.randrange(40, 55),
            int(4000 * rng.uniform(0.9, 1.1)),
        )
        for _ in range(500)
    ]
    advertisements = [advertised.sample(sample, 0.0) for sample in samples]
    assert advertisements.count(True) <= 3
    speeds = set()
    for sample in samples:
        advertised.sample(sample, 0.0)
        speeds.add(advertised.record.kernel_mb_per_s)
    assert len(speeds) == 1


@pytest.fixture
def advertised() -> Advertiser:
    return Advertiser()


def test_a_halved_budget_a_busy_cpu_and_a_throttled_kernel_are_told(advertised) -> None:
    base = Resources(1000, 1000, 10, 4000)
    assert advertised.sample(base, 0.0)
    assert advertised.sample(Resources(500, 1000, 10, 4000), 0.0)
    assert advertised.sample(Resources(500, 1000, 90, 4000), 0.0)
    assert advertised.sample(Resources(500, 1000, 90, 1500), 0.0)
    assert not advertised.sample(Resources(500, 1000, 90, 1500), 0.0)


def test_a_low_battery_and_arithmetic_that_slows_down_are_told_alone(advertised) -> None:
    base = Resources(1000, 1000, 10, 4000, 40_000)
    assert advertised.sample(base, 0.0)
    assert not advertised.sample(replace(base, row_mb_per_s=44_000), 0.0)
    assert advertised.sample(replace(base, row_mb_per_s=16_000), 0.0)
    speeds = advertised.record.kernel_mb_per_s, advertised.record.row_mb_per_s
    assert speeds == (4000, 16_000)
    assert advertised.sample(replace(base, row_mb_per_s=16_000, sparing=True), 0.0)
    assert advertised.record.sparing


def test_work_for_cuts_is_told_like_speeds(advertised) -> None:
    base = Resources(1000, 1000, 10, 4000, 40_000, cut_us=600)
    assert advertised.sample(base, 0.0)
    assert advertised.record.cut_us == 600
    assert not advertised.sample(replace(base, cut_us=700), 0.0)
    assert advertised.sample(replace(base, cut_us=1500), 0.0)
    assert advertised.record.cut_us == 1500


def test_pressure_takes_half_of_the_budget_in_steps_and_calm_gives_it_back() -> None:
    squeeze, now = Squeeze(), 0.0
    pressed = Resources(1000, 1000, 0, 4000, readings=pressure(30))
    seen = []
    for _ in range(150):  # five minutes of samples every 2 s
        seen.append(squeeze.budget(pressed, now))
        now += 2
    assert seen == sorted(seen, reverse=True)
    assert sorted(set(seen), reverse=True) == [800, 640, 510, 500]
    assert seen.index(640) - seen.index(800) == 15
    uneasy = replace(pressed, readings=pressure(5))
    assert {squeeze.budget(uneasy, now + at) for at in range(0, 600, 2)} == {500}
    back = [squeeze.budget(replace(pressed, readings=pressure(0)), now + at) for at in range(600)]
    assert back == sorted(back)
    assert back[-1] == 1000


def test_a_reading_is_advertised_beyond_its_noise_and_when_it_ends(advertised: Advertiser) -> None:
    seen = []
    for percent in (None, 0, 5, 6, 2, 0, 1, 9, None, 3, 0):
        advertised.sample(Resources(1000, 1000, 0, 4000, readings=pressure(percent)), 0.0)
        seen.append(advertised.record.readings.memory_pressure_percent)
    assert seen == [None, 0, 0, 6, 6, 0, 0, 9, None, 3, 0]


def test_a_shrunken_budget_is_told(advertised) -> None:
    assert advertised.sample(Resources(1000, 1000, 0, 4000), 0.0)
    assert advertised.sample(Resources(1000, 1000, 0, 4000, readings=pressure(50)), 2.0)
    assert advertised.record.memory_budget_bytes == 800


def ids(count: int) -> list[NodeId]:
    return [NodeId(f"{index:016x}") for index in range(count)]


def test_a_small_swarm_is_a_full_mesh() -> None:
    me, *others = ids(9)
    assert neighbours_of(me, others) == set(others)


@pytest.mark.parametrize("count", [10, 11, 50, 400])
def test_in_a_large_swarm_everybody_has_few_neighbours_mutually_and_news_needs_few_hops(
    count: int,
) -> None:
    everyone = ids(count)
    links = {me: neighbours_of(me, [n for n in everyone if n != me]) for me in everyone}
    assert all(3 <= len(chosen) <= 8 for chosen in links.values())
    assert all(me in links[other] for me in everyone for other in links[me])
    reached, fresh, hops = {everyone[0]}, [everyone[0]], 0
    while fresh:
        fresh = sorted({node for link in fresh for node in links[link]} - reached)
        reached |= set(fresh)
        hops += bool(fresh)
    assert reached == set(everyone)
    assert hops <= 5


@pytest.mark.parametrize("seed", range(5))
def test_neighbours_are_the_next_and_the_last_on_every_ring_whoever_came_and_went(
    seed: int,
) -> None:
    rng = Random(seed)
    me, *others = ids(60)
    present = set()
    for _ in range(300):
        node, there = rng.choice(others), rng.random() < 0.7
        (present.add if there else present.discard)(node)
    expected = set()
    for ring in range(4):
        order = sorted([me, *present], key=lambda node: positions(node)[ring])
        at = order.index(me)
        expected |= {order[at - 1], order[(at + 1) % len(order)]}
    assert neighbours_of(me, present) == expected


def test_one_that_joins_changes_few_links() -> None:
    me, *others = ids(100)
    before = neighbours_of(me, others[:-1])
    assert len(before & neighbours_of(me, others)) >= 6


def test_news_of_one_quantity_does_not_carry_the_noise_of_another(advertised) -> None:
    assert advertised.sample(Resources(1_000_000, 10**7, 10, 4000), 0.0)
    assert advertised.sample(Resources(930_000, 10**7, 60, 4300), 0.0)
    assert advertised.record.memory_budget_bytes == 1_000_000
    assert advertised.record.cpu_load_percent == 60


def test_heat_is_told_when_it_has_moved_by_some_degrees(advertised) -> None:
    warm = [Resources(10**6, 10**7, 10, 4000, celsius=degrees) for degrees in (48, 55, 41, 56)]
    assert [advertised.sample(fresh, 0.0) for fresh in warm] == [True, False, False, True]
    assert advertised.record.celsius == 56


def test_a_neighbour_that_is_not_heard_directly_is_connected_to_again() -> None:
    heard, unheard = ids(2)
    links, effects = Links(Random(0)), []
    links.choose({heard, unheard}, {heard: (1, "a", 1884), unheard: (1, "b", 1884)})
    for now in range(round(1.5 * REDIAL_S) + 1):
        links.received_at[heard] = now
        effects += links.review({}, now)
    assert {*effects} == {Connect(unheard, "b", 1884)}
