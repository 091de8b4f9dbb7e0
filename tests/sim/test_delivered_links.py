"""Real all-reduces and calls correct the gossiped links, and the layout follows."""

from dataclasses import replace
from itertools import combinations, permutations

import pytest

from coeld.planning.fleet import read_fleet
from coeld.sizing.facts import Pace
from coeld.swarm.delivered_links import RTT_SAMPLES
from coeld.swarm.deployment.fleet import LAN, FleetLink, fleet_of
from coeld.swarm.events import ResourcesSampled, SaveSpeeds
from coeld.wire.ipc.node import LinkTimed
from coeld.wire.workload import DEFAULT_WORKLOAD, WorkloadSummary
from lab.simulation.crowds import ProfiledSpec
from lab.simulation.fleets import WIFI, granite, spec
from lab.simulation.hidden_truth import HOUR_S, Household
from tests.harness.seeds import seeds

CHAT, DOCUMENTS = WorkloadSummary(16, 512), WorkloadSummary(2000, 100)
SLOW = FleetLink(1500, LAN.mb_per_s)


def pis(count, true_link=None, probed=LAN, share=1.3, asks=CHAT, seed=0) -> Household:
    board = ProfiledSpec.of(read_fleet("raspberry-pi-5")[0])
    board = replace(board, budget_bytes=spec(granite(), share).budget_bytes)
    home = Household(seed, [board] * count, granite(), asks)
    home.link = lambda *_: probed
    set_links(home, true_link)
    return home.begin()


def set_links(home: Household, link: FleetLink | None) -> None:
    for pair in combinations(home.devices, 2):
        home.slow_down(pair, link)


def gossiped(home: Household) -> list[FleetLink]:
    fleet = fleet_of(home.demand, home.device(0).node.slots[0].swarm.present)
    return [fleet.link(*pair) for pair in permutations(home.devices, 2)]


def round_trips_us(home: Household) -> list[int]:
    return [link.rtt_us for link in gossiped(home)]


def power_cut(home: Household) -> None:
    for device in home.up():
        home.crash(device, noticed=False)
    home.run(60)
    home.begin()


def test_a_group_with_slow_all_reduces_ends_and_stays_ended_after_a_power_cut() -> None:
    home = pis(4, SLOW)
    assert len(home.layout.holders) == 4
    assert home.use(120) < 18
    assert round_trips_us(home) == pytest.approx([SLOW.rtt_us] * 12, rel=0.3)
    home.use(1380, pause_s=20)
    assert home.use(300) >= 19.5
    assert "are slower in real work than in probes" in home.changes[1][1].event
    home.run(HOUR_S)
    power_cut(home)
    assert min(round_trips_us(home)) > 1000
    assert home.use(60) >= 19.5


def test_links_without_work_look_no_better() -> None:
    home = pis(4, SLOW)
    workers = home.up()[:2]
    for _ in range(RTT_SAMPLES[0]):
        for device, peer in permutations(workers):
            home.feed(device, LinkTimed(peer.id, True, False, 810, 1650))
    home.run(180)
    assert round_trips_us(home) == [SLOW.rtt_us] * 12


def test_only_the_links_of_one_device_are_corrected_if_the_others_are_sound() -> None:
    home = pis(4)
    first, *others = home.devices
    for other in others:
        home.slow_down((first, other), SLOW)
    home.use(120)
    assert [rtt_us > 1000 for rtt_us in round_trips_us(home)] == [
        first in pair for pair in permutations(home.devices, 2)
    ]


@pytest.mark.slow
def test_slow_links_are_tried_at_growing_intervals_and_used_again_once_they_recover() -> None:
    home = pis(4, SLOW)
    began = home.now
    home.use(9 * HOUR_S, pause_s=30)
    trials = [at - began for at, layout in home.changes if "another chance" in layout.event]
    assert trials == pytest.approx([1.2 * HOUR_S, 7.5 * HOUR_S], abs=HOUR_S / 2)
    assert len(home.changes) <= 6
    set_links(home, None)
    home.use(24 * HOUR_S, pause_s=30)
    assert len(home.layout.holders) == 4
    assert max(round_trips_us(home)) < 500


def test_calls_correct_the_round_trip_and_the_bandwidth_of_a_pipeline() -> None:
    true = FleetLink(12_000, 10)
    home = pis(2, true, probed=WIFI, share=0.7, asks=WorkloadSummary(2000, 500))
    home.use(600)
    for link in gossiped(home):
        assert link == pytest.approx(true, rel=0.3)


def test_a_cable_in_place_of_wifi_ends_what_was_learned() -> None:
    home = pis(2, FleetLink(12_000, 30), probed=WIFI, share=0.7)
    home.use(120)
    assert min(round_trips_us(home)) > 9000
    home.link = lambda *_: LAN
    for device in home.up():
        home.measure_links(device)
    home.run(180)
    assert max(round_trips_us(home)) < 500


@pytest.mark.parametrize("seed", seeds(range(10), quick=1, usual=1))
def test_noise_and_short_disturbances_move_nothing(seed: int) -> None:
    home = pis(4, seed=seed)
    for _ in range(3):
        set_links(home, FleetLink(5000, 5))
        home.asks = CHAT._replace(answer_tokens=100)
        assert home.use(1) < 6, "an answer of about 20 s"
        set_links(home, None)
        home.asks = CHAT
        home.run(600)
        home.use(150)
    assert len(home.changes) == 1, f"{seed=}"
    assert max(round_trips_us(home)) < 500, f"{seed=}"


def test_the_waits_beside_a_busy_device_do_not_count_against_its_link() -> None:
    home = pis(2, SLOW, share=0.7)
    busy = replace(home.device(1).spec.resources(), pace=Pace(50, busy=True))
    for _ in range(3):
        home.feed(home.device(1), ResourcesSampled(busy))
    home.use(120)
    assert round_trips_us(home) == [LAN.rtt_us] * 2


def test_the_workload_survives_a_power_cut_but_not_new_hardware() -> None:
    home = pis(2, probed=WIFI, asks=WorkloadSummary(8000, 50))
    home.corrects, saves = False, []
    home.watchers.append(lambda _, device, e: type(e) is SaveSpeeds and saves.append(device.id))
    home.use(1.5 * HOUR_S)
    before = home.device(0).node.slots[0].swarm.workload
    assert before.prompt_tokens > 30 * before.answer_tokens
    assert 0 < saves.count(home.device(0).id) <= 8
    power_cut(home)
    assert (home.layout.workload, len(home.layout.holders)) == (before, 2)

    home.crash(device := home.device(0))
    home.crash(home.device(1))
    home.start(device)
    home.feed(device, ResourcesSampled(replace(device.spec.resources(), hardware="another")))
    home.run(60)
    assert device.node.slots[0].swarm.workload == DEFAULT_WORKLOAD


def test_a_device_that_was_off_takes_the_workload_of_the_others() -> None:
    home = pis(2, probed=WIFI, asks=DOCUMENTS)
    home.corrects = False
    home.use(HOUR_S)
    home.crash(away := home.device(1))
    home.asks = CHAT
    home.use(HOUR_S, pause_s=60)
    present = home.device(0).node.slots[0].swarm.workload
    assert away.saved_speeds.workloads["model"] != present
    home.start(away)
    home.run(120)
    assert home.device(0).node.slots[0].swarm.workload == present
