"""The speed of real passes: what is reported as usual, and what is a sudden slowdown."""

import pytest

from coeld.engine.model import work_speed
from coeld.engine.model.native import structs
from coeld.engine.model.work_speed import SAMPLE_NS, SAMPLES, STALE_S, PassMeter, WorkSpeed
from coeld.host.cpu.contention import RunnableTime
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, FleetDevice
from coeld.wire.layout import alone
from lab.engines.span_devices import A, B, gathered
from lab.simulation.fleets import granite, qwen


class Processor:
    def __init__(self):
        self.now_s, self.times, self.reported = 0.0, RunnableTime(), []
        self.speed = WorkSpeed(lambda: self.now_s, lambda: {"1": self.times})
        self.work(100, samples=30)

    def work(self, mb_per_s, samples=SAMPLES + 1, kind="alone", waiting_ns=0):
        for _ in range(samples):
            self.times = RunnableTime(self.times[0] + SAMPLE_NS, self.times[1] + waiting_ns)
            if found := self.speed.add(kind, mb_per_s * SAMPLE_NS / 1000, SAMPLE_NS):
                self.reported.append(round(found))
        return round(self.speed.factor, 2)


def test_only_a_clear_slowdown_counts_and_it_ends_clearly():
    assert [*map(Processor().work, (60, 30, 60, 75))] == [1, 0.3, 0.6, 1]


def test_a_slowdown_is_either_reported_or_the_factor():
    processor = Processor()
    assert (processor.work(60, samples=100), processor.reported[-1]) == (1, 60)
    assert (processor.work(40, samples=200), processor.reported[-1]) == (1, 40)
    processor.work(10)
    processor.reported.clear()
    assert (processor.work(10, samples=1000), processor.reported) == (0.25, [])


@pytest.mark.parametrize("outlier", [1, 10_000])
def test_one_sample_changes_nothing(outlier):
    processor = Processor()
    assert (processor.work(outlier, samples=1), processor.work(100)) == (1, 1)
    assert {*processor.reported} == {100}


def test_other_work_and_waiting_for_a_cpu_are_no_slowdown():
    assert Processor().work(10, kind="group") == Processor().work(10, waiting_ns=SAMPLE_NS) == 1


def test_a_slowdown_outlasts_a_change_of_layout_and_ends_only_by_a_measurement():
    processor = Processor()
    speed = processor.speed
    assert processor.work(30) == processor.work(5, kind="group") == 0.3
    for measured, factor in (None, 0.3), (0.4, 0.4), (0.9, 1):
        assert not speed.is_stale
        processor.now_s += STALE_S
        assert speed.is_stale
        speed.correct(measured)
        assert round(speed.factor, 2) == factor


@pytest.mark.parametrize("demand", [granite(), qwen()], ids=["granite", "qwen"])
@pytest.mark.parametrize(("rows", "context_tokens"), [(1, 0), (1, 30_000), (512, 0), (512, 30_000)])
def test_a_pass_that_takes_its_predicted_time_shows_the_offered_speed(demand, rows, context_tokens):
    device = FleetDevice(10**12, 10_000, 80_000, cut_us=600)
    model = CostModel(Fleet(demand, {A: device}))
    (stage,) = alone(A, demand.layers, demand.experts)
    busy_ns, short_ns = (sum(model.stage(stage, rows, n)) for n in (context_tokens, 0))
    neurons = demand.layers * demand.used * demand.expert_weights // (3 * demand.hidden)
    args = structs.Pass(
        neuron_rows=rows * neurons, own_shards=1, shards_seen=1, context_ns=busy_ns - short_ns
    )
    timed = PassMeter(demand, range(demand.layers), 1).timed(args, rows, rows == 1, busy_ns, 600)
    offered = device.mb_per_s if rows == 1 else device.row_mb_per_s
    assert 1000 * timed.work / timed.took_ns == pytest.approx(offered, rel=0.02)
    assert (timed.shows_decode, timed.shows_prefill) == (rows == 1, rows > 1)


def test_a_batch_of_answers_and_a_short_prompt_show_no_speed():
    meter = PassMeter(granite(), range(24), 1)
    args = structs.Pass(neuron_rows=10**6, own_shards=1, shards_seen=1)
    batch = meter.timed(args, 4, True, 10**8, 0)
    assert (batch.shows_decode, batch.shows_prefill) == (False, False)
    assert meter.timed(args, 20, False, 10**8, 0) is None


def test_the_ranks_of_a_group_together_count_each_weight_of_a_token_once(device, monkeypatch):
    devices, passes = gathered([device(A), device(B)]), {}

    def add(speed, _kind, work, _took_ns):
        passes.setdefault(speed, []).append(work)
        return 1.0

    monkeypatch.setattr(WorkSpeed, "add", add)
    monkeypatch.setattr(work_speed, "WORK_MIN", 0)
    reported = []
    devices[1].model.runner.on_timed = lambda *speeds: reported.append(speeds)
    devices[0].answer()
    demand = devices[0].model.demand
    layer_bytes = demand.attention_bytes + demand.used * demand.expert_bytes
    first, second = (passes[each.model.runner.speed] for each in devices)
    both_bytes = 2 * demand.trunk_bytes + demand.layers * layer_bytes
    assert first[-1] + second[-1] == pytest.approx(both_bytes, rel=0.01)
    assert reported[-1] == (1, 0)
