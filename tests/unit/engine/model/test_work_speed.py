"""The speed of real passes: what is reported as usual, and what is a sudden slowdown."""

import pytest

from coeld.engine.model import work_speed
from coeld.engine.model.native import structs
from coeld.engine.model.work_speed import (
    SAMPLE_NS,
    SAMPLES,
    STALE_S,
    Calibrated,
    PassMeter,
    WorkSpeed,
)
from coeld.host.cpu.contention import RunnableTime
from coeld.sizing.facts import CHUNK_TOKENS, SMALL_CHUNKS
from coeld.sizing.sections import PIPELINE_PERCENT
from coeld.swarm.deployment.cost import CostModel
from coeld.swarm.deployment.fleet import Fleet, FleetDevice
from coeld.wire.layout import Block, alone
from lab.engines.span_devices import A, B, C, gathered, routed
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


def neurons_of(demand):
    """Count the neurons of the experts that one token uses."""
    return demand.layers * demand.used * demand.expert_weights // (3 * demand.hidden)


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
    neurons = neurons_of(demand)
    args = structs.Pass(
        neuron_rows=rows * neurons, own_shards=1, shards_seen=1, context_ns=busy_ns - short_ns
    )
    meter = PassMeter(demand, range(demand.layers), 1)
    timed = meter.timed(args, rows, rows == 1, busy_ns, Calibrated(600))
    offered = device.mb_per_s if rows == 1 else device.row_mb_per_s
    assert 1000 * timed.work / timed.took_ns == pytest.approx(offered, rel=0.02)
    assert (timed.shows_decode, timed.shows_prefill) == (rows == 1, rows > 1)


def test_what_the_cost_model_adds_for_a_pipeline_is_not_learned_as_well():
    demand, device = granite(), FleetDevice(10**12, 10_000, 80_000, cut_us=600)
    model, half = CostModel(Fleet(demand, {A: device})), demand.layers // 2
    route = [(Block(A, n, n + half, 0, half * demand.experts),) for n in (0, half)]
    busy_ns = model.prompt_ns(route, A, 128) // 2
    context_ns = sum(model.stage(route[0], 128, 64)) - sum(model.stage(route[0], 128, 0))
    neuron_rows = 128 * neurons_of(demand) // 2
    args = structs.Pass(neuron_rows=neuron_rows, own_shards=1, shards_seen=1, context_ns=context_ns)
    timed = PassMeter(demand, range(half), 1).timed(args, 128, False, busy_ns, Calibrated(600))
    assert 1000 * timed.work / timed.took_ns == pytest.approx(device.row_mb_per_s, rel=0.02)


@pytest.mark.parametrize("rows", SMALL_CHUNKS)
@pytest.mark.parametrize("share", [0.5, 1])
def test_a_pipelines_small_chunk_shows_the_speed_that_predicts_its_time(rows, share):
    """The device has `share` of its calibrated speeds."""
    demand = granite()
    device = FleetDevice(10**12, round(share * 10_000), round(share * 80_000), cut_us=0)
    fleet, half = Fleet(demand, {A: device}), demand.layers // 2
    stage = (Block(A, 0, half, 0, half * demand.experts),)
    small_ns, usual_ns = (
        sum(CostModel(fleet, roofline=False).stage(stage, n)) for n in (rows, CHUNK_TOKENS)
    )
    whole_ns = sum(CostModel(fleet).stage(stage, CHUNK_TOKENS)) * PIPELINE_PERCENT // 100
    neurons = neurons_of(demand) // 2
    args = structs.Pass(own_shards=1, shards_seen=1, neuron_rows=rows * neurons)
    args.reusing_rows = args.neuron_rows - neurons * demand.experts // demand.used
    busy_ns = whole_ns * small_ns // usual_ns
    timed = PassMeter(demand, range(half), 1).timed(args, rows, False, busy_ns, Calibrated(0, 8))
    assert timed.shows_prefill
    assert 1000 * timed.work / timed.took_ns == pytest.approx(device.row_mb_per_s, rel=0.02)


