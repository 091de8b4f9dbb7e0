"""What `engine.threads = 0` chooses, on this machine's CPUs with an imitated topology."""

import os

import pytest

from coeld.engine.serving.bench import threads
from coeld.host.cpu.topology import ThreadPlan
from tests.fakes.cpus import imitate, per_cpu


@pytest.fixture
def two_cpus(monkeypatch):
    """This thread on CPUs 0 and 1 of a quiet machine."""
    before = os.sched_getaffinity(0)
    if not before >= {0, 1}:
        pytest.skip("needs CPUs 0 and 1")
    monkeypatch.setattr(os, "getloadavg", lambda: (0.0, 0.0, 0.0))
    os.sched_setaffinity(0, {0, 1})
    yield
    os.sched_setaffinity(0, before)


@pytest.fixture
def hyperthreads(tmp_path, two_cpus):
    return imitate(tmp_path / "root", per_cpu("topology/thread_siblings_list", ["0-1"] * 2))


def test_a_little_core_is_left_out_without_a_measurement(tmp_path, two_cpus) -> None:
    root = imitate(tmp_path / "root", per_cpu("cpu_capacity", [414, 1024]))
    assert threads.choose_threads(tmp_path, root) == 1
    assert os.sched_getaffinity(0) == {1}
    assert not (tmp_path / "threads.json").exists()


def test_hyperthreads_are_measured_once(tmp_path, hyperthreads, monkeypatch) -> None:
    monkeypatch.setattr(threads, "MEASURE_S", 120.0)  # other tests run beside this one
    chosen = threads.choose_threads(tmp_path / "state", hyperthreads)
    assert (tmp_path / "state/threads.json").exists()
    monkeypatch.delattr(threads, "time_plan_us")
    assert threads.choose_threads(tmp_path / "state", hyperthreads) == chosen


@pytest.mark.parametrize(("load", "timeout_s"), [(2.0, 120.0), (0.0, 0.001)])
def test_without_a_measurement_each_core_gets_one_thread_for_now(
    tmp_path, hyperthreads, monkeypatch, load, timeout_s
) -> None:
    monkeypatch.setattr(os, "getloadavg", lambda: (load, 0.0, 0.0))
    monkeypatch.setattr(threads, "MEASURE_S", timeout_s)
    assert threads.choose_threads(tmp_path, hyperthreads) == 1
    assert not (tmp_path / "threads.json").exists()


@pytest.mark.parametrize(
    ("times_us", "chosen"), [((100, 97, 130), 2), ((100, 60, 59), 10), ((100, 120, 90), 12)]
)
def test_more_threads_must_be_clearly_faster(times_us, chosen) -> None:
    plans = [ThreadPlan(count, frozenset()) for count in (2, 10, 12)]
    assert threads.fastest(dict(zip(plans, times_us, strict=True))).threads == chosen


@pytest.mark.parametrize(("count", "cpus"), [(1, {1}), (2, {0, 1})])
def test_a_set_number_gets_a_little_core_only_if_it_needs_it(tmp_path, two_cpus, count, cpus):
    root = imitate(tmp_path / "root", per_cpu("cpu_capacity", [414, 1024]))
    assert threads.choose_threads(tmp_path, root, threads=count) == count
    assert os.sched_getaffinity(0) == cpus
