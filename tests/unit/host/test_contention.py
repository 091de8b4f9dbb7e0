"""The processor's share, from a /proc that is written here, and from the real one."""

import os
import shutil
import subprocess

import pytest

from coeld.host.cpu.contention import ContentionSensor, RunnableTime, runnable_between, thread_times
from coeld.host.sensors import Sensors, Speeds
from lab.waiting import until
from tests.fakes.cpus import imitate

ENGINE, JOB = 5_000_001, 5_000_002


class Board:
    def __init__(self, root, cpus=4, threads=4, parent=ENGINE):
        """`parent` is the process that has started the job."""
        self.root, self.cpus, self.threads, self.parent = root, cpus, threads, parent
        self.sensor, self.sums = ContentionSensor(root), [0.0] * 7
        self.sample()

    def sample(self, others=0.0, nice=0.0, engine=0.0, job=0.0, waiting=0.0, kernel=0.0):
        """Let two seconds pass, with these loads in cores."""
        idle = self.cpus - others - nice - engine - job - kernel
        loads = others, nice, engine, job, waiting, kernel, idle
        self.sums = [old + 200 * new for old, new in zip(self.sums, loads, strict=True)]
        others, nice, engine, job, waiting, kernel, idle = map(round, self.sums)
        files = {
            "stat": f"cpu0 {others + job} {nice + engine} {kernel} {idle} 0 0 0 0\ncpu10 {idle} 0",
            f"{ENGINE}/stat": f"{ENGINE} (a) b) R {os.getpid()} {'0 ' * 9}{engine} 0 0 0",
            f"{JOB}/stat": f"{JOB} (job) R {self.parent} {'0 ' * 9}0 0 {job} 0",
            f"{ENGINE}/task/{ENGINE}/schedstat": f"{engine * 10**7} {waiting * 10**7} 1",
        }
        imitate(self.root / "proc", files)
        return round(self.sensor.share(ENGINE, range(self.cpus), self.threads), 2)


@pytest.mark.parametrize(
    ("loads", "share"),
    [
        ({}, 1),
        ({"others": 1}, 0.8),
        ({"others": 4}, 0.5),
        ({"nice": 4}, 0.5),
        ({"kernel": 2, "engine": 2, "waiting": 2}, 1),
        ({"nice": 2, "engine": 2, "waiting": 2}, 0.5),
        ({"engine": 4, "waiting": 4}, 1),
        ({"engine": 2, "job": 2, "waiting": 2}, 1),
        ({"engine": 0.5}, 1),
    ],
)
def test_only_other_programs_lower_the_share(tmp_path, loads, share):
    assert Board(tmp_path).sample(**loads) == share


def test_a_job_counts_as_another_program_unless_it_descends_from_the_daemon(tmp_path):
    imitate(tmp_path, {"proc/5000003/stat": f"5000003 (sh) S {ENGINE} {'0 ' * 13}"})
    parents = os.getpid(), ENGINE, 5_000_003, 5_000_004
    assert [Board(tmp_path, parent=each).sample(job=4) for each in parents] == [1, 1, 1, 0.5]


def test_a_later_process_with_the_id_of_a_worker_is_another_program(tmp_path):
    board = Board(tmp_path)
    shutil.rmtree(tmp_path / f"proc/{JOB}")
    board.sensor.share(ENGINE, range(4), 4)
    board.parent = 5_000_004
    assert board.sample(job=4) == 0.5


def test_processes_are_listed_only_after_one_was_created(tmp_path, monkeypatch):
    sensor, scandir, listed = ContentionSensor(tmp_path), os.scandir, []
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    scans = []
    for forks in 700, 700, 701, 701:
        imitate(tmp_path / "proc", {"stat": f"cpu0 0 0 0 0 0 0 0 0\nprocesses {forks}"})
        sensor.share(ENGINE, [0], 1)
        scans.append(listed.count(f"{tmp_path}/proc"))
    assert scans == [1, 1, 2, 2]


def test_load_on_cpus_that_the_engine_does_not_need_costs_nothing(tmp_path):
    assert Board(tmp_path, threads=2).sample(others=2) == 1


def test_the_share_at_work_is_kept_until_the_load_ends(tmp_path):
    board = Board(tmp_path)
    assert board.sample(others=3, engine=1, waiting=3) == 0.25
    assert [board.sample(others=n) for n in (4, 0, 4)] == [0.25, 1, 0.5]


def test_a_system_without_these_files_counts_as_idle(tmp_path):
    sensor = ContentionSensor(tmp_path)
    assert [sensor.share(ENGINE, [0], 1) for _ in range(2)] == [1, 1]
    assert runnable_between({}, thread_times(ENGINE, tmp_path)).share == 1


@pytest.mark.parametrize(
    ("threads", "share"),
    [
        ([(1000, 1000)] * 4, 0.5),
        ([(1000, 0), *[(5, 500)] * 4], 0.99),
        ([(1000, 1000), *[(5, 0)] * 4], 0.5),
    ],
)
def test_only_the_waiting_of_threads_that_compute_counts(threads, share):
    later = {str(n): RunnableTime(7 + ran, 9 + waited) for n, (ran, waited) in enumerate(threads)}
    earlier = dict.fromkeys([*later, "ended"], RunnableTime(7, 9))
    assert runnable_between(earlier, later).share == pytest.approx(share, abs=0.01)


def test_slow_work_lowers_the_pace_without_blaming_other_programs(tmp_path):
    speeds = Speeds(1000, threads=1, work_factor=0.3)
    assert Sensors(0, 0, tmp_path).sample(speeds, os.getpid()).pace == (30, False, False)


def test_a_real_program_on_the_engines_cpu_makes_the_device_busy(tmp_path):
    """The shell ends at once, so its loop is no descendant of this process."""
    pinned = "taskset", "-c", str(max(os.sched_getaffinity(0)))
    loop = "timeout 120 sh -c 'while :; do :; done' >/dev/null & echo $!"
    rival, sensors = (
        int(subprocess.check_output([*pinned, "sh", "-c", loop])),
        Sensors(0, 0, tmp_path),
    )
    try:
        with subprocess.Popen([*pinned, "cat"], stdin=subprocess.PIPE) as engine:
            until(
                lambda: sensors.sample(Speeds(threads=1), engine.pid).pace.percent <= 80, poll_s=0.2
            )
    finally:
        os.kill(rival, 15)