def test_what_the_cost_model_adds_for_sending_is_not_learned_as_well():
    demand, nodes = qwen(), [A, B, C]
    devices = dict.fromkeys(nodes, FleetDevice(10**12, 10_000, cut_us=600))
    work_ns = [CostModel(Fleet(demand, devices)).all_reduce(nodes[:n]).work for n in (2, 3)]
    args = structs.Pass(neuron_rows=neurons_of(demand), own_shards=1, shards_seen=1)
    two, three = (
        PassMeter(demand, range(demand.layers), n).timed(args, 1, True, 10**8, Calibrated(600))
        for n in (2, 3)
    )
    assert two.took_ns - three.took_ns == 2 * demand.layers * (work_ns[1] - work_ns[0]) > 0


@pytest.mark.parametrize("demand", [granite(), qwen()], ids=["granite", "qwen"])
@pytest.mark.parametrize("multiply_adds_per_byte", [1, 4, 10])
def test_a_batch_shows_the_decode_speed_unless_its_arithmetic_could_be_taken_for_slowness(
    demand, multiply_adds_per_byte
):
    """At worst, the time for the arithmetic of further rows adds to that for reading."""
    meter, neurons = PassMeter(demand, range(demand.layers), 1), neurons_of(demand)
    shared_bytes = demand.trunk_bytes + demand.layers * demand.attention_bytes
    shared_weights = demand.trunk_bytes + demand.layers * demand.attention_weights
    shown = {}
    for rows in range(1, 33):
        distinct = (1 - (1 - demand.used / demand.experts) ** rows) * demand.experts
        reusing = round(neurons * (rows - distinct / demand.used))
        read_bytes = shared_bytes + demand.layers * distinct * demand.expert_bytes
        further = (rows - 1) * shared_weights + reusing * 3 * demand.hidden
        busy_ns = round((read_bytes + further / multiply_adds_per_byte) / 10)
        args = structs.Pass(
            neuron_rows=rows * neurons, reusing_rows=reusing, own_shards=1, shards_seen=1
        )
        timed = meter.timed(args, rows, True, busy_ns, Calibrated(0, multiply_adds_per_byte))
        assert not timed.shows_prefill
        if timed.shows_decode:
            shown[rows] = 1000 * timed.work / timed.took_ns
    assert all(8600 < speed < 10_100 for speed in shown.values()), shown
    assert (1 in shown, 32 in shown) == (True, False)
    assert 3 in shown or multiply_adds_per_byte < 10


@pytest.mark.parametrize(
    ("demand", "layers", "rows"), [(granite(), 24, 20), (granite(), 12, 15), (qwen(), 12, 64)]
)
def test_a_short_prompt_shows_no_speed(demand, layers, rows):
    args = structs.Pass(neuron_rows=10**6, own_shards=1, shards_seen=1)
    assert PassMeter(demand, range(layers), 1).timed(args, rows, False, 10**8, Calibrated()) is None


def test_a_batch_of_equal_answers_reads_the_weights_of_one(device, monkeypatch):
    (one,), passes = routed([device(A)]), {}
    monkeypatch.setattr(WorkSpeed, "add", lambda _, kind, work, _ns: passes.update({kind: work}))
    one.model.runner.speed.calibrated = Calibrated(0, 100)
    for count in 1, 3:
        passes.clear()
        requests = [one.submit(prompt=[5]) for _ in range(count)]
        one.until(requests[-1], 3)
        assert len(one.scheduler.active) == count
        demand = one.model.demand
        layer_bytes = demand.attention_bytes + demand.used * demand.expert_bytes
        token_bytes = demand.trunk_bytes + demand.layers * layer_bytes
        assert [*passes.values()][-1] == pytest.approx(token_bytes, rel=0.01)
        one.finish()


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
