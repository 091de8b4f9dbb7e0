"""The speed of real work, against the best that was seen."""

import pytest

from coeld.engine.model.work_speed import SAMPLE_NS, SAMPLES, STALE_S, WorkSpeed
from coeld.host.cpu.contention import RunnableTime
from lab.engines.span_devices import A, B, gathered


class Processor:
    def __init__(self):
        self.now_s, self.times = 0.0, RunnableTime()
        self.speed = WorkSpeed(lambda: self.now_s, lambda: {"1": self.times})
        self.work(100)

    def work(self, neurons, samples=SAMPLES, kind="alone", waiting_ns=0):
        for _ in range(2 * samples):
            self.times = RunnableTime(self.times[0] + SAMPLE_NS, self.times[1] + waiting_ns)
            self.speed.add(kind, neurons, SAMPLE_NS)
        return round(self.speed.factor, 2)


def test_only_a_clear_slowdown_counts_and_it_ends_clearly():
    assert [*map(Processor().work, (60, 30, 60, 75))] == [1, 0.3, 0.6, 1]


@pytest.mark.parametrize("outlier", [1, 10_000])
def test_one_sample_changes_nothing(outlier):
    processor = Processor()
    assert (processor.work(outlier, samples=1), processor.work(100)) == (1, 1)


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


def test_every_rank_times_its_decode(device, monkeypatch):
    devices, passes = gathered([device(A), device(B)]), []
    monkeypatch.setattr(WorkSpeed, "add", lambda *arguments: passes.append(arguments))
    devices[0].answer()
    assert {each[0] for each in passes} == {each.model.runner.speed for each in devices}
    assert all(neurons and took_ns for *_, neurons, took_ns in passes)
