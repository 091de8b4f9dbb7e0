"""Devices offer what their passes deliver, and the layout and the forwarding follow."""

import asyncio
import re
from dataclasses import replace
from random import Random

import pytest

from coeld.agent.forwarding.choice import RequestOutline, by_finish, candidates
from coeld.agent.forwarding.protocol import MemberLoad
from coeld.agent.speeds_file import SpeedsFile
from coeld.host.sensors import Sensors, Speeds
from coeld.sizing.facts import Pace
from coeld.swarm.auction_status import describe_auction
from coeld.swarm.delivered import SAMPLES_MIN, TRIAL_WAITS_S
from coeld.swarm.deployment.fleet import LAN
from coeld.swarm.events import ResourcesSampled
from coeld.swarm.summary import route_of
from coeld.ui.render.auction import auction_text
from coeld.wire.layout import ranks, shares
from lab.daemons.pi_sensors import PiSensors
from lab.simulation.crowds import CONFIG, ProfiledSpec
from lab.simulation.fleets import WIFI, granite, settle, spec, world_of
from lab.waiting import until
from tests.harness.seeds import seeds

DECODE, PREFILL = 11_400, 90_000
OUTLINE = RequestOutline(16, 256)


class Household:
    """One user asks the first device again and again."""

    def __init__(self, count, share, link=LAN, seed=0):
        budget_bytes = spec(granite(), share).budget_bytes
        specs = [ProfiledSpec(budget_bytes, DECODE, 800, row_mb_per_s=PREFILL)] * count
        self.world = world_of(seed, granite(), specs, link, config=replace(CONFIG, spans=False))
        self.world.start_all()
        self.world.run(300)
        settle(self.world)
        self.world.watchers.clear()
        self.devices = self.world.up()
        self.first_generation = self.layout.generation

    @property
    def layout(self):
        return self.devices[0].table.layout

    @property
    def new_layouts(self):
        return self.layout.generation - self.first_generation

    def workers(self):
        entry = self.devices[0]
        speeds = candidates(entry.node.slots[0].swarm, self.layout, entry.table.absent, ())
        node = by_finish(entry.id, speeds, dict.fromkeys(speeds, MemberLoad()), OUTLINE)[0]
        route = route_of(self.world.devices[node].node.slots[0].swarm, self.layout, ())
        return [self.world.devices[each] for stage in route for each in ranks(stage)]

    def use(self, for_s, noise=0.0, answer_s=10, step_s=1):
        """Return the devices that computed each answer."""
        answers = []
        for _ in range(for_s // answer_s):
            answers.append(workers := self.workers())
            for _ in range(answer_s // step_s):
                for device in workers:
                    self.world.work(device, noise)
                self.world.run(step_s)
        return answers

    def lots(self, device):
        return shares(self.layout.primary, granite().experts).get(device.id, 0).bit_count()


def offer(device):
    me = device.node.perception.me
    return me.pace.of(me.kernel_mb_per_s), me.pace.of(me.row_mb_per_s)


@pytest.mark.parametrize("speed", [0.5, 1.3])
def test_passes_correct_both_speeds_and_idle_devices_look_no_better(speed):
    house = Household(3, 1.3, WIFI)
    house.devices[0].true_speed = speed
    house.use(30)
    assert {offer(each) for each in house.devices} == {(speed * DECODE, speed * PREFILL)}
    house.world.run(86_400)
    assert {offer(each) for each in house.devices} == {(speed * DECODE, speed * PREFILL)}
    assert not house.new_layouts


def test_requests_leave_a_slow_replica_and_return_when_it_has_recovered():
    house = Household(4, 1.3, WIFI)
    slow = house.devices[0]
    slow.true_speed = 1 / 1.9
    house.use(600)
    assert [slow] not in house.use(1800, answer_s=60, step_s=5)
    slow.true_speed = 1
    assert house.use(2400, answer_s=60, step_s=5)[-1] == [slow]
    assert offer(slow) == (DECODE, PREFILL)


@pytest.mark.parametrize(("speed", "keeps_its_work"), [(1, True), (0.7, False)])
def test_a_trial_tells_a_brief_disturbance_from_a_partial_recovery(speed, keeps_its_work):
    house = Household(2, 1.3, WIFI)
    slow = house.devices[0]
    slow.true_speed = 0.5
    assert any([slow] not in house.use(10) for _ in range(60))
    house.use(30)
    slow.true_speed = 0.7
    assert any([slow] in house.use(10) for _ in range(60))
    house.use(20)
    slow.true_speed = speed
    assert (house.use(300)[-1] == [slow]) == keeps_its_work
    assert offer(slow) == (round(speed * DECODE), round(speed * PREFILL))


def test_a_slow_device_is_tried_at_growing_intervals_and_soon_after_a_restart():
    house = Household(2, 1.3, WIFI)
    slow = house.devices[0]
    slow.true_speed = 0.5
    house.use(300)
    used = [[slow] == each for each in house.use(9 * 3600, answer_s=300, step_s=30)]
    tried_s = [300 * at for at in range(1, len(used)) if used[at] and not used[at - 1]]
    assert tried_s[-2:] == pytest.approx([3600, 7 * 3600], abs=1800)
    assert sum(used) <= 6
    house.world.crash(slow)
    house.world.start(slow)
    house.world.run(200)
    assert offer(slow)[0] == DECODE / 2
    assert [slow] in house.use(round(3 * TRIAL_WAITS_S[0]))


def test_a_slow_rank_gets_a_smaller_share_and_the_round_names_it():
    house = Household(2, 0.8)
    quick, slow = house.devices
    slow.true_speed = 0.4
    house.use(100, noise=0.1, step_s=2)
    assert quick.table.works[slow.id] < 0.5 * quick.table.works[quick.id]
    house.use(400, noise=0.1, step_s=2)
    assert house.new_layouts == 1
    assert house.lots(slow) < 0.7 * house.lots(quick)
    assert house.layout.event.startswith(f"{slow.id[:4]} decodes at ")
    slot = quick.node.view.slots[0]
    said = " ".join(auction_text(describe_auction(slot.placement, slot.swarm, 0)).split())
    assert re.search(rf"speed, {slow.id[:4]} has delivered (3|4)\d % in decode and ", said)
    slow.true_speed = 1
    house.use(900, noise=0.1, step_s=2)
    assert (house.new_layouts, house.lots(slow)) == (2, house.lots(quick))


@pytest.mark.parametrize("seed", seeds(range(9), quick=1))
def test_noise_and_disturbances_of_a_minute_move_nothing(seed):
    house, rng = Household(3, 0.6, seed=seed), Random(seed)
    for _ in range(3):
        house.use(200, noise=0.4, answer_s=60)
        (disturbed := rng.choice(house.devices)).true_speed = 0.55
        house.use(60, noise=0.4, answer_s=60)
        disturbed.true_speed = 1
        house.world.run(rng.choice((0, 1200)))
    assert not house.new_layouts


def test_a_slowdown_that_the_pace_has_is_not_learned_as_well():
    house = Household(1, 1.3)
    (device,) = house.devices
    house.use(30)
    device.true_speed = 0.6
    for _ in range(300):
        house.world.feed(device, ResourcesSampled(replace(device.spec.resources(), pace=Pace(60))))
        house.use(2, answer_s=2)
    assert offer(device) == (0.6 * DECODE, 0.6 * PREFILL)


@pytest.mark.parametrize(("celsius", "under_voltage", "percent"), [(85, False, 60), (55, True, 50)])
def test_a_throttled_pi_is_treated_as_its_pace_would_be(tmp_path, celsius, under_voltage, percent):
    PiSensors(tmp_path).set(celsius, under_voltage)
    sensed = Sensors(0, 0, tmp_path, tmp_path).sample(Speeds(DECODE, PREFILL))
    assert (sensed.kernel_mb_per_s, sensed.pace) == (DECODE, Pace(percent))
    house = Household(2, 0.8)
    cool, hot = house.devices
    sample = ResourcesSampled(replace(hot.spec.resources(), pace=sensed.pace))
    for _ in range(2):
        house.world.feed(hot, sample)
        house.world.run(2)
    assert cool.table.works == {hot.id: DECODE * percent // 100}


def test_learned_speeds_outlast_a_power_cut_but_not_the_hardware(tmp_path):
    house = Household(1, 1.3)
    world, (device,) = house.world, house.devices

    def run_on(hardware):
        world.feed(device, ResourcesSampled(replace(device.spec.resources(), hardware=hardware)))

    async def write():
        (file := SpeedsFile(tmp_path, device.id)).save(device.saved_speeds)
        writing = asyncio.create_task(file.run())
        await asyncio.to_thread(until, lambda: file.read().models)
        writing.cancel()

    run_on("four threads")
    device.true_speed = 0.5
    house.use(SAMPLES_MIN)
    asyncio.run(write())
    world.crash(device)
    device.saved_speeds = SpeedsFile(tmp_path, device.id).read()
    world.start(device)
    world.run(1)
    run_on("four threads")
    assert offer(device) == (DECODE / 2, PREFILL / 2)
    run_on("two threads")
    assert (offer(device), device.saved_speeds.models) == ((DECODE, PREFILL), {})
